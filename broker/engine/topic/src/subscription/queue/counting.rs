//! Counts the messages that wait in a queue, including those of the batches that it has not opened yet.

use futures::FutureExt;
use futures::future::BoxFuture;

use super::QueueStatus;
use crate::counting::Selection;
use crate::delivery::after;
use crate::subscription::Context;
use crate::subscription::state::Subscription;

impl Subscription {
    /// Takes the status now, and returns a future that counts its ready messages by the stamps outside the topic's task.
    pub(super) fn count(&self, cx: &Context<'_>) -> BoxFuture<'static, QueueStatus> {
        let mut status = self.status(cx);
        let queue = self.queue();
        let is_known = status.ready.messages == 0 || (queue.ranking.is_some() && self.has_read_all(cx));
        // A log in memory has no stamps.
        let (false, Some(last), Ok(counter)) = (is_known, cx.topic.readable_up_to(), cx.topic.counter())
        else {
            return std::future::ready(status).boxed();
        };
        let ledgers = cx.ledgers().clone();
        let held = self.dispatcher.pool().pending.messages();
        let taken = held.chain(queue.leaving.keys().copied()).chain(self.dead_letters.messages());
        let taken = taken.filter(|message| message.part.is_none()).map(|message| message.position);
        let opened = Vec::from_iter(taken.chain(self.withheld.keys().chain(queue.split.keys()).copied()));
        let in_opened_batches: u64 = self.ready_in_split_batches().sum();
        // Producers do not put a delayed message into a batch.
        let delayed = self.delayed.len() as u64;
        let aborted = cx.topic.aborted().cloned();
        let mut unopened = self.cursor.clone();
        Box::pin(async move {
            for position in opened {
                unopened.ack(position, &ledgers);
            }
            let selection = Selection {
                ledgers: &ledgers,
                from: ledgers.next_after(unopened.mark_delete()),
                until: Some(after(last)),
                cursor: Some(&unopened),
                aborted: aborted.as_deref(),
            };
            let counted = counter.count(selection).await;
            let messages = counted.messages.saturating_sub(delayed) + in_opened_batches;
            // A queue's protocols cannot say that a number is unknown, and must not take the queue for empty.
            status.ready.messages =
                if counted.is_incomplete { messages.max(status.ready.messages) } else { messages };
            status
        })
    }
}
