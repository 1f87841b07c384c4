//! Serves HTTP on one connection, for brokers and bookies.

use std::pin::{Pin, pin};
use std::sync::Arc;

use axum::middleware::AddExtension;
use axum::{Extension, Router};
use futures::future::BoxFuture;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tower::Layer;

use super::Link;
use crate::shutdown::Signal;

/// Maximum size of the request head on an unauthenticated connection. Fits the longest token.
const HEAD_BYTES_MAX: usize = 32 << 10;

/// Serves HTTP/1 requests until the peer disconnects. Once `stop` resolves, finishes the request in progress
/// and returns. Handlers find `link` in the request's extensions.
pub async fn serve(
    connection: impl AsyncRead + AsyncWrite + Unpin + 'static,
    link: Link,
    router: Router,
    stop: impl Future<Output = ()>,
) {
    let serving = builder(&link).serve_connection(TokioIo::new(connection), service(router, link));
    serve_until(serving, stop, |serving| serving.graceful_shutdown()).await;
}

/// Serves HTTP like [`serve`], and lets a handler switch the connection to another protocol. The handler finds a
/// [`Takeover`] in the request's extensions. Returns when that protocol has ended too, or when `stop` is signalled.
pub async fn serve_with_upgrades(
    connection: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    link: Link,
    router: Router,
    stop: &Signal,
) {
    let takeover = Takeover::default();
    let router = Extension(takeover.clone()).layer(router);
    let serving = builder(&link).serve_connection(TokioIo::new(connection), service(router, link));
    serve_until(serving.with_upgrades(), stop.triggered(), |serving| serving.graceful_shutdown()).await;
    let Some(protocol) = takeover.0.lock().take() else { return };
    tokio::select! {
        () = protocol => {}
        () = stop.triggered() => {}
    }
}

/// The work that serves a connection after its upgrade. It runs in the connection's own task, so the connection keeps
/// counting against the server's limits.
#[derive(Clone, Default)]
pub struct Takeover(Arc<Mutex<Option<BoxFuture<'static, ()>>>>);

impl Takeover {
    pub fn set(&self, protocol: BoxFuture<'static, ()>) {
        *self.0.lock() = Some(protocol);
    }
}

fn builder(link: &Link) -> http1::Builder {
    let mut server = http1::Builder::new();
    if !link.admitted.is_triggered() {
        server.max_buf_size(HEAD_BYTES_MAX);
    }
    server
}

fn service<S>(router: S, link: Link) -> TowerToHyperService<AddExtension<S, Link>> {
    TowerToHyperService::new(Extension(link).layer(router))
}

async fn serve_until<C: Future<Output = hyper::Result<()>>>(
    serving: C,
    stop: impl Future<Output = ()>,
    finish: impl FnOnce(Pin<&mut C>),
) {
    let mut serving = pin!(serving);
    let served = tokio::select! {
        served = &mut serving => served,
        () = stop => {
            finish(serving.as_mut());
            serving.await
        }
    };
    if let Err(error) = served {
        tracing::debug!(%error, "an HTTP connection ended with an error");
    }
}
