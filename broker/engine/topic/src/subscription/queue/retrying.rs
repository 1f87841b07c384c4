//! Delays the next delivery of a requeued message.
//!
//! The delay is a lease with a deadline that belongs to no client, so it outlasts a move of the topic. The failed attempt is
//! counted when that lease ends.

use super::{NO_HOLDER, lease_holder};
use crate::dispatch::MessageId;
use crate::subscription::Context;
use crate::subscription::state::Subscription;

impl Subscription {
    /// Requeues a message whose lease has just ended. One that has no attempt left does not wait.
    pub(super) fn requeue_after_delay(&mut self, message: MessageId, cx: &Context<'_>) {
        let Some(delay) = self.queue().options.retry_delay else { return self.requeue(message, cx) };
        let failed = self.dispatcher.attempts().of(message).saturating_add(1);
        if self.failed_attempts_max(cx).is_some_and(|max| failed > max) {
            return self.requeue(message, cx);
        }
        self.dispatcher.pool_mut().lend(lease_holder(NO_HOLDER), message, 1);
        self.deadlines_mut().set(message, cx.now_ms.saturating_add(delay.after_ms(failed)));
        self.note_change(cx);
        // Reading the message pauses its group, so that no later one overtakes it.
        if self.queue().options.groups_of.is_some() {
            self.offer_again(message.position);
        }
    }

    /// Takes a message out of its delay, if it is in one. The caller must lease or remove it.
    pub(super) fn end_retry_delay(&mut self, message: MessageId) {
        if self.queue().options.retry_delay.is_some() && self.deadlines_mut().of(message).is_some() {
            self.deadlines_mut().remove(message);
            self.dispatcher.pool_mut().end_lease(message);
            self.dispatcher.attempts_mut().add_one(message);
        }
    }

    pub(super) fn delayed_retries(&self) -> usize {
        let history = self.history.as_ref().filter(|_| self.queue().options.retry_delay.is_some());
        history.map_or(0, |history| history.deadlines.count())
    }
}
