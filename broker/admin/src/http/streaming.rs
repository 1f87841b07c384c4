//! Charges a streamed response to its caller, and ends it when the caller's session ends.
//!
//! The guard applies this to every response whose length is unknown, so a handler that streams needs no check of its own.

use axum::body::{Body, BodyDataStream, HttpBody};
use axum::response::Response;
use bytes::Bytes;
use futures::stream::{self, StreamExt};
use magnetar_broker_core::session::{Permit, Renewal, Session, Unsent};
use magnetar_common::shutdown::Signal;
use tokio::sync::mpsc;

type Chunk = Result<Bytes, axum::Error>;

/// A response extension that encodes an error as the last chunk of the stream. A stream without it is aborted instead.
#[derive(Clone, Copy)]
pub(crate) struct ErrorTrailer(pub(crate) fn(String) -> Vec<u8>);

/// Ends a streamed response when `session` ends. The body runs in its own task, so it also ends and frees its
/// resources while the client is not reading.
pub(crate) fn end_with_session(response: Response, session: Session, permit: Permit) -> Response {
    if response.body().size_hint().exact().is_some() {
        return response;
    }
    let (head, body) = response.into_parts();
    let trailer = head.extensions.get::<ErrorTrailer>().copied();
    let (sender, mut receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        let _permit = permit;
        let stalled = Signal::new();
        let disconnect = stalled.clone();
        let unsent = session.unsent(move || disconnect.trigger());
        let ended = tokio::select! {
            biased;
            ended = session.ended(Renewal::Unsupported) => ended.to_string(),
            () = stalled.triggered() => "the client does not read, and others need its memory".to_owned(),
            () = sender.closed() => return,
            () = forward(body.into_data_stream(), &sender, &unsent) => return,
        };
        drop(unsent);
        let last = match trailer {
            Some(ErrorTrailer(encode)) => Ok(encode(ended).into()),
            None => Err(axum::Error::new(ended)),
        };
        // This send fails only if the client has disconnected.
        let _ = sender.send(last).await;
    });
    Response::from_parts(head, Body::from_stream(stream::poll_fn(move |context| receiver.poll_recv(context))))
}

/// Forwards the body's chunks, reading each one only after the client has consumed the previous one.
async fn forward(mut chunks: BodyDataStream, sender: &mpsc::Sender<Chunk>, unsent: &Unsent) {
    while let Ok(slot) = sender.reserve().await {
        unsent.set(0);
        unsent.wait_for_room().await;
        let Some(chunk) = chunks.next().await else { return };
        // The HTTP connection may still hold the previous chunk, and the handler that from which it has made this one.
        unsent.set(3 * chunk.as_ref().map_or(0, Bytes::len));
        slot.send(chunk);
    }
}
