//! Drops over-replicated ledgers: their entries lie here though their metadata names other bookies only, because this
//! bookie was replaced, in whole or for one ledger.
//!
//! Only closed ledgers count: the ensemble of an open one may be about to change. A replicator copies entries to a
//! bookie before the metadata names it, so that a ledger being copied here looks just the same. Time tells them apart:
//! entries are dropped only when two looks, [`QUIET`] apart, found the same version of the metadata and the same
//! entries here, and when no replicator has locked the ledger. A fence is kept, so that a writer that was paused finds
//! it.
//!
//! Every ledger of this bookie is checked about once a day, a part of them at each sweep.

use std::collections::HashMap;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use magnetar_common::metadata::Version;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use magnetar_proto_bookkeeper::paths::ledger_path;
use magnetar_proto_bookkeeper::underreplication::lock_path;

use super::removal::Holding;
use super::{Collector, NoProof, READS_MAX};

/// Between the two looks. A replicator adds entries without such a pause, and names its bookie right after the last
/// one.
pub(super) const QUIET: Duration = Duration::from_secs(3600);

/// Each sweep checks this part of the ledgers: with the default interval a ledger's turn comes once a day. A million
/// ledgers cost the store ten thousand reads each quarter of an hour.
const SWEEPS: usize = 96;

/// Ledgers that each sweep checks at least.
const LEDGERS_MIN: usize = 1000;

/// Suspects after their first look. Bounded by the ledgers of this bookie.
#[derive(Debug, Default)]
pub(super) struct Overreplicated {
    /// The last ledger that was checked.
    after: Option<LedgerId>,
    seen: HashMap<LedgerId, Seen>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Seen {
    at: Duration,
    version: Version,
    holding: Holding,
}

impl Overreplicated {
    /// The ledgers whose turn it is, of all in ascending order, and those whose second look is due.
    fn turn(&mut self, all: &[LedgerId], now: Duration) -> Vec<LedgerId> {
        let from = self.after.map_or(0, |after| all.partition_point(|ledger| *ledger <= after));
        let some = &all[from..];
        let some = &some[..some.len().min(LEDGERS_MIN.max(all.len().div_ceil(SWEEPS)))];
        // From the beginning after the last one.
        self.after = some.last().copied().filter(|last| Some(last) != all.last());
        let due = self.seen.iter().filter(|(_, seen)| now >= seen.at + QUIET).map(|(ledger, _)| *ledger);
        let mut turn: Vec<_> = due.chain(some.iter().copied()).collect();
        turn.sort_unstable();
        turn.dedup();
        turn
    }

    /// Notes what a look found; true when the ledger is proven to be over-replicated.
    fn look(&mut self, ledger: LedgerId, now: Duration, found: Option<(Version, Holding)>) -> bool {
        let Some((version, holding)) = found else {
            self.seen.remove(&ledger);
            return false;
        };
        match self.seen.get(&ledger) {
            Some(seen) if (seen.version, seen.holding) == (version, holding) => now >= seen.at + QUIET,
            _ => {
                self.seen.insert(ledger, Seen { at: now, version, holding });
                false
            }
        }
    }
}

impl<T: Send + 'static> Collector<T> {
    /// Checks the ledgers whose turn it is, and drops the entries of those that are proven to be over-replicated.
    pub(super) async fn drop_overreplicated(
        &self,
        overreplicated: &mut Overreplicated,
    ) -> Result<(), NoProof> {
        let mut all = self.engine.ledgers();
        all.sort_unstable();
        let mut proven = Vec::new();
        let now = self.clock.now();
        for (ledger, version) in self.read_versions(overreplicated.turn(&all, now)).await? {
            let holding = self.engine.holding(ledger);
            let found = version.zip(holding.filter(|holding| holding.is_at_rest()));
            if overreplicated.look(ledger, now, found) {
                proven.extend(holding.map(|holding| (ledger, holding)));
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
        self.check_known().await?;
        let (engine, now_ms) = (self.engine.clone(), self.clock.unix_ms());
        let dropped = tokio::task::spawn_blocking(move || engine.leave(&left, now_ms)).await;
        // The runtime is ending when this cannot be done.
        let ledgers = dropped.unwrap_or(0);
        tracing::info!(ledgers, "dropped entries of closed ledgers that other bookies hold");
        self.freed.notify_one();
        Ok(())
    }

    /// Point reads: the version of each ledger's metadata if that is of a closed ledger and does not name this bookie.
    async fn read_versions(
        &self,
        ledgers: Vec<LedgerId>,
    ) -> Result<Vec<(LedgerId, Option<Version>)>, NoProof> {
        let reads = stream::iter(ledgers).map(|ledger| async move {
            let value = self.metadata.get(&ledger_path(ledger)).await?;
            let version =
                value.filter(|value| self.is_overreplicated(&value.bytes)).map(|value| value.version);
            Ok((ledger, version))
        });
        reads.buffer_unordered(READS_MAX).try_collect().await
    }

    /// Metadata that cannot be decoded may name this bookie.
    fn is_overreplicated(&self, record: &[u8]) -> bool {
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
