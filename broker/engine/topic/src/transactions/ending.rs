//! Records the outcome of a transaction: appends its marker, and commits or drops its pending acknowledgements.

use tokio::sync::oneshot;

use super::{Decision, Event, Outcome, TransactionId};
use crate::actor::Topic;
use crate::client::AckError;
use crate::error::TopicError;
use crate::handle::Handle;
use crate::mailbox::Reply;
use crate::request::Name;
use crate::subscription::AckWaiter;

impl Handle {
    /// Records the outcome of a transaction. On return the outcome is durable, readers see its effect, and the topic
    /// can store nothing more for the transaction. Idempotent and cancel-safe.
    pub async fn end_transaction(&self, decision: Decision) -> Result<(), TopicError> {
        let (reply, durable) = oneshot::channel();
        self.run_sync(move |topic| {
            topic.state.transactions().overtake_joins(&decision);
            topic.state.transactions().seen.note_end(&decision);
            topic.end_transaction(decision.id, decision.outcome, Some(reply));
            Ok(())
        })
        .await?;
        if durable.await.map_err(|_| TopicError::closed())?? {
            return Ok(());
        }
        // Without a write, a former owner could confirm a transaction of which only the new owner has entries.
        self.check_owner().await
    }
}

impl Topic {
    pub(crate) fn end_transaction(
        &mut self,
        id: TransactionId,
        outcome: Outcome,
        reply: Option<Reply<bool>>,
    ) {
        let table = &mut self.state.transactions().table;
        if !table.open.contains_key(&id) {
            if let Some(reply) = reply {
                let _ = reply.send(Ok(false));
            }
            return;
        }
        // An inquiry reports a forgotten transaction as aborted, but only the first outcome counts.
        let outcome = table.open[&id].ending.as_ref().map_or(outcome, |ending| ending.outcome);
        let is_new = table.begin_ending(id, outcome);
        let open = table.open.get_mut(&id).expect("the transaction was found above");
        let replies = &mut open.ending.as_mut().expect("the transaction is ending").replies;
        replies.retain(|reply| !reply.is_closed());
        replies.extend(reply);
        let subscriptions = if is_new { open.subscriptions.clone() } else { Default::default() };
        table.finish_if_durable(id);
        for name in subscriptions {
            self.end_in_subscription(id, outcome, name);
        }
        self.publishing.append_markers(&mut self.state);
    }

    fn end_in_subscription(&mut self, id: TransactionId, outcome: Outcome, name: Name) {
        let events = self.state.events.clone();
        let reported = name.clone();
        let waiter = move || {
            AckWaiter::with_callback(move |result| {
                _ = events.send(Event::CursorWritten(id, reported, result))
            })
        };
        let (subscriptions, cx) = self.parts();
        if !subscriptions.end_pending(&name, id, outcome, waiter, &cx) {
            self.forget_subscription(id, &name, false);
        }
        self.state.due.release = true;
    }

    pub(super) fn on_cursor_written(&mut self, id: TransactionId, name: Name, result: Result<(), AckError>) {
        let open = self.state.transactions().table.open.get(&id);
        let Some(outcome) = open.and_then(|open| Some(open.ending.as_ref()?.outcome)) else { return };
        match result {
            Ok(()) => self.forget_subscription(id, &name, true),
            // The write is awaited again, unless the subscription was deleted.
            Err(_) => self.end_in_subscription(id, outcome, name),
        }
    }

    fn forget_subscription(&mut self, id: TransactionId, name: &Name, has_written: bool) {
        let table = &mut self.state.transactions().table;
        let Some(open) = table.open.get_mut(&id) else { return };
        open.subscriptions.remove(name);
        if let Some(ending) = &mut open.ending {
            ending.has_written |= has_written;
        }
        table.finish_if_durable(id);
    }

    /// Resumes an ending that has stalled, because no ledger could be opened for its marker or because a
    /// subscription's cursor was taken over only after it began.
    pub(super) fn repeat_ending(&mut self, id: TransactionId) {
        let Some(open) = self.state.transactions().table.open.get(&id) else { return };
        let Some(outcome) = open.ending.as_ref().map(|ending| ending.outcome) else { return };
        for name in open.subscriptions.clone() {
            if self.subscriptions.has_pending(&name, id) {
                self.end_in_subscription(id, outcome, name);
            }
        }
        self.publishing.append_markers(&mut self.state);
    }
}
