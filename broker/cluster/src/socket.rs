//! Buffers both directions of a stream, so that one task can read and write without either blocking the other.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use magnetar_common::net::Stream;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};

const READ_BYTES: usize = 32 << 10;
const READ_BYTES_MIN: usize = 4 << 10;
/// Size from which a payload is written from where it is. Copying a smaller one costs less than a slice of its own.
const SHARED_BYTES_MIN: usize = 4 << 10;
const SLICES_MAX: usize = 64;

pub struct Socket {
    stream: Stream,
    pub input: BytesMut,
    /// The end of the output, to which frames are appended.
    pub tail: BytesMut,
    /// The output that precedes `tail`.
    queued: VecDeque<Bytes>,
    queued_bytes: usize,
    needs_flush: bool,
    /// Whether bytes have arrived, and whether bytes were sent, since the owner last cleared the flag.
    pub has_read: bool,
}

impl Socket {
    pub fn new(stream: Stream) -> Self {
        Socket {
            stream,
            input: BytesMut::new(),
            tail: BytesMut::new(),
            queued: VecDeque::new(),
            queued_bytes: 0,
            needs_flush: false,
            has_read: false,
        }
    }

    pub fn unsent_bytes(&self) -> usize {
        self.queued_bytes + self.tail.len()
    }

    pub fn put_payload(&mut self, payload: Bytes) {
        if payload.len() < SHARED_BYTES_MIN {
            return self.tail.extend_from_slice(&payload);
        }
        self.queue_tail();
        self.queued_bytes += payload.len();
        self.queued.push_back(payload);
    }

    fn queue_tail(&mut self) {
        if !self.tail.is_empty() {
            self.queued_bytes += self.tail.len();
            self.queued.push_back(self.tail.split().freeze());
        }
    }

    /// Writes the output, and reads if `may_read`. Returns when bytes have arrived or the output has become empty. Cancel-safe.
    pub async fn exchange(&mut self, may_read: bool) -> io::Result<()> {
        std::future::poll_fn(|cx| {
            let is_drained = (self.unsent_bytes() > 0 || self.needs_flush) && self.poll_write(cx)?.is_ready();
            let has_read = may_read && self.poll_read(cx)?.is_ready();
            if is_drained || has_read { Poll::Ready(Ok(())) } else { Poll::Pending }
        })
        .await
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.input.capacity() - self.input.len() < READ_BYTES_MIN {
            self.input.reserve(READ_BYTES);
        }
        if ready!(pin!(self.stream.reader.read_buf(&mut self.input)).poll(cx))? == 0 {
            return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
        }
        self.has_read = true;
        Poll::Ready(Ok(()))
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.queue_tail();
        while !self.queued.is_empty() {
            let slices = Vec::from_iter(self.queued.iter().take(SLICES_MAX).map(|bytes| IoSlice::new(bytes)));
            let mut written = ready!(Pin::new(&mut self.stream.writer).poll_write_vectored(cx, &slices))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.needs_flush = true;
            self.queued_bytes -= written;
            while let Some(done) = self.queued.pop_front_if(|first| first.len() <= written) {
                written -= done.len();
            }
            if let Some(first) = self.queued.front_mut() {
                first.advance(written);
            }
        }
        ready!(Pin::new(&mut self.stream.writer).poll_flush(cx))?;
        self.needs_flush = false;
        Poll::Ready(Ok(()))
    }

    /// Drops the output, because the peer has gone.
    pub fn discard_output(&mut self) {
        (self.tail, self.queued, self.queued_bytes, self.needs_flush) = Default::default();
    }

    /// Sends the rest of the output, and waits until the peer closes its side. Closing with unread input would reset the
    /// connection, and the peer might lose the last frames.
    pub async fn close(mut self) -> io::Result<()> {
        std::future::poll_fn(|cx| self.poll_write(cx)).await?;
        self.stream.writer.shutdown().await?;
        tokio::io::copy(&mut self.stream.reader, &mut tokio::io::sink()).await.map(drop)
    }
}
