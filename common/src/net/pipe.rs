//! Implements one direction of an in-process connection. Each write is copied once, into a buffer that the
//! reader can take over.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::coop;

use super::Attachments;

/// Number of unread bytes at which writes wait. It fits what a busy writer produces in one poll, and is small
/// enough to stay in the CPU cache until it is read. It is also the most that is taken from one slice, so a
/// pipe holds less than twice as much.
const CAPACITY_BYTES: usize = 256 << 10;

/// Maximum number of unread buffers, which bounds the overhead of very small writes.
const BUFFERS_MAX: usize = 1024;

/// Minimum size of a buffer that the reader may take over. Smaller ones are cheap to copy, and a reader that kept
/// them would hold thousands of small allocations.
const LARGE_BYTES: usize = 32 << 10;

/// Size of the memory that a writer reuses for small buffers.
const SLAB_BYTES: usize = 16 << 10;

#[derive(Default)]
struct Pipe {
    /// The unread buffers. None of them is empty.
    buffers: VecDeque<BytesMut>,
    bytes: usize,
    /// Whether either end has been closed.
    is_closed: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

type SharedPipe = Arc<Mutex<Pipe>>;

pub(super) struct Reader(SharedPipe);

pub(super) struct Writer {
    pipe: SharedPipe,
    /// The memory from which small buffers are split. The reader copies them at once, so it is soon reused.
    slab: BytesMut,
}

/// Receives the buffers of an in-process connection without copying them. It takes from the same bytes as
/// the connection's reading half, so the two may be used in turns, but not concurrently.
pub struct Buffers {
    pipe: SharedPipe,
    attachments: Option<Attachments>,
}

pub(super) fn pipe() -> (Writer, Reader) {
    let pipe = SharedPipe::default();
    (Writer { pipe: Arc::clone(&pipe), slab: BytesMut::with_capacity(SLAB_BYTES) }, Reader(pipe))
}

impl Buffers {
    /// Waits for the next buffer, and takes it if it is large. Returns `None` for a small buffer and at the end of
    /// the connection, which the caller then reads in the usual way. Cancel-safe.
    pub async fn next_large(&self) -> Option<BytesMut> {
        let take = |buffer: &mut BytesMut| (buffer.len() >= LARGE_BYTES).then(|| std::mem::take(buffer));
        poll_fn(|context| poll_take(&self.pipe, context, take)).await.flatten()
    }

    /// Returns the attachments of the responses on this connection, or `None` if the client does not take any.
    pub fn attachments(&self) -> Option<Attachments> {
        self.attachments.clone()
    }
}

/// Lets `take` remove bytes from the oldest buffer. Returns `None` at the end of the stream.
fn poll_take<T>(
    pipe: &SharedPipe,
    context: &mut Context<'_>,
    take: impl FnOnce(&mut BytesMut) -> T,
) -> Poll<Option<T>> {
    let budget = ready!(coop::poll_proceed(context));
    let mut pipe = pipe.lock();
    let Some(oldest) = pipe.buffers.front_mut() else {
        if pipe.is_closed {
            return Poll::Ready(None);
        }
        pipe.reader = Some(context.waker().clone());
        return Poll::Pending;
    };
    let before = oldest.len();
    let taken = take(oldest);
    let left = oldest.len();
    if left == 0 {
        pipe.buffers.pop_front();
    }
    pipe.bytes -= before - left;
    let writer = pipe.writer.take();
    drop(pipe);
    if let Some(writer) = writer {
        writer.wake();
    }
    budget.made_progress();
    Poll::Ready(Some(taken))
}

fn close(pipe: &SharedPipe) {
    let mut pipe = pipe.lock();
    pipe.is_closed = true;
    let wakers = [pipe.reader.take(), pipe.writer.take()];
    drop(pipe);
    for waker in wakers.into_iter().flatten() {
        waker.wake();
    }
}

impl Reader {
    pub(super) fn buffers(&self, attachments: Option<Attachments>) -> Buffers {
        Buffers { pipe: Arc::clone(&self.0), attachments }
    }
}

impl AsyncRead for Reader {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let copy = |buffer: &mut BytesMut| {
            let bytes = buffer.len().min(into.remaining());
            into.put_slice(&buffer[..bytes]);
            buffer.advance(bytes);
        };
        poll_take(&self.0, context, copy).map(|_| Ok(()))
    }
}

