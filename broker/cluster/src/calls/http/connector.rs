//! Opens the connections of the HTTP pool over the broker's network, with TLS if the broker uses it.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::http::Uri;
use futures::future::BoxFuture;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use magnetar_common::net::tls::TlsClient;
use magnetar_common::net::{Network, ReadHalf, Stream, WriteHalf};
use tokio::io::Join;

#[derive(Clone)]
pub(super) struct Connector {
    pub(super) network: Arc<dyn Network>,
    pub(super) tls: Option<Arc<TlsClient>>,
}

impl Connector {
    pub(super) async fn open(&self, address: &str) -> io::Result<Stream> {
        let stream = self.network.connect(address).await?;
        match &self.tls {
            Some(tls) => tls.connect(stream, address).await,
            None => Ok(stream),
        }
    }
}

impl tower::Service<Uri> for Connector {
    type Response = PeerStream;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<PeerStream>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move {
            let address = url.authority().ok_or(io::ErrorKind::InvalidInput)?;
            let stream = connector.open(address.as_str()).await?;
            Ok(PeerStream(TokioIo::new(tokio::io::join(stream.reader, stream.writer))))
        })
    }
}

/// A stream with the traits that the pool needs.
pub(super) struct PeerStream(TokioIo<Join<ReadHalf, WriteHalf>>);

impl Connection for PeerStream {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl Read for PeerStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl Write for PeerStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
