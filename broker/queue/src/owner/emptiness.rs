//! Deletes a queue only if it is empty, so that no confirmed message is lost with it.
//!
//! The check and the deletion are one step. The queue's task takes no command during it, and the topic appends nothing for
//! the producers of other protocols. The queue then ends as [`Closed::Missing`], which refuses the messages that are still
//! on their way to it. [`Closed::Deleted`] would confirm them.
//!
//! As in RabbitMQ, the messages that the queue has sent to its clients do not count, even if they are not acknowledged.

use std::collections::BTreeSet;

use magnetar_broker_topic::PublishingPause;

use super::task::Task;
use super::{ClientId, Closed, Counts, Reply};
use crate::error::{ErrorCode, QueueError};

impl Task {
    /// Deletes the queue unless it has a message that no client holds, and replies to the client.
    pub(super) async fn delete_if_empty(&mut self, client: ClientId, counts: Counts) -> Result<(), Closed> {
        let _pause = match self.pause_if_empty().await {
            Ok(pause) => pause,
            Err(error) => {
                self.reply(client, Err(error));
                return Ok(());
            }
        };
        let deleted = self.delete().await;
        // A failed deletion may have taken effect, so this task must confirm no further message either.
        let closed =
            if deleted.is_ok() { Closed::Missing } else { Closed::Retry("its deletion has failed".into()) };
        self.reply(client, deleted.map(|()| Reply::Counts(counts)));
        Err(closed)
    }

    /// Fails unless the queue is empty. Returns the pause that keeps its topic so, if others can write to that.
    async fn pause_if_empty(&mut self) -> Result<Option<PublishingPause>, QueueError> {
        let described = self.queue.describe();
        let refuse = |state: &str| Err(ErrorCode::Refused.because(format_args!("{described} {state}")));
        let is_comparing = self.resends.as_ref().is_some_and(|resends| resends.has_waiting_publishes());
        if is_comparing || !self.admitting.is_empty() || !self.log.writer.is_empty() {
            return refuse("not empty");
        }
        let topic = self.log.topic.clone();
        let mut pause = None;
        // Only this task writes to a queue in memory, and never in a transaction.
        if self.queue.is_stored() {
            pause = Some(topic.pause_publishing().await.map_err(unavailable)?);
            // The status shows neither the messages of an open transaction nor those that its abort would return.
            if !topic.transaction_stats().await.map_err(unavailable)?.open.is_empty() {
                return refuse("not empty: it is part of an open transaction");
            }
        }
        let status = self.status(false);
        if let Some(engine) = &mut self.engine {
            engine.flush();
        }
        let status = status.await.ok_or_else(|| unavailable(format_args!("{described} is moving")))?;
        if status.ready.messages > 0 || status.delayed > 0 || status.leaving > 0 {
            return refuse("not empty");
        }
        // The engine also counts the deliveries that this task has not passed on yet, which the deletion would lose.
        let held = BTreeSet::from_iter(self.clients.values().flat_map(|client| client.holder.held.values()));
        if status.unacknowledged > held.len() as u64 {
            return refuse(
                "not empty: a message is on its way to a consumer, or a Pulsar consumer holds one",
            );
        }
        Ok(pause)
    }
}

fn unavailable(reason: impl std::fmt::Display) -> QueueError {
    ErrorCode::Unavailable.because(reason)
}
