//! Charges the large message that a WebSocket is receiving to its payer, like a large frame of any other protocol.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_core::session::{Evicted, Payer, RequestCharge, RequestMemory, UNCHARGED_BYTES};
use magnetar_common::shutdown::Signal;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A connection that reads more than [`UNCHARGED_BYTES`] of a message only as far as the payer's memory allows.
pub(super) struct Charged<S> {
    connection: S,
    memory: RequestMemory,
    payer: Payer,
    /// The signal that the broker has evicted the message, after which the connection must close.
    pub(super) evicted: Signal,
    /// Number of bytes that were read since the last complete message.
    arrived: usize,
    charge: Option<Arc<RequestCharge>>,
    growing: Option<BoxFuture<'static, Result<(), Evicted>>>,
}

impl<S> Charged<S> {
    pub(super) fn new(connection: S, memory: RequestMemory, payer: Payer) -> Self {
        Charged { connection, memory, payer, evicted: Signal::new(), arrived: 0, charge: None, growing: None }
    }

    /// Deducts a control frame with a payload of this size, which is no part of a message.
    pub(super) fn discount(&mut self, payload_bytes: usize) {
        const HEADER_BYTES: usize = 6;
        self.arrived = self.arrived.saturating_sub(HEADER_BYTES + payload_bytes);
    }

    /// Ends the accounting of a message. The caller holds the result until the message is charged elsewhere.
    pub(super) fn finish(&mut self) -> Option<Arc<RequestCharge>> {
        let arrived = std::mem::take(&mut self.arrived);
        self.growing = None;
        self.charge.take().inspect(|charge| charge.complete(arrived))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Charged<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if let Some(growing) = &mut this.growing {
            let grown = ready!(growing.poll_unpin(context));
            this.growing = None;
            grown.map_err(io::Error::other)?;
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut this.connection).poll_read(context, buffer))?;
        this.arrived += buffer.filled().len() - before;
        if this.arrived > UNCHARGED_BYTES {
            let evicted = this.evicted.clone();
            let arrived = this.arrived;
            let new_charge =
                || Arc::new(this.memory.charge(this.payer.clone(), Arc::new(move || evicted.trigger())));
            let charge = Arc::clone(this.charge.get_or_insert_with(new_charge));
            this.growing = Some(async move { charge.grow(arrived).await }.boxed());
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Charged<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(context)
    }
}
