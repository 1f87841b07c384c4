//! Ends a streamed response when the caller's session ends.
//!
//! The guard applies this to every response whose length is unknown, so a handler that streams needs no check of its own.

use axum::body::{Body, BodyDataStream, HttpBody};
use axum::response::Response;
use bytes::Bytes;
use futures::stream::{self, StreamExt};
use magnetar_broker_core::session::{Permit, Renewal, Session};
use tokio::sync::mpsc;

type Chunk = Result<Bytes, axum::Error>;

/// A response extension that encodes an error as the last chunk of the stream. A stream without it is aborted instead.
#[derive(Clone, Copy)]
pub(super) struct ErrorTrailer(pub(super) fn(String) -> Vec<u8>);

/// Ends a streamed response when `session` ends. The body runs in its own task, so it also ends and frees its
/// resources while the client is not reading.
pub(super) fn end_with_session(response: Response, session: Session, permit: Permit) -> Response {
    if response.body().size_hint().exact().is_some() {
        return response;
    }
    let (head, body) = response.into_parts();
    let trailer = head.extensions.get::<ErrorTrailer>().copied();
    let (sender, mut receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        let _permit = permit;
        let ended = tokio::select! {
            biased;
            ended = session.ended(Renewal::Unsupported) => ended,
            () = sender.closed() => return,
            () = forward(body.into_data_stream(), &sender) => return,
        };
        let last = match trailer {
            Some(ErrorTrailer(encode)) => Ok(encode(ended.to_string()).into()),
            None => Err(axum::Error::new(ended)),
        };
        // This send fails only if the client has disconnected.
        let _ = sender.send(last).await;
    });
    Response::from_parts(head, Body::from_stream(stream::poll_fn(move |context| receiver.poll_recv(context))))
}

/// Forwards the body's chunks, reading each one only after the client has consumed the previous one.
async fn forward(mut chunks: BodyDataStream, sender: &mpsc::Sender<Chunk>) {
    while let Ok(slot) = sender.reserve().await
        && let Some(chunk) = chunks.next().await
    {
        slot.send(chunk);
    }
}
