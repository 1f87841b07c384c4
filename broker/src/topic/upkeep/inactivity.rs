//! What is unused for long goes: subscriptions by themselves; the topic when the broker, which is told that it may, deletes it
//! with what it keeps beside it.

use std::time::Duration;

use super::{READERS_BACK, Rooms, Upkeep};
use crate::managed_ledger::Retention;
use crate::policies::Keeps;
use crate::topic::base::Base;
use crate::topic::error::TopicError;
use crate::topic::subscription::Subscriptions;

/// A topic that might not be deleted is looked at again after this time, or after what its policy says if that is longer.
const LOOK_AGAIN: Duration = Duration::from_secs(60);

/// A subscription that could not be deleted is tried again after this time.
const TRY_AGAIN: Duration = Duration::from_secs(60);

/// Since when the topic is unused, and what was done about it.
#[derive(Debug, Default)]
pub(super) struct Inactivity {
    /// `None` while a client is connected.
    unused_since: Option<Duration>,
    /// A client has come since the topic was loaded.
    was_used: bool,
    /// The broker was told last.
    told_at: Option<Duration>,
    /// No subscription is looked at before.
    expire_not_before: Duration,
}

impl Inactivity {
    /// Of a topic that is loaded now. Its consumers may be on their way back.
    pub(super) fn new(now: Duration, is_visit: bool) -> Self {
        let pause = if is_visit { Duration::ZERO } else { READERS_BACK };
        Inactivity { unused_since: Some(now), expire_not_before: now + pause, ..Inactivity::default() }
    }

    /// A producer or consumer has come, and may leave at once.
    pub(super) fn note_use(&mut self) {
        (self.unused_since, self.was_used) = (None, true);
    }
}

impl Upkeep {
    /// When something may have been unused for long enough.
    pub(super) fn inactivity_deadline(
        &self,
        now: Duration,
        base: &Base,
        subscriptions: &Subscriptions,
    ) -> Option<Duration> {
        let look = base.policies.inactive.as_ref().and_then(|rule| {
            let since = self.inactivity.unused_since?;
            let again = self.inactivity.told_at.map(|at| at + LOOK_AGAIN.max(rule.after));
            Some(again.unwrap_or_default().max(since + rule.after))
        });
        look.into_iter().chain(self.next_expiry(now, base, subscriptions)).min()
    }

    /// Called after each batch of events; cheap when nothing is due.
    pub(super) async fn keep_active(&mut self, rooms: &mut Rooms<'_>) {
        let now = rooms.base.now();
        match rooms.is_used() {
            true => self.inactivity.note_use(),
            false => _ = self.inactivity.unused_since.get_or_insert(now),
        }
        if self.inactivity_deadline(now, rooms.base, rooms.subscriptions).is_none_or(|at| at > now) {
            return;
        }
        if self.next_expiry(now, rooms.base, rooms.subscriptions).is_some_and(|at| at <= now) {
            Box::pin(self.expire_subscriptions(rooms)).await;
        }
        let Some(rule) = &rooms.base.policies.inactive else { return };
        if self.inactivity.unused_since.is_some_and(|since| since + rule.after <= now) {
            self.inactivity.told_at = Some(now);
            if self.may_go(Duration::ZERO, rooms).is_ok() {
                // There is no receiver where topics are not deleted.
                let _ = rooms.base.env.unused.send(rooms.base.name.clone());
            }
        }
    }

    /// Whether the policies let the topic be deleted. `before`: how long it had been unused when it was loaded.
    pub(crate) fn may_go(&self, before: Duration, rooms: &Rooms<'_>) -> Result<(), TopicError> {
        let kept = |why: &str| Err(TopicError::InUse(format!("the topic stays: {why}")));
        let (base, subscriptions) = (&*rooms.base, &*rooms.subscriptions);
        let Some(rule) = &base.policies.inactive else { return kept("its policies do not have it deleted") };
        let Some(since) = self.inactivity.unused_since.filter(|_| !rooms.is_used()) else {
            return kept("it has producers or consumers connected");
        };
        let before = if self.inactivity.was_used { Duration::ZERO } else { before };
        let unused = base.now().saturating_sub(since) + before;
        let is_retained = match base.policies.retention {
            Retention { time: None, .. } => true,
            Retention { time: Some(time), .. } => unused < time,
        };
        if unused < rule.after || is_retained {
            return kept("it was used not long ago");
        }
        let list = base.log.ledgers();
        let is_marked = || base.terminated || base.log.stored().is_ok_and(|ml| !ml.properties().is_empty());
        let holds_nothing = || {
            // Offsets that consumers have stored must keep their meaning.
            let has_entries = list.count_after(list.earliest()) > 0 || list.next_index() > Some(0);
            !is_marked() && rooms.publishing.deduplication().is_none() && !has_entries
        };
        let is_alone = subscriptions.is_empty() && rooms.compaction.is_none();
        let is_free = match rule.keeps {
            Keeps::Backlogs => !subscriptions.have_backlog(list),
            Keeps::Subscriptions => is_alone,
            Keeps::Anything => is_alone && holds_nothing(),
        };
        if is_free { Ok(()) } else { kept("it has subscriptions or messages") }
    }

    /// When the next subscription will not have had a consumer for as long as the policies let it stay; `now` if that has been.
    pub(super) fn next_expiry(
        &self,
        now: Duration,
        base: &Base,
        subscriptions: &Subscriptions,
    ) -> Option<Duration> {
        let first = subscriptions.next_unused_for(base.policies.subscription_expiry?, now, base)?;
        Some(first.max(self.inactivity.expire_not_before))
    }

    async fn expire_subscriptions(&mut self, rooms: &mut Rooms<'_>) {
        let Some(age) = rooms.base.policies.subscription_expiry else { return };
        for name in rooms.subscriptions.unused_for(age, rooms.base) {
            match rooms.subscriptions.delete(&name, rooms.base).await {
                Ok(()) => {
                    tracing::info!(topic = %rooms.base.name, subscription = %name, "no consumer for {age:?}: this subscription has expired");
                }
                Err(error) => {
                    tracing::warn!(topic = %rooms.base.name, subscription = %name, %error, "delete a subscription that has expired");
                    self.inactivity.expire_not_before = rooms.base.now() + TRY_AGAIN;
                }
            }
        }
    }
}
