//! Drops over-replicated ledgers. These are ledgers whose entries are stored here although their metadata
//! lists only other bookies, because this bookie was replaced in their ensembles.
//!
//! Only closed ledgers are considered, because the ensemble of an open ledger may be about to change. A
//! ledger that is being re-replicated to this bookie looks the same, because its entries are copied before
//! its metadata is updated. Entries are therefore dropped only if two checks, [`QUIET_PERIOD`] apart, find the same
//! metadata version and the same local entries, and no replication worker holds the ledger's lock. A fence is
//! kept, so that a paused writer is still rejected.
//!
//! Each check also asks the listed bookies, and the entries are kept unless those have the ledger.
//!
//! Each sweep checks a fraction of the ledgers, so that every ledger is checked about once a day.

use std::collections::HashMap;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use magnetar_common::metadata::Version;
use magnetar_common::runtime::spawn_blocking;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use magnetar_proto_bookkeeper::paths::ledger_path;
use magnetar_proto_bookkeeper::underreplication::lock_path;

use super::removal::StoredEntries;
use super::{Candidates, Collector, GcError, READS_MAX};
use crate::restore_check::Raise;

/// Time for which an over-replicated ledger must stay unchanged before it is dropped. A replication worker
/// never pauses this long between adds, and updates the metadata right after its last add.
pub(super) const QUIET_PERIOD: Duration = Duration::from_secs(3600);

/// Number of sweeps over which all ledgers are checked once, which is one day with the default interval. With
/// a million ledgers, this costs about 10,000 metadata reads every 15 minutes.
const SWEEPS: usize = 96;

/// Minimum number of ledgers that each sweep checks.
const LEDGERS_MIN: usize = 1000;

/// The ledgers that appeared over-replicated at their first check. The size is bounded by the number of
/// ledgers on this bookie.
#[derive(Debug, Default)]
pub(super) struct Overreplicated {
    /// The last ledger that was checked.
    after: Option<LedgerId>,
    seen: HashMap<LedgerId, FirstCheck>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct FirstCheck {
    at: Duration,
    version: Version,
    holding: StoredEntries,
}

impl Overreplicated {
    /// Returns the ledgers to check in this sweep: the next slice of `all`, which must be sorted, and the
    /// ledgers whose second check is due.
    fn turn(&mut self, all: &[LedgerId], now: Duration) -> Vec<LedgerId> {
        let from = self.after.map_or(0, |after| all.partition_point(|ledger| *ledger <= after));
        let some = &all[from..];
        let some = &some[..some.len().min(LEDGERS_MIN.max(all.len().div_ceil(SWEEPS)))];
        // After the last ledger, the next sweep starts again from the first.
        self.after = some.last().copied().filter(|last| Some(last) != all.last());
        let due =
            self.seen.iter().filter(|(_, seen)| now >= seen.at + QUIET_PERIOD).map(|(ledger, _)| *ledger);
        let mut turn: Vec<_> = due.chain(some.iter().copied()).collect();
        turn.sort_unstable();
        turn.dedup();
        turn
    }

    /// Records the result of checking a ledger. Returns true if the ledger is confirmed to be
    /// over-replicated.
    fn record_check(
        &mut self,
        ledger: LedgerId,
        now: Duration,
        found: Option<(Version, StoredEntries)>,
    ) -> bool {
        let Some((version, holding)) = found else {
            self.seen.remove(&ledger);
            return false;
        };
        match self.seen.get(&ledger) {
            Some(seen) if (seen.version, seen.holding) == (version, holding) => now >= seen.at + QUIET_PERIOD,
            _ => {
                self.seen.insert(ledger, FirstCheck { at: now, version, holding });
                false
            }
        }
    }
}

impl<T: Send + 'static> Collector<T> {
    /// Checks this sweep's share of the ledgers, and drops the entries of those confirmed to be
    /// over-replicated. A ledger without metadata becomes a candidate for deletion.
    pub(super) async fn drop_overreplicated(
        &self,
        overreplicated: &mut Overreplicated,
        candidates: &mut Candidates,
    ) -> Result<(), GcError> {
        let mut all = self.engine.ledgers();
        all.sort_unstable();
        let mut checked = Vec::new();
        let now = self.clock.now();
        let mut reads = stream::iter(overreplicated.turn(&all, now))
            .map(|ledger| async move {
                Ok::<_, GcError>((ledger, self.metadata.get(&ledger_path(ledger)).await?))
            })
            .buffer_unordered(READS_MAX);
        while let Some((ledger, record)) = reads.try_next().await? {
            if record.is_none() {
                candidates.note_absent(ledger, self.clock.now());
            }
            let version =
                record.filter(|record| self.is_overreplicated(&record.bytes)).map(|record| record.version);
            checked.push((ledger, version.zip(self.engine.holding(ledger))));
        }
        let mut proven = Vec::new();
        for (ledger, found) in checked {
            let is_surplus = found.is_some() && self.is_surplus(ledger).await;
            let found = found.filter(|(_, holding)| is_surplus && holding.is_at_rest());
            if overreplicated.record_check(ledger, now, found) {
                proven.extend(found.map(|(_, holding)| (ledger, holding)));
            }
        }
        let mut left = Vec::new();
        for (ledger, holding) in proven {
            if self.metadata.get(&lock_path(ledger)).await?.is_none() {
                left.push((ledger, holding));
            }
            overreplicated.seen.remove(&ledger);
        }
        if left.is_empty() {
            return Ok(());
        }
        self.check_may_drop(Raise::Always).await?;
        let engine = self.engine.clone();
        let now_ms = self.clock.unix_ms();
        let dropped = spawn_blocking(move || engine.drop_overreplicated_durably(&left, now_ms)).await;
        // The blocking task fails only if the runtime is shutting down.
        let ledgers = dropped.unwrap_or(0);
        tracing::info!(
            ledgers,
            "dropped the entries of closed ledgers whose ensembles do not include this bookie"
        );
        self.freed.notify_one();
        Ok(())
    }

    async fn is_surplus(&self, ledger: LedgerId) -> bool {
        match self.checks.surplus.get() {
            Some(check) => check(ledger).await,
            None => true,
        }
    }

    /// Returns whether `record` describes a closed ledger whose ensembles do not include this bookie. Returns
    /// false if the record cannot be decoded.
    pub(super) fn is_overreplicated(&self, record: &[u8]) -> bool {
        let Ok(metadata) = LedgerMetadata::decode(record) else { return false };
        let names_us = metadata.segments.values().flatten().any(|bookie| *bookie == self.identity.bookie);
        matches!(metadata.state, LedgerState::Closed { .. }) && !names_us
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_ledger_has_its_turn_within_a_day_of_sweeps() {
        let all: Vec<_> = (0..1_000_000).map(LedgerId).collect();
        let mut overreplicated = Overreplicated::default();
        let mut seen = Vec::new();
        for _ in 0..SWEEPS {
            let turn = overreplicated.turn(&all, Duration::ZERO);
            assert!(turn.len() < 10_500, "{}", turn.len());
            seen.extend(turn);
        }
        seen.sort_unstable();
        assert_eq!(seen, all);
        assert_eq!(overreplicated.turn(&all[..3], Duration::ZERO), all[..3]);
    }
}
