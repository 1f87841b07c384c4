//! Expires backlog entries that exceed their TTL, and finds subscriptions that have been unused for too long.

use std::collections::BTreeSet;
use std::time::Duration;

use magnetar_broker_log::managed_ledger::{LedgerList, MarkDelete};
use magnetar_proto_base::ids::Position;

use super::durability::{PendingWrite, RecordChange};
use super::mode::Mode;
use super::state::Subscription;
use super::{Exit, Subscriptions};
use crate::delivery::after;
use crate::request::Name;
use crate::state::TopicState;
use crate::upkeep::millis;

/// Divisor of the subscription expiry time. After that fraction of the time, a cursor records that it is
/// unused, so that a crash does not restart the countdown. Consumers that reconnect sooner cause no write.
const UNUSED_RECORD_DIVISOR: u32 = 8;

impl Subscriptions {
    fn durable(&self) -> impl Iterator<Item = &Subscription> {
        self.by_name.values().filter(|s| s.durability.is_some())
    }

    /// Returns the mark-delete position of the durable subscription that is furthest behind.
    pub(crate) fn slowest_mark(&self) -> Option<MarkDelete> {
        self.durable().map(|s| s.cursor.mark_delete()).min()
    }

    /// Returns the oldest entry in the backlog of any durable subscription, ignoring subscriptions whose
    /// backlog is still exempt from expiry after a seek.
    pub(crate) fn first_unacked(&self, state: &TopicState) -> Option<Position> {
        let list = state.log.ledgers();
        let now_ms = state.now_ms();
        let expiring = self.durable().filter(|s| s.exempt_until_ms(state) <= now_ms);
        let first = expiring.map(|s| list.next_after(s.cursor.mark_delete())).min()?;
        list.last_confirmed().filter(|last| first <= *last).map(|_| first)
    }

    /// Returns the earliest time from which the TTL of an exempt backlog counts, in ms since 1970.
    pub(crate) fn first_exemption_ms(&self, state: &TopicState) -> Option<u64> {
        let is_exempt = |s: &&Subscription| {
            s.exempt_until_ms(state) > state.now_ms() && s.backlog(state.log.ledgers()) > 0
        };
        self.durable().filter(is_exempt).map(|subscription| subscription.set_at_ms).min()
    }

    /// Returns the next time at which a recently created or moved subscription stops being exempt from
    /// backlog expiry.
    pub(crate) fn next_exemption_end(&self, state: &TopicState) -> Option<Duration> {
        let now_ms = state.now_ms();
        let until = self.durable().map(|s| s.exempt_until_ms(state)).filter(|until| *until > now_ms).min()?;
        Some(state.now() + Duration::from_millis(until - now_ms))
    }

    /// Returns the subscriptions whose backlog is exempt from expiry, because they were created or moved
    /// recently.
    pub(crate) fn exempt(&self, state: &TopicState) -> BTreeSet<Name> {
        let now_ms = state.now_ms();
        let exempt = self.by_name.values().filter(|s| s.exempt_until_ms(state) > now_ms);
        exempt.map(|s| s.name.clone()).collect()
    }

    /// Acknowledges all entries up to `last` for every durable subscription that is not in `exempt`. A queue with dead letters
    /// lets them leave by `exit` instead.
    pub(crate) fn expire_up_to(
        &mut self,
        last: Position,
        exit: Exit,
        exempt: &BTreeSet<Name>,
        state: &TopicState,
    ) -> u64 {
        let mut total = 0;
        let expiring = |s: &&mut Subscription| s.durability.is_some() && !exempt.contains(&s.name);
        for subscription in self.by_name.values_mut().filter(expiring) {
            if subscription.remove_through_queue(last, exit, state.now_ms()) {
                continue;
            }
            let expired = subscription.skip_through(last, state.log.ledgers());
            if expired == 0 {
                continue;
            }
            total += expired;
            subscription.counters.expired.add(expired, 0);
            subscription.counters.last_expire_ms = state.now_ms();
            if let Some(durability) = &mut subscription.durability {
                durability.changed(None, state.now());
            }
        }
        total
    }

