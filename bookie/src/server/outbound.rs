//! Queues the responses of one connection, and counts its pending bytes for backpressure.
//!
//! Any thread may queue responses. The connection's writer task sends them, except that the queueing thread
//! may send a few bytes itself. Queueing does not wake the task. The caller wakes it once after queueing
//! everything, so that the responses of one synced batch go out in one write.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes, BytesMut};
use magnetar_common::budget::Ticket;
use magnetar_common::net::{Attachments, WriteHalf};
use tokio::io::AsyncWrite;
use tokio::sync::Notify;

use super::reply::Reply;

/// Maximum pending bytes of a connection (adds not yet durable plus responses not yet sent) before the server
/// stops reading from it. This is more than a fast disk syncs at once, and small compared with the write
/// cache that several clients share.
const PENDING_BYTES_MAX: usize = 16 << 20;

/// Maximum unsent response bytes of a connection before the server stops reading entries for it. This keeps a
/// fast network busy while more entries are read. It is far below [`PENDING_BYTES_MAX`], so that a slow reader
/// does not block its own adds.
const UNSENT_BYTES_MAX: usize = 4 << 20;

/// Size below which an entry body is copied into the buffer after its header, which is cheaper than an extra
/// slice in a vectored write.
const COPY_BYTES_MAX: usize = 2 << 10;

/// Size at which the copy buffer is frozen and a new buffer is started, because growing it would copy all its
/// content.
const TAIL_BYTES_MAX: usize = 64 << 10;

/// Minimum size of the entries that are attached to a response, and minimum average size of their runs in memory. The
/// client keeps each run's whole buffer of up to 1 MiB alive, so fewer or scattered entries are copied.
const ATTACHED_BYTES_MIN: usize = 512 << 10;
const ATTACHED_RUN_BYTES_MIN: usize = 128 << 10;

/// Maximum distance in memory between two entries of a run.
const RUN_GAP_BYTES_MAX: usize = 256;

/// Maximum number of bytes that the queueing thread writes to the socket itself. Larger responses are left to
/// the connection's writer task.
const WRITE_NOW_BYTES_MAX: usize = 2 << 10;

/// The encoded responses that are waiting to be written to the socket, in order.
#[derive(Default)]
pub(super) struct Queue {
    /// Complete chunks, which are written before `tail`.
    chunks: VecDeque<Bytes>,
    tail: BytesMut,
    /// The share of the server's response budget held by the queued entry bodies.
    ticket: Option<Ticket>,
    /// The socket's write half, or `None` while a thread is writing to it.
    writer: Option<WriteHalf>,
    /// Whether threads other than the connection's writer task may write to the socket.
    shares_writer: bool,
    /// The attachments of a client in this process.
    attachments: Option<Attachments>,
}

/// The chunks taken from a queue, with the socket to write them to.
pub(super) struct PendingWrite {
    pub(super) chunks: VecDeque<Bytes>,
    /// The response budget of the chunks, which must be held until they are written.
    pub(super) ticket: Option<Ticket>,
    pub(super) writer: WriteHalf,
}

impl Queue {
    /// Takes all queued bytes together with the socket. Returns `None` if the queue is empty or another
    /// thread is writing.
    fn take(&mut self) -> Option<PendingWrite> {
        if self.chunks.is_empty() && self.tail.is_empty() {
            return None;
        }
        let writer = self.writer.take()?;
        if !self.tail.is_empty() {
            let tail = self.tail.split().freeze();
            self.chunks.push_back(tail);
        }
        let chunks = std::mem::take(&mut self.chunks);
        Some(PendingWrite { chunks, ticket: self.ticket.take(), writer })
    }

    /// Appends the bytes that `encode` writes, followed by `body`, and returns their total size.
    pub(super) fn push(&mut self, encode: impl FnOnce(&mut BytesMut), body: Option<Bytes>) -> usize {
        let before = self.tail.len();
        encode(&mut self.tail);
        let mut bytes = self.tail.len() - before;
        match body {
            Some(body) if body.len() < COPY_BYTES_MAX => {
                bytes += body.len();
                self.tail.extend_from_slice(&body);
            }
            Some(body) => {
                bytes += body.len();
                self.chunks.push_back(self.tail.split().freeze());
                self.chunks.push_back(body);
            }
            None => {}
        }
        if self.tail.len() > TAIL_BYTES_MAX - COPY_BYTES_MAX {
            let full = std::mem::replace(&mut self.tail, BytesMut::with_capacity(TAIL_BYTES_MAX));
            self.chunks.push_back(full.freeze());
        }
        bytes
    }

