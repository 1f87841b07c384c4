//! Determines whether subscriptions have reached the end of a terminated topic.

use std::time::Duration;

use super::durability::PendingWrite;
use super::state::Subscription;
use super::{Context, Subscriptions};
use crate::error::TopicError;
use crate::state::TopicState;

/// Time after which a reader with one delivered but unacknowledged entry counts as finished. A reconnecting
/// reader is sent the last entry that it has read, discards it and never acknowledges it.
const LAST_ENTRY_READ_MS: u64 = 10 * 60 * 1_000;

impl Subscriptions {
    /// Returns whether the subscription exists and has no backlog.
    pub(crate) fn is_at_end(&self, name: &str, state: &TopicState) -> bool {
        self.find(name).is_ok_and(|subscription| subscription.backlog(state.log.ledgers()) == 0)
    }

    /// Persists the subscription's acknowledgements now, unless they are already durable.
    pub(crate) fn make_durable(&mut self, name: &str, now: Duration) -> Result<PendingWrite, TopicError> {
        let subscription = self.find_mut(name)?;
        match subscription.durability.as_mut().filter(|durability| !durability.is_settled()) {
            Some(durability) => Ok(durability.write_now(now)),
            None => Ok(PendingWrite::NONE),
        }
    }

    /// Returns the time since the last delivery to the consumer of an Exclusive or Failover subscription, if
    /// that consumer has acknowledged nothing since it connected.
    pub(crate) fn silent_for(&self, name: &str, state: &TopicState) -> Option<Duration> {
        let subscription = self.find(name).ok().filter(|subscription| subscription.kind.is_single())?;
        let consumer = subscription.consumers.values().find(|c| c.entries_out > 0 && c.last_acked_ms == 0)?;
        Some(Duration::from_millis(state.now_ms().saturating_sub(consumer.last_consumed_ms)))
    }

    /// Returns whether all subscriptions and readers have read the whole topic.
    pub(crate) fn are_all_at_end(&self, state: &TopicState) -> bool {
        let is_at_end = |subscription: &Subscription| match subscription.backlog(state.log.ledgers()) {
            0 => true,
            1 if subscription.durability.is_none() => {
                let sent_ms = subscription.counters.last_consumed_ms;
                sent_ms > 0 && state.now_ms() >= sent_ms + LAST_ENTRY_READ_MS
            }
            _ => false,
        };
        self.by_name.values().all(is_at_end)
    }
}

impl Subscription {
    /// Acknowledges the chunks of the incomplete messages at the end of a terminated topic.
    pub(super) fn skip_cut_off(&mut self, cx: &Context<'_>) {
        let Some(first) = cx.topic.cut_off else { return };
        let list = cx.ledgers();
        let backwards = std::iter::successors(list.last_confirmed(), |position| list.previous(*position));
        for position in backwards.take_while(|position| *position >= first) {
            self.ack_entry(position, cx);
        }
    }
}
