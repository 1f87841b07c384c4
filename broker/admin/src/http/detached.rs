//! Runs modifying requests to completion even if the caller disconnects. An interrupted unload, for example,
//! would leave topics closed and their bundle without an owner.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::{Context, Poll};

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use tokio::runtime::Handle;

use crate::http::error::AdminError;

/// A change that moves to a task of its own if it is dropped before its end. The HTTP server drops a handler when its
/// connection closes. Until then the change runs in the connection's task, which spares the wake-ups of another one.
pub(crate) struct Detachable(Option<BoxFuture<'static, Response>>);

impl Detachable {
    pub(crate) fn new(change: BoxFuture<'static, Response>) -> Self {
        Detachable(Some(change))
    }
}

impl Future for Detachable {
    type Output = Response;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Response> {
        let mut change = self.0.take().expect("a finished change is not polled again");
        let Ok(polled) = catch_unwind(AssertUnwindSafe(|| change.as_mut().poll(context))) else {
            tracing::error!("the handler of an admin request panicked; responding with 500");
            let reason = "the request failed unexpectedly and may be partly applied; check the current state, then retry";
            return Poll::Ready(AdminError::new(StatusCode::INTERNAL_SERVER_ERROR, reason).into_response());
        };
        if polled.is_pending() {
            self.0 = Some(change);
        }
        polled
    }
}

impl Drop for Detachable {
    fn drop(&mut self) {
        if let Some(change) = self.0.take()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(change);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::Router;
    use axum::extract::Request;
    use axum::middleware::{self, Next};
    use axum::routing::put;
    use tokio::io::AsyncWriteExt;
    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::{Mutex, oneshot};

    use super::*;

    async fn detached(request: Request, next: Next) -> Response {
        Detachable::new(Box::pin(next.run(request))).await
    }

    #[tokio::test]
    async fn a_change_that_panics_is_answered_with_an_error() {
        let change = std::future::poll_fn(|_| -> Poll<Response> { panic!("this panic is expected") });
        assert_eq!(Detachable::new(Box::pin(change)).await.status(), StatusCode::INTERNAL_SERVER_ERROR);
    }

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
