//! Decides which ledger of a topic is uploaded next, and which one the bookies may delete. No IO.

use std::time::Duration;

use magnetar_proto_base::ids::LedgerId;

use super::object::{is_complete, is_released};
use crate::managed_ledger::{LedgerList, LedgerState};

/// Time after its closing for which the upload of a resumable ledger waits for further entries. An uploaded ledger cannot
/// be resumed, so a topic that is written once a week would otherwise get a ledger each time.
const RESUMABLE_DELAY: Duration = Duration::from_secs(8 * 24 * 60 * 60);

/// The rules for moving a topic's closed ledgers to an object store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OffloadPolicy {
    /// The name or the bucket of the store. `None` selects the first store that accepts offloading.
    pub store: Option<String>,
    /// A ledger is uploaded when it and all newer closed ledgers together exceed this size.
    pub threshold_bytes: Option<u64>,
    /// A ledger is uploaded this long after it was closed.
    pub threshold_age: Option<Duration>,
    /// The bookies delete a ledger this long after its upload.
    pub deletion_lag: Option<Duration>,
    /// The bookies delete an uploaded ledger this long after it was closed (Kafka's `local.retention.ms`).
    pub local_age: Option<Duration>,
    /// The bookies delete an uploaded ledger once newer ledgers have this size (Kafka's `local.retention.bytes`).
    pub local_bytes: Option<u64>,
}

impl OffloadPolicy {
    /// The policy of a topic that is offloaded only on request. The deletion lag is Pulsar's default.
    pub const MANUAL: OffloadPolicy = OffloadPolicy {
        store: None,
        threshold_bytes: None,
        threshold_age: None,
        deletion_lag: Some(Duration::from_secs(4 * 60 * 60)),
        local_age: None,
        local_bytes: None,
    };
}

impl Default for OffloadPolicy {
    fn default() -> Self {
        Self::MANUAL
    }
}

/// The next ledger to upload and the next one to release, each with its due time in ms since the Unix epoch.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) upload: Option<(u64, LedgerId)>,
    pub(crate) release: Option<(u64, LedgerId)>,
}

impl Plan {
    pub(crate) fn due_ms(&self) -> Option<u64> {
        self.upload.into_iter().chain(self.release).map(|(at_ms, _)| at_ms).min()
    }
}

/// Plans the next steps. An operator has asked for the upload of the ledgers before `requested`.
pub(crate) fn plan(list: &LedgerList, policy: &OffloadPolicy, requested: Option<LedgerId>) -> Plan {
    let after = |since_ms: u64, age: Option<Duration>| {
        age.map(|age| since_ms.saturating_add(u64::try_from(age.as_millis()).unwrap_or(u64::MAX)))
    };
    let mut plan = Plan::default();
    let mut newer_bytes = 0;
    let mut resumable_until_ms = list.resumable().map(|resumable| resumable.until_ms);
    for (id, info) in list.iter().rev() {
        let resumable_until_ms = resumable_until_ms.take();
        let LedgerState::Closed { entries: 1.., size, closed_at_ms } = info.state else { continue };
        let (step, due_ms) = if !is_complete(info) {
            let is_large = policy.threshold_bytes.is_some_and(|bytes| newer_bytes + size > bytes);
            let by_policy = if is_large { Some(0) } else { after(closed_at_ms, policy.threshold_age) };
            let finished_ms = resumable_until_ms.min(after(closed_at_ms, Some(RESUMABLE_DELAY))).unwrap_or(0);
            let is_requested = requested.is_some_and(|before| id < before);
            (
                &mut plan.upload,
                if is_requested { Some(0) } else { by_policy.map(|at_ms| at_ms.max(finished_ms)) },
            )
        } else if is_released(info) {
            (&mut plan.release, None)
        } else {
            let uploaded_ms = info.offload.as_ref().map_or(0, |context| context.timestamp().cast_unsigned());
            let by_size = policy.local_bytes.filter(|bytes| newer_bytes >= *bytes).map(|_| 0);
            let times =
                [after(uploaded_ms, policy.deletion_lag), after(closed_at_ms, policy.local_age), by_size];
            (&mut plan.release, times.into_iter().flatten().min())
        };
        *step = due_ms.map(|at_ms| (at_ms, id)).into_iter().chain(*step).min();
        newer_bytes += size;
    }
    plan
}

#[cfg(test)]
mod tests {
    use magnetar_proto_pulsar::managed_ledger::OffloadContext;

    use super::*;
    use crate::managed_ledger::LedgerInfo;

    /// Returns ledgers 1 to 4 of 100 bytes each, which were closed at 1 s to 4 s. The first two were uploaded at 10 s.
    fn list() -> LedgerList {
        let uploaded = OffloadContext { complete: Some(true), timestamp: Some(10_000), ..Default::default() };
        let ledger = |id: u64| {
            let info =
                LedgerInfo::new(LedgerState::Closed { entries: 1, size: 100, closed_at_ms: id * 1_000 });
            (LedgerId(id), LedgerInfo { offload: (id <= 2).then(|| uploaded.clone()), ..info })
        };
        LedgerList::new((1..=4).map(ledger).chain([(LedgerId(5), LedgerInfo::open())]).collect())
    }

    #[test]
    fn the_oldest_closed_ledger_is_uploaded_by_size_by_age_or_on_request() {
        let upload = |threshold_bytes, seconds: Option<u64>, requested: Option<u64>| {
            let threshold_age = seconds.map(Duration::from_secs);
            let policy = OffloadPolicy { threshold_bytes, threshold_age, ..OffloadPolicy::MANUAL };
            plan(&list(), &policy, requested.map(LedgerId)).upload
        };
        assert_eq!(upload(None, None, None), None);
        assert_eq!(upload(Some(200), None, Some(3)), None);
        assert_eq!(upload(Some(199), None, None), Some((0, LedgerId(3))));
        assert_eq!(upload(None, None, Some(9)), Some((0, LedgerId(3))));
        assert_eq!(upload(Some(200), Some(60), None), Some((63_000, LedgerId(3))));
    }

    #[test]
    fn only_an_uploaded_ledger_is_released_and_the_earliest_rule_decides() {
        let release = |lag: Option<u64>, age: Option<u64>, local_bytes| {
            let deletion_lag = lag.map(Duration::from_secs);
            let local_age = age.map(Duration::from_secs);
            let policy = OffloadPolicy { deletion_lag, local_age, local_bytes, ..OffloadPolicy::MANUAL };
            plan(&list(), &policy, None).release
        };
        assert_eq!(release(None, None, Some(301)), None);
        assert_eq!(release(None, None, Some(300)), Some((0, LedgerId(1))));
        assert_eq!(release(Some(5), Some(60), None), Some((15_000, LedgerId(1))));
        assert_eq!(release(Some(5), Some(2), None), Some((3_000, LedgerId(1))));
    }
}
