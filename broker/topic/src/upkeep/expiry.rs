//! How old the backlog is, and what of it has expired.
//!
//! The oldest entries are at the bookies: a look at them runs beside the topic's task and reports to it. How long until the
//! next look follows from what was found.

use std::time::Duration;

use magnetar_broker_log::trouble::Trouble;
use magnetar_proto::ids::Position;

use super::age::millis;
use super::by_age::ByAge;
use super::{Rooms, Upkeep};
use crate::base::Base;
use crate::error::TopicError;

/// Looks are at least this far apart: expiry is that precise. (Delivery is exact: dispatch checks each entry.)
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Pause after a look that failed.
const RETRY_AFTER: Duration = Duration::from_secs(10);

static UNSEEN: Trouble = Trouble::new("look at the age of a backlog");

/// What a look found.
pub(crate) struct Looked {
    /// The age from which on an entry counted as expired.
    expiry: Option<Duration>,
    found: Result<Found, TopicError>,
}

struct Found {
    /// The last entry before the first one that has not expired.
    expired: Option<Position>,
    /// The first one that has not, and since when it has been there. `None`: there is none.
    oldest: Option<(Position, u64)>,
}

impl Base {
    /// Finds entries by how long they have been stored, beside the topic's task.
    pub(crate) fn by_age(&self) -> Result<ByAge, TopicError> {
        let ml = self.log.stored()?;
        let (list, ages) = (ml.ledgers().clone(), self.ages.clone());
        Ok(ByAge { list, reader: ml.reader(), ages, now_ms: self.now_ms() })
    }
}

impl Upkeep {
    /// Entries came: if no look is planned, the first of them decides when the next one is.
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

    /// Begins a look at the age of the backlog, unless what is known suffices.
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
            // The quota may be another one, or its time have come.
            self.check_age_quota(published, rooms);
            return self.plan_after(published, rooms);
        }
        self.looking = true;
        let before = expiry.map(|age| now_ms.saturating_sub(millis(age)));
        let events = base.events.clone();
        tokio::spawn(async move {
            let found = find(&by_age, from, before).await;
            // The topic may be gone by now.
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
            // What was to expire may not be meant to any more.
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

    /// The next look is when the entry published then has an age that matters.
    fn plan_after(&mut self, published: u64, rooms: &Rooms<'_>) {
        let (now, now_ms, policies) = (rooms.base.now(), rooms.base.now_ms(), &rooms.base.policies);
        let ages = [policies.message_ttl, policies.age_quota.map(|quota| quota.age)];
        // An age quota that is exceeded already is looked at again each time, until it is met.
        let waits =
            ages.into_iter().flatten().map(|age| (published + millis(age) + 1).saturating_sub(now_ms));
        let wait = waits.min().map(|ms| Duration::from_millis(ms).max(LOOK_EVERY));
        let spared = rooms.subscriptions.next_spared(rooms.base);
        self.look_at = wait.map(|wait| now + wait).into_iter().chain(spared).min();
    }
}

/// Finds the first entry at or after `from` that was there at or after `before`.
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
