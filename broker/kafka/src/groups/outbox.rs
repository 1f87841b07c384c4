//! What comes of an event: records to store, and answers that may leave once all records so far are durable.

use std::time::Duration;

use bytes::Bytes;
use magnetar_proto::kafka::Code;
use tokio::sync::oneshot;

/// Dropping it tells the client that this broker is not the coordinator any more.
pub(super) type Reply<T> = oneshot::Sender<Result<T, Code>>;

pub(super) type Answer = Box<dyn FnOnce() + Send>;

#[derive(Default)]
pub(super) struct Outbox {
    /// Of the event.
    pub(super) now: Duration,
    pub(super) now_ms: u64,
    /// Keys with their values; `None` deletes.
    pub(super) records: Vec<(Bytes, Option<Bytes>)>,
    pub(super) answers: Vec<Answer>,
}

impl Outbox {
    pub(super) fn answer<T: Send + 'static>(&mut self, reply: Reply<T>, outcome: Result<T, Code>) {
        // The client may be gone by then.
        self.answers.push(Box::new(move || drop(reply.send(outcome))));
    }
}
