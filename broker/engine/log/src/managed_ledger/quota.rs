//! Counts the bytes of a managed ledger for storage quotas, and keeps its ledgers small enough for them.

use std::time::Duration;

use futures::future::BoxFuture;
use magnetar_proto_base::ids::LedgerId;

use super::config::Retention;
use super::ledger_list::{LedgerInfo, LedgerList};
use super::shell::ManagedLedger;
use super::tail::Tail;
use super::trim::{LastLedger, trimmable};

/// The property of a ledger that has its write quorum. Only a ledger that was written under a quota has it.
const COPIES_PROPERTY: &str = "copies";
/// Space is freed a ledger at a time, so one ledger takes at most the quota divided by this number.
const LEDGERS_PER_QUOTA: u64 = 16;
/// A small retention makes no ledger smaller than the quota divided by this number.
const LEDGERS_PER_QUOTA_MAX: u64 = 1_024;
const LEDGER_BYTES_MIN: u64 = 256 << 10;
/// Maximum time for which appends wait for the next ledger. They must go on while the metadata store is unavailable.
const ROLLOVER_TIMEOUT: Duration = Duration::from_secs(1);

/// The limit that a quota sets for the size of ledgers.
pub(super) struct LedgerLimit {
    bytes: u64,
    /// The latest ledger that has reached the limit, and the timeout of the appends that wait for its successor.
    full: Option<LedgerId>,
    pub(super) timeout: Option<BoxFuture<'static, ()>>,
}

impl ManagedLedger {
    /// Returns whether the current ledger has reached the limit of a quota. Appends then wait for the next one.
    pub(super) fn check_ledger_limit(&mut self) -> bool {
        let (Some(limit), Tail::Writing { writer, .. }) = (&mut self.ledger_limit, &self.tail) else {
            return false;
        };
        let is_full = writer.length() >= limit.bytes;
        if is_full && limit.full.replace(writer.id()) != Some(writer.id()) {
            limit.timeout = Some(self.env.clock.sleep(ROLLOVER_TIMEOUT));
        }
        is_full
    }

    /// Returns whether an append must wait for a rollover, because a burst would make a ledger too large for the quota.
    pub(super) fn waits_for_rollover(&self) -> bool {
        let Some(limit) = &self.ledger_limit else { return false };
        match &self.tail {
            Tail::Writing { writer, .. } => limit.timeout.is_some() && limit.full == Some(writer.id()),
            _ => self.tail.queued().1 as u64 >= limit.bytes,
        }
    }
}

fn recorded_copies(info: &LedgerInfo) -> Option<u64> {
    let (_, copies) = info.properties.iter().find(|(key, _)| key == COPIES_PROPERTY)?;
    copies.parse().ok()
}

/// Returns the bytes of all copies of the closed ledgers. A ledger without a recorded number of copies counts `copies` times.
pub fn closed_bytes_on_bookies(list: &LedgerList, copies: u64) -> u64 {
    bytes_after_first(list, 0, copies)
}

/// Returns the bytes of the ledgers that are complete in an object store. Objects that belong to a backup are left out.
pub fn offloaded_bytes(list: &LedgerList) -> u64 {
    let mut bytes = 0;
    for (_, info) in list.iter() {
        if info.is_offloaded() && !info.offload.as_ref().is_some_and(crate::offload::is_borrowed) {
            bytes += info.closed_size();
        }
    }
    bytes
}

/// Returns the part of [`closed_bytes_on_bookies`] that the retention would keep now even if every entry were consumed.
pub fn retained_bytes_on_bookies(list: &LedgerList, copies: u64, retention: Retention, now_ms: u64) -> u64 {
    let released = trimmable(list, None, retention, LastLedger::MayDelete, now_ms).len();
    bytes_after_first(list, released, copies)
}

fn bytes_after_first(list: &LedgerList, skipped: usize, copies: u64) -> u64 {
    let kept = list
        .iter()
        .skip(skipped)
        .filter(|(_, info)| !info.is_released() || crate::offload::BookieCopy::of(info).is_some());
    kept.map(|(_, info)| info.closed_size() * recorded_copies(info).unwrap_or(copies)).sum()
}

/// The operations of a log that storage quotas need.
pub trait LogQuota {
    /// Returns the bytes of all copies on the bookies, including those of unconfirmed entries.
    fn bytes_on_bookies(&self) -> u64;

    /// Applies the lowest quota over the log after an append to `ledger`, and returns that ledger's number of copies.
    fn apply_quota(&mut self, ledger: LedgerId, quota_bytes: Option<u64>) -> u64;
}

impl LogQuota for ManagedLedger {
    fn bytes_on_bookies(&self) -> u64 {
        let copies = u64::from(self.config.quorums.write);
        let open = self.ledgers().iter().rev().find_map(|(_, info)| recorded_copies(info));
        closed_bytes_on_bookies(self.ledgers(), copies) + self.open_bytes() * open.unwrap_or(copies)
    }

    fn apply_quota(&mut self, ledger: LedgerId, quota_bytes: Option<u64>) -> u64 {
        let configured = u64::from(self.config.quorums.write);
        let Some(quota_bytes) = quota_bytes else {
            self.ledger_limit.take_if(|limit| limit.timeout.is_none());
            return configured;
        };
        let recorded = self.ledgers().get(ledger).and_then(recorded_copies);
        if recorded.is_none() {
            // The next write of the record stores the property, which is at the latest when the ledger closes.
            self.info.record_mut().list.add_property(ledger, COPIES_PROPERTY, configured.to_string());
        }
        let copies = recorded.unwrap_or(configured).max(1);
        // A ledger stays while any of its entries is retained, so it must not be much larger than the retained size.
        let retained = self.config.retention.size_bytes.filter(|bytes| *bytes > 0).unwrap_or(u64::MAX);
        let quota_of_copy = quota_bytes / copies;
        let bytes = retained
            .clamp(quota_of_copy / LEDGERS_PER_QUOTA_MAX, quota_of_copy / LEDGERS_PER_QUOTA)
            .max(LEDGER_BYTES_MIN);
        let new_limit = || Box::new(LedgerLimit { bytes, full: None, timeout: None });
        self.ledger_limit.get_or_insert_with(new_limit).bytes = bytes;
        copies
    }
}
