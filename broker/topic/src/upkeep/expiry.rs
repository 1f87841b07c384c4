//! Checks the age of the backlog, and expires entries that exceed the message TTL or the age quota.
//!
//! The oldest entries are on bookies, so each check runs in the background and reports to the topic's task.
//! Its result determines the time of the next check.

use std::time::Duration;

use magnetar_broker_log::trouble::Trouble;
use magnetar_proto::ids::Position;

use super::age::millis;
use super::by_age::ByAge;
use super::{Rooms, Upkeep};
use crate::base::Base;
use crate::error::TopicError;

/// Minimum interval between backlog age checks, which is the precision of expiry. Delivery is exact, because
/// dispatch checks each entry.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Delay before a failed backlog age check is retried.
const RETRY_AFTER: Duration = Duration::from_secs(10);

static UNSEEN: Trouble = Trouble::new("check the age of a backlog");

/// The result of a backlog age check.
pub(crate) struct Looked {
    /// The expiry age that the check used.
    expiry: Option<Duration>,
    found: Result<Found, TopicError>,
}

struct Found {
    /// Position of the last expired entry.
    expired: Option<Position>,
    /// Position and storage time of the first unexpired entry, or `None` if there is none.
    oldest: Option<(Position, u64)>,
}

impl Base {
    /// Returns a snapshot for finding entries by storage time outside the topic's task.
    pub(crate) fn by_age(&self) -> Result<ByAge, TopicError> {
        let ml = self.log.stored()?;
        let (list, ages) = (ml.ledgers().clone(), self.ages.clone());
        Ok(ByAge { list, reader: ml.reader(), ages, now_ms: self.now_ms() })
    }
}

impl Upkeep {
    /// Schedules a backlog age check for when newly added entries reach the shortest age limit, unless one is
    /// already scheduled.
    pub(super) fn plan_look(&mut self, base: &Base) {
        if self.look_at.is_none()
            && let Some(age) = base.policies.shortest_age()
        {
            self.look_at = Some(base.now() + age.max(LOOK_EVERY));
        }
    }

    pub(super) fn look_soon(&mut self, base: &Base) {
        if base.policies.shortest_age().is_some() {
            self.look_at = Some(base.now());
        }
    }

    /// Starts a background check of the backlog's age, unless the result of the last check is still valid.
    pub(super) fn look(&mut self, rooms: &mut Rooms<'_>) {
        if self.looking {
            return;
        }
        self.look_at = None;
        let base = &*rooms.base;
        let first =
            rooms.subscriptions.first_unacked(base).filter(|_| base.policies.shortest_age().is_some());
        let (Some(from), Ok(by_age)) = (first, base.by_age()) else {
            self.oldest = None;
            self.quota_due = true;
            self.look_at = rooms.subscriptions.next_spared(base);
            return;
        };
        let (now_ms, expiry) = (base.now_ms(), base.policies.expiry());
        let expired = |published: u64| expiry.is_some_and(|age| published + millis(age) < now_ms);
        if let Some((at, published)) = self.oldest
            && at == from
            && !expired(published)
        {
            // Check the age quota anyway, because it may have changed or the entry may have reached it.
            self.check_age_quota(published, rooms);
            return self.plan_after(published, rooms);
        }
        self.looking = true;
        let before = expiry.map(|age| now_ms.saturating_sub(millis(age)));
        let events = base.events.clone();
        tokio::spawn(async move {
            let found = find(&by_age, from, before).await;
            // The result is dropped if the topic has closed meanwhile.
            events.tell(Looked { expiry, found });
        });
    }

    pub(crate) fn on_looked(&mut self, Looked { expiry, found }: Looked, rooms: &mut Rooms<'_>) {
        self.looking = false;
        let found = match found {
            Ok(found) => {
                UNSEEN.worked();
                found
            }
            Err(error) => {
                let now = rooms.base.now();
                UNSEEN.failed(now, &rooms.base.name, &error);
                self.look_at = Some(now + RETRY_AFTER);
                return;
            }
        };
        if expiry != rooms.base.policies.expiry() {
            // The expiry policy changed during the check, so the result may include entries that must not
            // expire.
            return self.look_soon(rooms.base);
        }
        if let Some(last) = found.expired {
            let spared = rooms.subscriptions.spared(rooms.base);
            rooms.subscriptions.expire_up_to(last, &spared, rooms.base);
            rooms.base.due.release = true;
        }
        self.oldest = found.oldest;
        match found.oldest {
            Some((_, published)) => {
                self.check_age_quota(published, rooms);
                self.plan_after(published, rooms);
            }
            None => self.quota_due = true,
        }
    }

    /// Schedules the next check for when the entry published at `published` reaches the TTL or the age quota.
    fn plan_after(&mut self, published: u64, rooms: &Rooms<'_>) {
        let (now, now_ms, policies) = (rooms.base.now(), rooms.base.now_ms(), &rooms.base.policies);
        let ages = [policies.message_ttl, policies.age_quota.map(|quota| quota.age)];
        // An age quota that is already exceeded is checked again at every interval, until the backlog is
        // within it.
        let waits =
            ages.into_iter().flatten().map(|age| (published + millis(age) + 1).saturating_sub(now_ms));
        let wait = waits.min().map(|ms| Duration::from_millis(ms).max(LOOK_EVERY));
        let spared = rooms.subscriptions.next_spared(rooms.base);
        self.look_at = wait.map(|wait| now + wait).into_iter().chain(spared).min();
    }
}

/// Finds the first entry at or after `from` that was stored at or after the cutoff `before`, and the last
/// expired entry.
async fn find(by_age: &ByAge, from: Position, before: Option<u64>) -> Result<Found, TopicError> {
    let Some(before) = before else {
        return Ok(Found { expired: None, oldest: by_age.at(from).await? });
    };
    match by_age.first_since(from, before).await? {
        Some((young, since)) => {
            let expired = by_age.list.previous(young).filter(|last| from <= *last);
            Ok(Found { expired, oldest: Some((young, since)) })
        }
        None => Ok(Found { expired: by_age.list.last_confirmed(), oldest: None }),
    }
}
