//! What one connection has to send, and how many bytes it owes.
//!
//! Any thread queues responses. The connection's task writes them or, for a few bytes, the thread that queued them.
//! Queueing does not wake the task: the caller does, once, after everything for this connection is queued, so that the
//! answers of one synced batch leave in one write.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes, BytesMut};
use magnetar_common::budget::Ticket;
use magnetar_common::net::WriteHalf;
use tokio::io::AsyncWrite;
use tokio::sync::Notify;

use super::answer::Answer;

/// Nothing is received from a connection that owes more than this (adds not yet durable plus answers not yet written):
/// more than a fast disk syncs at once, and small against the write cache of a bookie with several clients.
const OWED_BYTES_MAX: usize = 16 << 20;

/// No entries are read for a connection that has more than this to send: enough for a fast network while the next ones
/// are read. Far below what a connection may owe, so that a slow reader does not hold up its adds.
const UNSENT_BYTES_MAX: usize = 4 << 20;

/// Bodies below this are copied behind their header: cheaper than one more slice in a vectored write.
const COPY_BYTES_MAX: usize = 2 << 10;

/// A buffer of copied bytes is closed at this size: growing it further would move all of it.
const TAIL_BYTES_MAX: usize = 64 << 10;

/// Larger answers are left to the connection's task, so that the calling thread does not copy them.
const WRITE_NOW_BYTES_MAX: usize = 2 << 10;

/// Bytes to write, in order.
#[derive(Default)]
pub(super) struct Queue {
    /// Ready chunks, before `tail`.
    chunks: VecDeque<Bytes>,
    tail: BytesMut,
    /// The share of the server's budget that bodies among the chunks take.
    ticket: Option<Ticket>,
    /// `None` while a thread is writing.
    writer: Option<WriteHalf>,
    /// Threads other than the connection's task may write.
    shares_writer: bool,
}

/// What was taken from a queue, with the socket to write it to.
pub(super) struct Taken {
    pub(super) chunks: VecDeque<Bytes>,
    /// To hold until the chunks are written.
    pub(super) ticket: Option<Ticket>,
    pub(super) writer: WriteHalf,
}

impl Queue {
    /// Everything that is queued, with the socket; `None` when nothing is, or another thread writes.
    fn take(&mut self) -> Option<Taken> {
        if self.chunks.is_empty() && self.tail.is_empty() {
            return None;
        }
        let writer = self.writer.take()?;
        if !self.tail.is_empty() {
            let tail = self.tail.split().freeze();
            self.chunks.push_back(tail);
        }
        let chunks = std::mem::take(&mut self.chunks);
        Some(Taken { chunks, ticket: self.ticket.take(), writer })
    }

    /// Appends what `encode` writes, then `body` unchanged; returns their size.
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

    fn hold(&mut self, ticket: Ticket) {
        match &mut self.ticket {
            Some(held) => held.merge(ticket),
            held => *held = Some(ticket),
        }
    }
}

/// See the module.
#[derive(Default)]
pub(super) struct Outbound {
    queue: Mutex<Queue>,
    ready: Notify,
    /// Bytes of adds that are not durable, and of answers not sent.
    owed: AtomicUsize,
    /// Bytes of answers not sent: a part of `owed`.
    unsent: AtomicUsize,
    paid: Notify,
    closed: AtomicBool,
}

