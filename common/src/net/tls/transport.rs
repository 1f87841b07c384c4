//! Prepares a connection and the cryptography for TLS, so that bulk data costs little more than its encryption.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, Join, ReadBuf};
use tokio_rustls::rustls::CipherSuite;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};

use crate::net::{ReadHalf, WriteHalf};

const READ_AHEAD_BYTES: usize = 60 << 10;

/// Returns the cryptography of all TLS connections. A client asks for AES-128 first, which is the fastest cipher.
pub(super) fn provider() -> Arc<CryptoProvider> {
    let mut provider = ring::default_provider();
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

/// Joins the halves of a connection for rustls.
pub(super) fn join(reader: ReadHalf, writer: WriteHalf) -> Join<ReadAhead, WriteHalf> {
    tokio::io::join(ReadAhead { inner: reader, ahead: BytesMut::new(), is_behind: false }, writer)
}

/// Saves system calls, because rustls reads only 4 KiB at a time. Unlike a `BufReader`, it has no buffer while its
/// connection is idle or has only small messages.
pub(super) struct ReadAhead {
    inner: ReadHalf,
    ahead: BytesMut,
    /// Whether the latest read has filled its buffer, so that more data is probably waiting.
    is_behind: bool,
}

impl AsyncRead for ReadAhead {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.ahead.is_empty() {
            if !std::mem::take(&mut this.is_behind) {
                ready!(Pin::new(&mut this.inner).poll_read(context, buffer))?;
                this.is_behind = buffer.remaining() == 0;
                return Poll::Ready(Ok(()));
            }
            let mut ahead = BytesMut::with_capacity(READ_AHEAD_BYTES);
            ready!(pin!(this.inner.read_buf(&mut ahead)).poll(context))?;
            this.is_behind = ahead.len() == ahead.capacity();
            this.ahead = ahead;
        }
        let count = this.ahead.len().min(buffer.remaining());
        buffer.put_slice(&this.ahead[..count]);
        this.ahead.advance(count);
        if this.ahead.is_empty() {
            this.ahead = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn bytes_that_were_read_ahead_arrive_in_order_and_an_idle_reader_has_no_buffer() {
        let sent = Vec::from_iter((0..=250).cycle().take(3 * READ_AHEAD_BYTES));
        let (near, mut far) = tokio::io::duplex(sent.len());
        let mut reader = ReadAhead { inner: Box::new(near), ahead: BytesMut::new(), is_behind: false };
        far.write_all(&sent).await.unwrap();
        let mut arrived = vec![0; sent.len()];
        let mut has_read_ahead = false;
        for piece in arrived.chunks_mut(4096) {
            reader.read_exact(piece).await.unwrap();
            has_read_ahead |= !reader.ahead.is_empty();
        }
        assert!(has_read_ahead && arrived == sent);
        assert!(reader.read_u8().now_or_never().is_none());
        assert_eq!(reader.ahead.capacity(), 0);
        drop(far);
        assert_eq!(reader.read(&mut [0]).await.unwrap(), 0);
    }
}
