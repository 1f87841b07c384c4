//! Passes the rejections whose dead letters are not stored yet on to the next queue, which would otherwise redeliver them.
//!
//! The other exits need no record, because they follow from a message's age, its count or the length of the queue.

use std::collections::BTreeSet;

use super::{Exit, NO_HOLDER, Settlement};
use crate::dispatch::MessageId;
use crate::subscription::Context;
use crate::subscription::mode::Mode;
use crate::subscription::state::Subscription;

impl Subscription {
    /// Returns whether a message was rejected, and the attached queue has yet to store its dead letter.
    pub(in crate::subscription) fn is_leaving_rejected(&self, message: MessageId) -> bool {
        let Mode::Queue(queue) = &self.mode else { return false };
        matches!(queue.leaving.get(&message), Some(Exit::Rejected | Exit::Poisoned))
            || self.dead_letters.is_rejected(message)
    }

    /// Records the unfinished rejections of a queue that is about to end.
    pub(super) fn save_rejections(&mut self) {
        let Mode::Queue(queue) = &self.mode else { return };
        let leaving = queue.leaving.keys().copied().chain(self.dead_letters.messages());
        let rejected = BTreeSet::from_iter(leaving.filter(|message| self.is_leaving_rejected(*message)));
        if let Some(history) = &mut self.history {
            history.rejected = rejected;
        }
    }

    /// Repeats the unfinished rejections of the last queue, which ran here or at an earlier owner.
    pub(super) fn restore_rejections(&mut self, cx: &Context<'_>) {
        let Some(history) = &mut self.history else { return };
        let rejected = std::mem::take(&mut history.rejected);
        if self.target_of(Exit::Rejected, cx).is_none() {
            // The consumer expected a dead letter, so a redelivery is safer than discarding the message.
            return;
        }
        for message in rejected {
            if self.lend_again(NO_HOLDER, message, cx) {
                self.settle(NO_HOLDER, message, Settlement::Reject, cx);
            }
        }
    }
}
