//! Serves HTTP on one connection, for brokers and bookies.

use std::pin::pin;

use axum::Router;
use axum::extract::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tower::ServiceExt;

use super::Link;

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
    let mut server = http1::Builder::new();
    if !link.admitted.is_given() {
        server.max_buf_size(HEAD_BYTES_MAX);
    }
    let service = router.map_request(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(link.clone());
        request
    });
    let mut serving =
        pin!(server.serve_connection(TokioIo::new(connection), TowerToHyperService::new(service)));
    let served = tokio::select! {
        served = &mut serving => served,
        () = stop => {
            serving.as_mut().graceful_shutdown();
            serving.await
        }
    };
    if let Err(error) = served {
        tracing::debug!(%error, "an HTTP connection ended with an error");
    }
}
