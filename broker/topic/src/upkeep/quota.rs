//! Enforces the backlog quotas on size and age, by blocking producers or evicting entries.

use std::collections::BTreeSet;
use std::time::Duration;

use magnetar_proto::ids::Position;

use super::{Rooms, Upkeep};
use crate::error::TopicError;
use crate::policies::QuotaAction;

/// Percentage of the size quota to which an eviction shrinks the backlog, so that not every further entry
/// triggers another eviction.
const EVICT_TO_PERCENT: u64 = 90;

/// A backlog quota that is currently exceeded, with the measured value and the limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Breach {
    Storage { bytes: u64, limit: u64, hold: bool },
    Age { age: Duration, limit: Duration, hold: bool },
}

impl Breach {
    fn is_storage(self) -> bool {
        matches!(self, Breach::Storage { .. })
    }

    /// Returns the error that producers get while this quota is exceeded.
    pub(super) fn error(self) -> TopicError {
        match self {
            Breach::Storage { bytes, limit, hold } => TopicError::BacklogFull {
                message: format!(
                    "the backlog of {bytes} bytes exceeds its quota of {limit}; let consumers catch up, or \
                     raise the backlog quota"
                ),
                hold,
            },
            Breach::Age { age, limit, hold } => TopicError::BacklogFull {
                message: format!(
                    "the oldest message of the backlog is {} s old, and the quota is {} s; let consumers \
                     catch up, or raise the backlog quota",
                    age.as_secs(),
                    limit.as_secs()
                ),
                hold,
            },
        }
    }
}

impl Upkeep {
    /// Enforces the backlog size quota. Also clears an exceeded age quota if the backlog is empty or that
    /// quota was removed.
    pub(super) fn check_storage_quota(&mut self, rooms: &mut Rooms<'_>) {
        let no_age = self.oldest.is_none() || rooms.base.policies.age_quota.is_none();
        if no_age && self.breach.is_some_and(|breach| !breach.is_storage()) {
            self.breach = None;
        }
        let Ok(ml) = rooms.base.log.stored() else { return };
        let bytes = rooms.subscriptions.slowest_mark().map_or(0, |mark| ml.bytes_after(mark));
        match rooms.base.policies.storage_quota {
            Some(quota) if bytes > quota.bytes => match quota.action {
                QuotaAction::Evict => {
                    let keep = quota.bytes / 100 * EVICT_TO_PERCENT;
                    if let Some(last) = ml.position_leaving(keep) {
                        evict(last, rooms);
                    }
                }
                action => {
                    let hold = action == QuotaAction::HoldProducers;
                    self.send_producers_away(Breach::Storage { bytes, limit: quota.bytes, hold }, rooms);
                }
            },
            _ if self.breach.is_some_and(Breach::is_storage) => self.breach = None,
            _ => {}
        }
    }

    /// Blocks producers if the backlog's oldest entry exceeds the age quota. The eviction action needs no
    /// work here, because expiry has already applied it.
    pub(super) fn check_age_quota(&mut self, published: u64, rooms: &mut Rooms<'_>) {
        let age = Duration::from_millis(rooms.base.now_ms().saturating_sub(published));
        match rooms.base.policies.age_quota {
            Some(quota) if age > quota.age => match quota.action {
                QuotaAction::Evict => {}
                action => {
                    let hold = action == QuotaAction::HoldProducers;
                    self.send_producers_away(Breach::Age { age, limit: quota.age, hold }, rooms);
                }
            },
            _ if self.breach.is_some_and(|breach| !breach.is_storage()) => self.breach = None,
            _ => {}
        }
    }

    fn send_producers_away(&mut self, breach: Breach, rooms: &mut Rooms<'_>) {
        if self.breach.replace(breach).is_none() {
            tracing::warn!(topic = %rooms.base.name, ?breach, "the backlog exceeds its quota; producers are disconnected until it is within the quota \
                 again");
            rooms.publishing.interrupt_all(&breach.error());
        }
    }
}

fn evict(last: Position, rooms: &mut Rooms<'_>) {
    tracing::warn!(topic = %rooms.base.name, up_to = %last, "the backlog exceeds its quota; evicting its oldest entries");
    rooms.subscriptions.expire_up_to(last, &BTreeSet::new(), rooms.base);
    rooms.base.due.release = true;
}