impl Outbound {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().expect("nothing panics while holding an outbound queue")
    }

    /// Queues answers; `ticket` is given back once they are sent.
    pub(super) fn push(&self, answers: impl IntoIterator<Item = Answer>, ticket: Option<Ticket>) {
        let mut queue = self.lock();
        let bytes = answers.into_iter().map(|answer| answer.queue(&mut queue)).sum();
        if let Some(ticket) = ticket {
            queue.hold(ticket);
        }
        // Under the lock, because a writer must not subtract bytes before they are added.
        self.count_unsent(bytes);
        drop(queue);
    }

    /// Queues whole frames encoded before.
    pub(super) fn push_frames(&self, frames: &[u8]) {
        let mut queue = self.lock();
        queue.tail.extend_from_slice(frames);
        self.count_unsent(frames.len());
        drop(queue);
    }

    /// Sets the socket to write to. `shared`: threads that call [`Outbound::write_now`] may write, too.
    pub(super) fn open(&self, writer: WriteHalf, shared: bool) {
        let mut queue = self.lock();
        (queue.writer, queue.shares_writer) = (Some(writer), shared);
    }

    /// Wakes the task.
    pub(super) fn wake(&self) {
        self.ready.notify_one();
    }

    /// Writes what is queued on the calling thread if it is little, no other thread writes and the socket takes it at
    /// once; wakes the task for the rest. Saves a wake-up when a client waits for its answer. Never blocks.
    pub(super) fn write_now(&self) {
        let taken = {
            let mut queue = self.lock();
            let little = queue.chunks.is_empty() && queue.tail.len() <= WRITE_NOW_BYTES_MAX;
            if little && queue.shares_writer && !self.is_closed() { queue.take() } else { None }
        };
        let Some(Taken { mut chunks, ticket, mut writer }) = taken else { return self.wake() };
        // No waker is needed: the task tries again whatever is not written here, also after an error.
        let mut context = Context::from_waker(Waker::noop());
        // So little is one chunk.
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
        self.give_back(queue, writer);
        self.sent(written);
    }

    /// Ends what [`Outbound::take`] began.
    pub(super) fn written(&self, writer: WriteHalf) {
        self.give_back(self.lock(), writer);
    }

    fn give_back(&self, mut queue: MutexGuard<'_, Queue>, writer: WriteHalf) {
        queue.writer = Some(writer);
        if !queue.chunks.is_empty() || !queue.tail.is_empty() || self.is_closed() {
            self.wake();
        }
    }

    /// Counts bytes that the bookie holds for this connection.
    pub(super) fn owe(&self, bytes: usize) {
        self.owed.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Subtracts what [`Outbound::owe`] added.
    pub(super) fn pay(&self, bytes: usize) {
        let before = self.owed.fetch_sub(bytes, Ordering::Relaxed);
        assert!(before >= bytes, "only what is owed can be paid");
        if before > OWED_BYTES_MAX && before - bytes <= OWED_BYTES_MAX {
            self.paid.notify_waiters();
        }
    }

    fn count_unsent(&self, bytes: usize) {
        self.owe(bytes);
        self.unsent.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Notes that so many bytes were written.
    pub(super) fn sent(&self, bytes: usize) {
        let before = self.unsent.fetch_sub(bytes, Ordering::Relaxed);
        if before > UNSENT_BYTES_MAX && before - bytes <= UNSENT_BYTES_MAX {
            self.paid.notify_waiters();
        }
        self.pay(bytes);
    }

    /// Waits until the connection owes little enough to take more work.
    pub(super) async fn not_overloaded(&self) {
        self.until(|| self.owed.load(Ordering::Relaxed) <= OWED_BYTES_MAX).await;
    }

    /// Whether entries of `bytes` more may be read for this connection.
    pub(super) fn takes_more(&self, bytes: usize) -> bool {
        self.unsent.load(Ordering::Relaxed) + bytes <= UNSENT_BYTES_MAX
    }

    /// Waits until there is little enough to send.
    pub(super) async fn drained(&self) {
        self.until(|| self.takes_more(0)).await;
    }

    async fn until(&self, condition: impl Fn() -> bool) {
        loop {
            let paid = self.paid.notified();
            tokio::pin!(paid);
            paid.as_mut().enable();
            if condition() || self.is_closed() {
                return;
            }
            paid.await;
        }
    }

    /// Ends writing, and wakes every waiting task.
    pub(super) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.paid.notify_waiters();
        self.ready.notify_one();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Waits for something to write; `None` when closed and empty. Give the writer back with [`Outbound::written`].
    pub(super) async fn take(&self) -> Option<Taken> {
        loop {
            {
                let mut queue = self.lock();
                if let Some(taken) = queue.take() {
                    return Some(taken);
                }
                // A thread that is writing wakes this task when it is done.
                if self.is_closed() && queue.writer.is_some() {
                    return None;
                }
            }
            self.ready.notified().await;
        }
    }

    /// The socket of a connection that is over, unless another thread writes.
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

    impl Taken {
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

    /// Takes so many bytes, then one more at a time whenever it is asked for the second time.
    struct Narrow {
        room: usize,
        taken: Arc<Mutex<Vec<u8>>>,
    }

    impl AsyncWrite for Narrow {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<std::io::Result<usize>> {
            let count = bytes.len().min(self.room);
            if count == 0 {
                self.room = 1;
                return Poll::Pending;
            }
            self.room -= count;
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
    async fn what_a_full_socket_does_not_take_at_once_is_left_to_the_task_in_order() {
        let taken = Arc::new(Mutex::new(Vec::new()));
        let outbound = Outbound::default();
        outbound.open(Box::new(Narrow { room: 3, taken: taken.clone() }), true);
        outbound.push_frames(b"abcde");
        outbound.write_now();
        assert_eq!(*taken.lock().unwrap(), b"abc");
        outbound.push_frames(b"fg");
        let rest = outbound.take().await.unwrap();
        assert_eq!(rest.bytes(), b"defg");
        outbound.sent(4);
        // While the task writes, another thread's frames wait for it.
        outbound.push_frames(b"h");
        outbound.write_now();
        assert_eq!(*taken.lock().unwrap(), b"abc");
        outbound.written(rest.writer);
        outbound.write_now();
        assert_eq!(*taken.lock().unwrap(), b"abch");
        assert_eq!(outbound.owed.load(Ordering::Relaxed), 0);
        outbound.close();
        assert!(outbound.take().await.is_none());
    }

    /// The writer once paid for a frame between its queueing and its being counted, and brought the connection down.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn what_is_written_was_owed_before() {
        let outbound = Arc::new(opened());
        let pusher = {
            let outbound = outbound.clone();
            std::thread::spawn(move || {
                for n in 0..20_000usize {
                    outbound.push([Answer::V2(found(n % 3000))], None);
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
        assert_eq!(outbound.owed.load(Ordering::Relaxed), 0);
        assert_eq!(outbound.unsent.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn frames_come_out_in_order_however_they_were_queued() {
        let outbound = opened();
        let (ledger_id, first_entry) = (LedgerId(1), EntryId(2));
        let bodies = [1, COPY_BYTES_MAX].map(|bytes| Bytes::from(vec![8; bytes])).to_vec();
        let batch = Response::BatchRead { code: Code::Ok, ledger_id, first_entry, request_id: 3, bodies };
        let mut responses = vec![found(1), found(COPY_BYTES_MAX), batch, found(0)];
        // More than fits in one piece of memory, with a body between that is not copied.
        responses.extend((0..300).map(|n| found(if n == 200 { COPY_BYTES_MAX } else { 1000 + n })));
        let mut expected = BytesMut::new();
        for response in &responses {
            encode_response(response, &mut expected);
        }
        expected.extend_from_slice(b"frames");
        outbound.push(responses.into_iter().map(Answer::V2), None);
        outbound.push_frames(b"frames");
        assert_eq!(outbound.take().await.unwrap().bytes(), expected);
    }

    #[tokio::test]
    async fn the_budget_is_free_again_when_the_answers_are_written() {
        let (outbound, budget) = (opened(), ByteBudget::new(1 << 20));
        outbound.push([Answer::V2(found(5000))], budget.try_acquire(5000));
        outbound.push([Answer::V2(found(3000))], budget.try_acquire(3000));
        let taken = outbound.take().await.unwrap();
        assert!(budget.used() >= 8000);
        drop(taken);
        assert_eq!(budget.used(), 0);
    }
}