impl AsyncWrite for Writer {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let budget = ready!(coop::poll_proceed(context));
        let mut pipe = self.pipe.lock();
        if pipe.is_closed {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if pipe.bytes >= CAPACITY_BYTES || pipe.buffers.len() >= BUFFERS_MAX {
            pipe.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        let room = CAPACITY_BYTES - pipe.bytes;
        drop(pipe);
        let buffer = gather(slices, room, &mut self.slab);
        let bytes = buffer.len();
        if bytes > 0 {
            let mut pipe = self.pipe.lock();
            pipe.buffers.push_back(buffer);
            pipe.bytes += bytes;
            let reader = pipe.reader.take();
            drop(pipe);
            if let Some(reader) = reader {
                reader.wake();
            }
        }
        budget.made_progress();
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        close(&self.pipe);
        Poll::Ready(Ok(()))
    }
}

/// Copies slices into one buffer until it has at least `room` bytes. It ends with a whole slice if it can,
/// because the reader must copy a frame that spans two buffers.
fn gather(slices: &[IoSlice<'_>], room: usize, slab: &mut BytesMut) -> BytesMut {
    let mut bytes = 0;
    for slice in slices {
        bytes += slice.len().min(CAPACITY_BYTES);
        if bytes >= room {
            break;
        }
    }
    let mut buffer = if bytes < SLAB_BYTES / 2 {
        slab.reserve(bytes);
        let rest = slab.split_off(bytes);
        std::mem::replace(slab, rest)
    } else {
        BytesMut::with_capacity(bytes)
    };
    for slice in slices {
        buffer.extend_from_slice(&slice[..slice.len().min(bytes - buffer.len())]);
    }
    buffer
}

impl Drop for Reader {
    fn drop(&mut self) {
        close(&self.0);
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        close(&self.pipe);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::net::{WriteHalf, vectored};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn bytes_arrive_in_order_when_reads_and_taken_buffers_alternate() {
        let (writer, mut reader) = pipe();
        let sent: Vec<u8> = (0..=250).cycle().take(12 * CAPACITY_BYTES).collect();
        let sending = sent.clone();
        tokio::spawn(async move {
            let mut writer: WriteHalf = Box::new(writer);
            let mut left = &sending[..];
            let mut slices = Vec::new();
            for length in [1, 0, 70_000, 3 * CAPACITY_BYTES, 29, CAPACITY_BYTES].into_iter().cycle().take(18)
            {
                slices.push(IoSlice::new(left.split_off(..length.min(left.len())).expect("the length fits")));
            }
            vectored::write_all(&mut writer, &mut slices).await.expect("written");
        });
        let buffers = reader.buffers(None);
        let mut received = Vec::new();
        let mut few = [0; 1000];
        while let bytes @ 1.. = reader.read(&mut few).await.expect("read") {
            received.extend_from_slice(&few[..bytes]);
            received.extend_from_slice(&buffers.next_large().await.unwrap_or_default());
        }
        assert!(received == sent);
    }

    #[tokio::test]
    async fn a_writer_waits_for_a_reader_that_falls_behind() {
        for length in [1, 100_000, 5 * CAPACITY_BYTES] {
            let (mut writer, mut reader) = pipe();
            let bytes = vec![7; length];
            while coop::unconstrained(writer.write(&bytes)).now_or_never().is_some() {
                let pipe = reader.0.lock();
                assert!(pipe.bytes < 2 * CAPACITY_BYTES && pipe.buffers.len() <= BUFFERS_MAX);
            }
            assert!(reader.read(&mut vec![0; 2 * CAPACITY_BYTES]).await.expect("read") > 0);
            assert!(writer.write(&bytes).await.expect("written") > 0);
        }
    }

    #[tokio::test]
    async fn a_waiting_write_fails_when_the_reader_is_dropped() {
        let (mut writer, reader) = pipe();
        let bytes = vec![7; 3 * CAPACITY_BYTES];
        let (written, ()) = tokio::join!(biased; writer.write_all(&bytes), async { drop(reader) });
        assert_eq!(written.expect_err("nobody reads").kind(), io::ErrorKind::BrokenPipe);
    }
}