    /// Takes the entries of a batch read out of its response, if the client can receive them without a copy.
    pub(super) fn attach(&self, request_id: i64, bodies: &mut Vec<Bytes>) {
        let Some(attachments) = &self.attachments else { return };
        let is_adjacent = |one: &Bytes, next: &Bytes| {
            next.as_ptr().addr().wrapping_sub(one.as_ptr_range().end.addr()) <= RUN_GAP_BYTES_MAX
        };
        let runs = bodies.chunk_by(is_adjacent).count();
        let bytes: usize = bodies.iter().map(Bytes::len).sum();
        if bytes >= ATTACHED_BYTES_MIN.max(runs * ATTACHED_RUN_BYTES_MIN) {
            attachments.attach(request_id, std::mem::take(bodies));
        }
    }

    fn hold(&mut self, ticket: Ticket) {
        match &mut self.ticket {
            Some(held) => held.merge(ticket),
            held => *held = Some(ticket),
        }
    }
}

/// The outgoing side of one connection: its response queue and its backpressure counters.
#[derive(Default)]
pub(super) struct Outbound {
    queue: Mutex<Queue>,
    ready: Notify,
    /// Bytes of adds that are not yet durable plus responses that are not yet sent.
    pending_bytes: AtomicUsize,
    /// Bytes of responses that are not yet sent. These are included in `pending_bytes`.
    unsent: AtomicUsize,
    released: Notify,
    closed: AtomicBool,
}

