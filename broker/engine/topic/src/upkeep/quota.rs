//! Enforces the backlog quotas on size and age, by blocking producers or evicting entries.

use std::collections::BTreeSet;
use std::time::Duration;

use magnetar_broker_log::managed_ledger::ManagedLedger;
use magnetar_proto_base::ids::Position;

use super::{TopicParts, Upkeep};
use crate::error::TopicError;
use crate::guards;
use crate::handle::Handle;
use crate::policies::QuotaAction;
use crate::subscription::{Exit, Subscriptions};

/// Percentage of the size quota to which an eviction shrinks the backlog, so that not every further entry
/// triggers another eviction.
const EVICT_TO_PERCENT: u64 = 90;

/// Time that consumers get for the entries that an open transaction has kept from them, before those are evicted.
const TRANSACTION_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The last entry that may be evicted, because a transaction has kept the later ones from consumers.
#[derive(Clone, Copy)]
pub(super) struct EvictionLimit {
    last: Option<Position>,
    until: Duration,
}

/// A backlog quota that is currently exceeded, with the measured value and the limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum QuotaViolation {
    Storage { bytes: u64, limit: u64, hold: bool },
    Age { age: Duration, limit: Duration, hold: bool },
}

impl QuotaViolation {
    fn is_storage(self) -> bool {
        matches!(self, QuotaViolation::Storage { .. })
    }

    /// Returns the error that producers get while this quota is exceeded.
    pub(super) fn error(self) -> TopicError {
        match self {
            QuotaViolation::Storage { bytes, limit, hold } => TopicError::BacklogFull {
                message: format!(
                    "the backlog of {bytes} bytes exceeds its quota of {limit}; let consumers catch up, or \
                     raise the backlog quota"
                ),
                hold,
            },
            QuotaViolation::Age { age, limit, hold } => TopicError::BacklogFull {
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

/// Returns the last entry that an evicting quota of this size removes now.
fn last_evicted(ml: &ManagedLedger, subscriptions: &Subscriptions, quota_bytes: u64) -> Option<Position> {
    subscriptions.slowest_mark().filter(|mark| ml.bytes_after(*mark) > quota_bytes)?;
    ml.position_leaving(quota_bytes / 100 * EVICT_TO_PERCENT)
}

impl Handle {
    /// Returns the last entry that an evicting backlog quota of this size would remove now.
    pub async fn last_evicted(&self, quota_bytes: u64) -> Result<Option<Position>, TopicError> {
        self.run_sync(move |topic| {
            Ok(last_evicted(topic.state.log.stored()?, &topic.subscriptions, quota_bytes))
        })
        .await
    }

    /// Returns the last entry that a retention of this size removes.
    #[magnetar_common::boxed]
    pub async fn last_beyond(&self, bytes: u64) -> Result<Option<Position>, TopicError> {
        let search = self.run_sync(|topic| topic.state.age_search()).await?;
        let (last, _) = search.beyond(search.list.next_after(search.list.earliest()), bytes).await?;
        Ok(last)
    }
}

impl Upkeep {
    /// Enforces the backlog size quota. Also clears an exceeded age quota if the backlog is empty or that
    /// quota was removed.
    pub(super) fn check_storage_quota(&mut self, parts: &mut TopicParts<'_>) {
        let no_age = self.oldest.is_none() || parts.state.policies.age_quota.is_none();
        if no_age && self.breach.is_some_and(|breach| !breach.is_storage()) {
            self.breach = None;
        }
        let Ok(ml) = parts.state.log.stored() else { return };
        let bytes = parts.subscriptions.slowest_mark().map_or(0, |mark| ml.bytes_after(mark));
        match parts.state.policies.storage_quota {
            Some(quota) if bytes > quota.bytes => match quota.action {
                QuotaAction::Evict => {
                    if let Some(last) = last_evicted(ml, parts.subscriptions, quota.bytes) {
                        self.evict(last, parts);
                    }
                }
                action => {
                    let hold = action == QuotaAction::HoldProducers;
                    self.block_producers(QuotaViolation::Storage { bytes, limit: quota.bytes, hold }, parts);
                }
            },
            _ if self.breach.is_some_and(QuotaViolation::is_storage) => self.breach = None,
            _ => {}
        }
    }

    /// Blocks producers if the backlog's oldest entry exceeds the age quota. The eviction action needs no
    /// work here, because expiry has already applied it.
    pub(super) fn check_age_quota(&mut self, published: u64, parts: &mut TopicParts<'_>) {
        let age = Duration::from_millis(parts.state.now_ms().saturating_sub(published));
        match parts.state.policies.age_quota {
            Some(quota) if age > quota.age => match quota.action {
                QuotaAction::Evict => {}
                action => {
                    let hold = action == QuotaAction::HoldProducers;
                    self.block_producers(QuotaViolation::Age { age, limit: quota.age, hold }, parts);
                }
            },
            _ if self.breach.is_some_and(|breach| !breach.is_storage()) => self.breach = None,
            _ => {}
        }
    }

    fn block_producers(&mut self, breach: QuotaViolation, parts: &mut TopicParts<'_>) {
        if self.breach.replace(breach).is_none() {
            tracing::warn!(topic = %parts.state.name, ?breach, "the backlog exceeds its quota; producers are disconnected until it is within the quota \
                 again");
            parts.publishing.interrupt_all(&breach.error());
        }
    }

    /// Evicts the entries up to `wanted`, except for those that consumers have had no chance to receive.
    fn evict(&mut self, wanted: Position, parts: &mut TopicParts<'_>) {
        if !parts.state.has_current_policies(guards::EVICTION_NEEDS_CURRENT_POLICIES) {
            self.quota_due = true;
            return;
        }
        let now = parts.state.now();
        let readable = parts.state.readable_up_to();
        self.eviction_limit.take_if(|limit| limit.until <= now);
        if readable < Some(wanted) && self.eviction_limit.is_none_or(|limit| limit.last == readable) {
            self.eviction_limit =
                Some(EvictionLimit { last: readable, until: now + TRANSACTION_GRACE_PERIOD });
        }
        self.quota_due |= self.eviction_limit.is_some();
        let allowed = self.eviction_limit.map_or(readable, |limit| limit.last);
        let Some(last) = allowed.min(Some(wanted)) else { return };
        let evicted = parts.subscriptions.expire_up_to(last, Exit::Dropped, &BTreeSet::new(), parts.state);
        if evicted > 0 {
            tracing::warn!(topic = %parts.state.name, up_to = %last, "the backlog exceeds its quota; evicting its oldest entries");
            parts.state.count_unread("backlog_quota", evicted);
            parts.state.due.release = true;
        }
    }
}