    /// Returns when the next subscription will have been unused for `age`, or is due for
    /// [`Self::record_unused`]. Returns `now` if that is overdue.
    pub(crate) fn next_unused_for(
        &self,
        age: Duration,
        now: Duration,
        state: &TopicState,
    ) -> Option<Duration> {
        let now_ms = state.now_ms();
        let left = |subscription: &Subscription| {
            let unused = Duration::from_millis(now_ms.saturating_sub(subscription.unused_since_ms(state)?));
            let is_recorded = subscription.durability.as_ref()?.is_recorded_as_unused();
            Some(now + if is_recorded { age } else { age / UNUSED_RECORD_DIVISOR }.saturating_sub(unused))
        };
        self.durable().filter_map(left).min()
    }

    /// Returns the subscriptions that have been unused for a while but for less than `age`, and have not recorded that.
    pub(crate) fn newly_unused(&self, age: Duration, state: &TopicState) -> Vec<Name> {
        let now_ms = state.now_ms();
        let is_due = |subscription: &&Subscription| {
            let unused_ms =
                subscription.unused_since_ms(state).map(|since_ms| now_ms.saturating_sub(since_ms));
            unused_ms.is_some_and(|ms| (millis(age / UNUSED_RECORD_DIVISOR)..millis(age)).contains(&ms))
                && subscription.durability.as_ref().is_some_and(|found| !found.is_recorded_as_unused())
        };
        self.durable().filter(is_due).map(|subscription| subscription.name.clone()).collect()
    }

    /// Persists the start of a subscription's idle time, if it is still unused.
    pub(crate) fn record_unused(&mut self, name: &str, state: &TopicState) -> PendingWrite {
        match self.by_name.get(name).and_then(|found| found.unused_since_ms(state)) {
            Some(since_ms) => self.change_record(name, RecordChange::Unused(Some(since_ms))),
            None => PendingWrite::NONE,
        }
    }

    /// Gives consumers a grace period to reconnect after a load, before their subscriptions expire at `age`.
    pub(crate) fn apply_grace_period(&mut self, age: Duration, now_ms: u64) {
        let all = self.by_name.values_mut().filter_map(|subscription| subscription.durability.as_mut());
        for durability in all {
            durability.apply_grace_period(age, now_ms);
        }
    }

    /// Returns the durable subscriptions that have had no consumer for at least `age`.
    pub(crate) fn unused_for(&self, age: Duration, state: &TopicState) -> Vec<Name> {
        let names = self.durable().map(|subscription| &subscription.name);
        names.filter(|name| self.is_unused_for(name, age, state)).cloned().collect()
    }

    pub(crate) fn is_unused_for(&self, name: &str, age: Duration, state: &TopicState) -> bool {
        let since_ms = self.by_name.get(name).and_then(|found| found.unused_since_ms(state));
        since_ms
            .is_some_and(|since_ms| u128::from(state.now_ms().saturating_sub(since_ms)) >= age.as_millis())
    }
}

impl Subscription {
    /// Returns the time until which this subscription's backlog cannot expire, in ms since 1970. After a
    /// creation or seek, old entries get a full TTL.
    fn exempt_until_ms(&self, state: &TopicState) -> u64 {
        state.policies.expiry().map_or(0, |age| self.set_at_ms.saturating_add(millis(age)))
    }

    /// Acknowledges all entries up to `last`, and returns by how many entries the backlog shrank.
    pub(super) fn skip_through(&mut self, last: Position, list: &LedgerList) -> u64 {
        let before = self.backlog(list);
        self.cursor.ack_cumulative(last, None, list);
        self.dispatcher.acked_up_to(last);
        if let Mode::Queue(queue) = &mut self.mode {
            queue.forget_up_to(last);
        }
        if self.read_position <= last {
            self.read_position = after(last);
        }
        self.due = true;
        before.saturating_sub(self.backlog(list))
    }
}
