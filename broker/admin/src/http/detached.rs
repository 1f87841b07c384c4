//! Runs modifying requests to completion even if the caller disconnects. An interrupted unload, for example,
//! would leave topics closed and their bundle without an owner.

use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use magnetar_common::runtime::chained;

use crate::http::error::AdminError;
use crate::plan::Planning;

/// Runs every request except GET, HEAD and plans in its own task. The HTTP server cancels a handler when its
/// connection closes, but not a task that the handler spawned.
pub(crate) async fn detached(request: Request, next: Next) -> Response {
    if matches!(*request.method(), Method::GET | Method::HEAD)
        || request.extensions().get::<Planning>().is_some()
    {
        return next.run(request).await;
    }
    let change = tokio::spawn(chained(next.run(request)));
    change.await.unwrap_or_else(|error| {
        tracing::error!(%error, "the task of an admin request panicked or was cancelled; responding with 500");
        let reason = "the request failed unexpectedly and may be partly applied; check the current state, then retry";
        AdminError::new(StatusCode::INTERNAL_SERVER_ERROR, reason).into_response()
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::routing::put;
    use axum::{Router, middleware};
    use tokio::io::AsyncWriteExt;
    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::{Mutex, oneshot};

    use super::*;

    #[tokio::test]
    async fn a_change_whose_caller_hangs_up_is_done_detached() {
        let (started, in_the_middle) = oneshot::channel();
        let (hung_up, may_go_on) = oneshot::channel::<()>();
        let (ended, end) = oneshot::channel();
        let parts = Arc::new(Mutex::new(Some((started, may_go_on, ended))));
        let change = move || async move {
            let (started, may_go_on, ended) = parts.lock().await.take().expect("one call");
            started.send(()).expect("the test waits");
            may_go_on.await.expect("the caller hangs up");
            ended.send(()).expect("the test waits");
        };
        let router = Router::new().route("/", put(change)).layer(middleware::from_fn(detached));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let mut caller =
            TcpStream::connect(listener.local_addr().expect("an address")).await.expect("a connection");
        let (stop, stopped) = oneshot::channel::<()>();
        let server = axum::serve(listener, router).with_graceful_shutdown(async { _ = stopped.await });
        let server = tokio::spawn(server.into_future());
        caller
            .write_all(b"PUT / HTTP/1.1\r\nHost: test\r\nContent-Length: 0\r\n\r\n")
            .await
            .expect("a request");
        in_the_middle.await.expect("the call begins");
        drop(caller);
        // The server stops only when no connection is left, so afterwards it has noticed the disconnect.
        stop.send(()).expect("it runs");
        server.await.expect("no panic").expect("it stops");
        hung_up.send(()).expect("the change still waits");
        end.await.expect("the change is done to its end");
    }
}