impl Outbound {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().expect("the outbound queue lock is not poisoned")
    }

    /// Queues responses. `ticket` is released once they have been sent.
    pub(super) fn push(&self, replies: impl IntoIterator<Item = Reply>, ticket: Option<Ticket>) {
        let mut queue = self.lock();
        let bytes = replies.into_iter().map(|reply| reply.queue(&mut queue)).sum();
        if let Some(ticket) = ticket {
            queue.hold(ticket);
        }
        // Count the bytes under the lock, so that a writer cannot subtract them before they are added.
        self.count_unsent(bytes);
        drop(queue);
    }

    /// Queues response frames that are already encoded.
    pub(super) fn push_frames(&self, frames: &[u8]) {
        let mut queue = self.lock();
        queue.tail.extend_from_slice(frames);
        self.count_unsent(frames.len());
        drop(queue);
    }

    /// Sets the socket to write to. If `shared` is true, threads that call [`Outbound::write_now`] may also
    /// write to it.
    pub(super) fn open(&self, writer: WriteHalf, shared: bool) {
        let mut queue = self.lock();
        queue.writer = Some(writer);
        queue.shares_writer = shared;
    }

    pub(super) fn set_attachments(&self, attachments: Option<Attachments>) {
        self.lock().attachments = attachments;
    }

    /// Wakes the connection's writer task.
    pub(super) fn wake(&self) {
        self.ready.notify_one();
    }

    /// Writes the queued bytes on the calling thread if there are few of them, no other thread is writing,
    /// and the socket accepts them immediately. Wakes the writer task for anything that remains. This saves a
    /// task wake-up when a client is waiting for its response. Never blocks.
    pub(super) fn write_now(&self) {
        let taken = {
            let mut queue = self.lock();
            let little = queue.chunks.is_empty() && queue.tail.len() <= WRITE_NOW_BYTES_MAX;
            if little && queue.shares_writer && !self.is_closed() { queue.take() } else { None }
        };
        let Some(PendingWrite { mut chunks, ticket, mut writer }) = taken else { return self.wake() };
        // No waker is needed, because the writer task retries whatever is not written here, even after an
        // error.
        let mut context = Context::from_waker(Waker::noop());
        // A queue this small consists of a single chunk.
        let mut left = chunks.pop_front().unwrap_or_default();
        let before = left.len();
        while !left.is_empty() {
            match Pin::new(&mut writer).poll_write(&mut context, &left) {
                Poll::Ready(Ok(written @ 1..)) => left.advance(written),
                _ => break,
            }
        }
        let written = before - left.len();
        let mut queue = self.lock();
        if !left.is_empty() {
            queue.chunks.push_front(left);
            if let Some(ticket) = ticket {
                queue.hold(ticket);
            }
        }
        self.return_writer(queue, writer);
        self.sent(written);
    }

    /// Returns the socket to the queue after the chunks from [`Outbound::take`] have been written.
    pub(super) fn written(&self, writer: WriteHalf) {
        self.return_writer(self.lock(), writer);
    }

    fn return_writer(&self, mut queue: MutexGuard<'_, Queue>, writer: WriteHalf) {
        queue.writer = Some(writer);
        if !queue.chunks.is_empty() || !queue.tail.is_empty() || self.is_closed() {
            self.wake();
        }
    }

    /// Adds `bytes` to the connection's pending bytes.
    pub(super) fn add_pending(&self, bytes: usize) {
        self.pending_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Subtracts bytes that [`Outbound::add_pending`] added, and wakes waiting tasks when the total drops to the
    /// limit.
    pub(super) fn release_pending(&self, bytes: usize) {
        let before = self.pending_bytes.fetch_sub(bytes, Ordering::Relaxed);
        assert!(before >= bytes, "a connection's pending bytes must not become negative");
        if before > PENDING_BYTES_MAX && before - bytes <= PENDING_BYTES_MAX {
            self.released.notify_waiters();
        }
    }

    fn count_unsent(&self, bytes: usize) {
        self.add_pending(bytes);
        self.unsent.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Records that `bytes` of responses have been written to the socket.
    pub(super) fn sent(&self, bytes: usize) {
        let before = self.unsent.fetch_sub(bytes, Ordering::Relaxed);
        if before > UNSENT_BYTES_MAX && before - bytes <= UNSENT_BYTES_MAX {
            self.released.notify_waiters();
        }
        self.release_pending(bytes);
    }

    /// Waits until the connection's pending bytes are within [`PENDING_BYTES_MAX`] or the connection is closed.
    pub(super) async fn not_overloaded(&self) {
        self.until(|| self.pending_bytes.load(Ordering::Relaxed) <= PENDING_BYTES_MAX).await;
    }

    /// Returns whether another `bytes` of entries fit within the connection's limit on unsent bytes.
    pub(super) fn has_capacity(&self, bytes: usize) -> bool {
        self.unsent.load(Ordering::Relaxed) + bytes <= UNSENT_BYTES_MAX
    }

    /// Waits until the connection's unsent bytes are within [`UNSENT_BYTES_MAX`] or the connection is closed.
    pub(super) async fn drained(&self) {
        self.until(|| self.has_capacity(0)).await;
    }

    async fn until(&self, condition: impl Fn() -> bool) {
        loop {
            let released = self.released.notified();
            tokio::pin!(released);
            released.as_mut().enable();
            if condition() || self.is_closed() {
                return;
            }
            released.await;
        }
    }

    /// Marks the connection as closed and wakes every waiting task.
    pub(super) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.released.notify_waiters();
        self.ready.notify_one();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Waits for bytes to write, and takes them together with the socket. Returns `None` once the connection
    /// is closed and the queue is empty. The caller must return the socket with [`Outbound::written`].
    pub(super) async fn take(&self) -> Option<PendingWrite> {
        loop {
            {
                let mut queue = self.lock();
                if let Some(taken) = queue.take() {
                    return Some(taken);
                }
                // If another thread holds the socket, keep waiting. That thread wakes this task when it
                // finishes.
                if self.is_closed() && queue.writer.is_some() {
                    return None;
                }
            }
            self.ready.notified().await;
        }
    }

    /// Takes the socket of a closed connection. Returns `None` if another thread is writing to it.
    pub(super) fn take_writer(&self) -> Option<WriteHalf> {
        self.lock().writer.take()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use magnetar_common::budget::ByteBudget;
    use magnetar_proto_base::ids::{EntryId, LedgerId};
    use magnetar_proto_bookkeeper::Code;
    use magnetar_proto_bookkeeper::v2::{Response, encode_response};

    use super::*;

    impl PendingWrite {
        fn bytes(&self) -> Vec<u8> {
            self.chunks.iter().flatten().copied().collect()
        }
    }

    fn found(bytes: usize) -> Response {
        let body = Some(Bytes::from(vec![7; bytes]));
        Response::Read { code: Code::Ok, ledger_id: LedgerId(1), entry_id: Some(EntryId(2)), body }
    }

    fn opened() -> Outbound {
        let outbound = Outbound::default();
        outbound.open(Box::new(tokio::io::sink()), true);
        outbound
    }

    /// A test socket that accepts only a limited number of bytes before it reports that it is full.
    struct LimitedSocket {
        capacity: usize,
        taken: Arc<Mutex<Vec<u8>>>,
    }

    impl AsyncWrite for LimitedSocket {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<std::io::Result<usize>> {
            let count = bytes.len().min(self.capacity);
            if count == 0 {
                self.capacity = 1;
                return Poll::Pending;
            }
            self.capacity -= count;
            self.taken.lock().unwrap().extend_from_slice(&bytes[..count]);
            Poll::Ready(Ok(count))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<std::io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<std::io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test]
    async fn bytes_that_a_full_socket_rejects_are_left_to_the_task_in_order() {
        let taken = Arc::new(Mutex::new(Vec::new()));
        let outbound = Outbound::default();
        outbound.open(Box::new(LimitedSocket { capacity: 3, taken: taken.clone() }), true);
        outbound.push_frames(b"abcde");
        outbound.write_now();
        assert_eq!(*taken.lock().unwrap(), b"abc");
        outbound.push_frames(b"fg");
        let rest = outbound.take().await.unwrap();
        assert_eq!(rest.bytes(), b"defg");
        outbound.sent(4);
        // While the writer task holds the socket, frames queued by another thread stay in the queue.
        outbound.push_frames(b"h");
        outbound.write_now();
        assert_eq!(*taken.lock().unwrap(), b"abc");
        outbound.written(rest.writer);
        outbound.write_now();
        assert_eq!(*taken.lock().unwrap(), b"abch");
        assert_eq!(outbound.pending_bytes.load(Ordering::Relaxed), 0);
        outbound.close();
        assert!(outbound.take().await.is_none());
    }

    /// Queued bytes must be counted before the writer can send them. Otherwise the pending byte count
    /// underflows and the connection fails.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn bytes_are_counted_as_pending_before_they_are_written() {
        let outbound = Arc::new(opened());
        let pusher = {
            let outbound = outbound.clone();
            std::thread::spawn(move || {
                for n in 0..20_000usize {
                    outbound.push([Reply::V2(found(n % 3000))], None);
                    outbound.wake();
                }
                outbound.close();
            })
        };
        let mut written = 0;
        while let Some(taken) = outbound.take().await {
            let bytes = taken.bytes().len();
            written += bytes;
            outbound.sent(bytes);
            outbound.written(taken.writer);
        }
        pusher.join().unwrap();
        assert_eq!(written, (0..20_000usize).map(|n| n % 3000 + 28).sum::<usize>());
        assert_eq!(outbound.pending_bytes.load(Ordering::Relaxed), 0);
        assert_eq!(outbound.unsent.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn frames_come_out_in_order_however_they_were_queued() {
        let outbound = opened();
        let ledger_id = LedgerId(1);
        let first_entry = EntryId(2);
        let bodies = [1, COPY_BYTES_MAX].map(|bytes| Bytes::from(vec![8; bytes])).to_vec();
        let batch = Response::BatchRead { code: Code::Ok, ledger_id, first_entry, request_id: 3, bodies };
        let mut responses = vec![found(1), found(COPY_BYTES_MAX), batch, found(0)];
        // These responses exceed one copy buffer, and include a large body that is not copied.
        responses.extend((0..300).map(|n| found(if n == 200 { COPY_BYTES_MAX } else { 1000 + n })));
        let mut expected = BytesMut::new();
        for response in &responses {
            encode_response(response, &mut expected);
        }
        expected.extend_from_slice(b"frames");
        outbound.push(responses.into_iter().map(Reply::V2), None);
        outbound.push_frames(b"frames");
        assert_eq!(outbound.take().await.unwrap().bytes(), expected);
    }

    #[tokio::test]
    async fn only_many_entries_that_fill_their_buffer_are_attached() {
        let buffer = Bytes::from(vec![7; 4 << 20]);
        for (count, step, is_attached) in [(1_000, 1_050, true), (100, 1_050, false), (1_000, 4_000, false)] {
            let outbound = opened();
            let attachments = Attachments::default();
            outbound.set_attachments(Some(attachments.clone()));
            let bodies = Vec::from_iter((0..count).map(|n| buffer.slice(n * step..n * step + 1_000)));
            let ledger_id = LedgerId(1);
            let first_entry = EntryId(2);
            let batch = Response::BatchRead { code: Code::Ok, ledger_id, first_entry, request_id: 3, bodies };
            outbound.push([Reply::V2(batch)], None);
            let written = outbound.take().await.unwrap().bytes().len();
            assert_eq!(written < 1_000, is_attached);
            let attached = attachments.take(3).map(|bodies| (bodies.len(), bodies[0].as_ptr()));
            assert_eq!(attached, is_attached.then_some((count, buffer.as_ptr())));
        }
    }

    #[tokio::test]
    async fn the_budget_is_free_again_when_the_answers_are_written() {
        let outbound = opened();
        let budget = ByteBudget::new(1 << 20);
        outbound.push([Reply::V2(found(5000))], budget.try_acquire(5000));
        outbound.push([Reply::V2(found(3000))], budget.try_acquire(3000));
        let taken = outbound.take().await.unwrap();
        assert!(budget.used() >= 8000);
        drop(taken);
        assert_eq!(budget.used(), 0);
    }
}
