//! Implements the engine's side of garbage collection: drops ledgers, and removes entry logs that have no
//! live entries.

use magnetar_proto_base::ids::LedgerId;

use crate::engine::disk::OpenLog;
use crate::engine::flush::FlushProgress;
use crate::engine::{Engine, LEDGERS_PER_TURN, State};
use crate::error::FatalError;
use crate::index::Part;

/// Time for which a deleted ledger that was fenced keeps rejecting adds. A writer that was paused for longer
/// has lost its connection.
const TOMBSTONE_RETENTION_MS: u64 = 7 * 24 * 3600 * 1000;

/// A fingerprint of the entries that this bookie stores for a ledger. Any new entry changes the fingerprint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoredEntries {
    entries: u64,
    newest_log: u64,
    in_cache: bool,
}

impl StoredEntries {
    /// Returns whether the ledger has received no entry since the last flush.
    pub(crate) fn is_at_rest(&self) -> bool {
        !self.in_cache
    }
}

impl State {
    fn holding(&self, ledger: LedgerId) -> Option<StoredEntries> {
        let parts = self.ledgers.get(ledger)?.runs().parts();
        let in_cache = self.cache.entries_of(ledger).next().is_some();
        let entries = parts.iter().map(|part| u64::from(part.count())).sum();
        let newest_log = parts.iter().map(Part::log).max().unwrap_or(0);
        (in_cache || entries > 0).then_some(StoredEntries { entries, newest_log, in_cache })
    }

    /// Returns whether an entry log may be removed. A log that has lost entries is kept until they are
    /// restored, because its file may be all that is left of them.
    pub(in crate::engine) fn may_drop(&self, log: u64) -> bool {
        !self.incomplete_logs.contains(&log)
    }
}

impl<T: Send + 'static> Engine<T> {
    /// Returns the ids of all ledgers on this bookie that have not been deleted.
    pub(crate) fn ledgers(&self) -> Vec<LedgerId> {
        self.collect_ledgers(|ledger| ledger.deleted_ms().is_none().then_some(ledger.id()))
    }

    /// Returns whether this bookie has the ledger and the ledger has not been deleted.
    pub(crate) fn knows(&self, ledger: LedgerId) -> bool {
        self.lock().ledgers.get(ledger).is_some_and(|ledger| ledger.deleted_ms().is_none())
    }

    /// Drops ledgers whose deletion has been confirmed. A fenced ledger keeps a tombstone without entries, so
    /// that it still rejects adds. The space of the dropped entries counts as dead immediately.
    pub(crate) fn forget(&self, dead: &[LedgerId], now_ms: u64) {
        self.metrics.gc.deleted_ledgers.add(dead.len() as u64);
        for dead in dead.chunks(LEDGERS_PER_TURN) {
            let mut state = self.lock();
            for id in dead {
                if state.ledgers.get(*id).is_some_and(|ledger| ledger.deleted_ms().is_none()) {
                    state.cache.active.remove(*id);
                    state.ledgers.forget(*id, now_ms);
                    state.waiters.changed(*id);
                }
            }
        }
    }

    /// Returns a fingerprint of a ledger's stored entries, or `None` if the ledger is unknown or has no
    /// entries.
    pub(crate) fn holding(&self, ledger: LedgerId) -> Option<StoredEntries> {
        self.lock().holding(ledger)
    }

    /// Drops the entries of over-replicated ledgers, skipping any ledger whose entries have changed since it
    /// was checked. Returns the number of ledgers dropped. A fence is kept and still rejects ordinary adds.
    /// The space counts as dead immediately.
    pub(crate) fn drop_overreplicated(&self, proven: &[(LedgerId, StoredEntries)], now_ms: u64) -> u64 {
        let mut dropped = 0;
        for (ledger, holding) in proven {
            let mut state = self.lock();
            if state.holding(*ledger) != Some(*holding) || !holding.is_at_rest() {
                continue;
            }
            dropped += 1;
            if state.ledgers.get(*ledger).is_some_and(|known| known.fenced().is_some()) {
                let next_log = state.next_log;
                state.ledgers.empty(*ledger, next_log);
            } else {
                state.ledgers.forget(*ledger, now_ms);
            }
            state.waiters.changed(*ledger);
        }
        dropped
    }

    /// Drops entries like [`Self::drop_overreplicated`], and writes a checkpoint so that a restart does not find
    /// them again. Blocks on disk I/O.
    pub(crate) fn drop_overreplicated_durably(
        &self,
        proven: &[(LedgerId, StoredEntries)],
        now_ms: u64,
    ) -> u64 {
        let dropped = self.drop_overreplicated(proven, now_ms);
        if dropped > 0
            && let Err(error) = self.write_checkpoint(&mut self.flush.hold())
        {
            self.fail(error);
        }
        dropped
    }

    /// Removes the tombstones of ledgers that were deleted more than [`TOMBSTONE_RETENTION_MS`] ago.
    pub(crate) fn expire_deleted(&self, now_ms: u64) {
        let expired = |ms: u64| now_ms.saturating_sub(ms) > TOMBSTONE_RETENTION_MS;
        let old = self
            .collect_ledgers(|ledger| Some(ledger.id()).filter(|_| ledger.deleted_ms().is_some_and(expired)));
        for old in old.chunks(LEDGERS_PER_TURN) {
            let mut state = self.lock();
            for id in old {
                state.ledgers.forget(*id, now_ms);
            }
        }
    }

    /// Deletes the entry logs that have no live entries, and returns their total size. Blocks on disk I/O.
    pub(crate) fn drop_dead_logs(&self) -> Result<u64, FatalError> {
        // Take the flush lock, because a log that is being indexed appears dead until its first runs are
        // added.
        let mut progress = self.flush.hold();
        self.release_lost_logs(&mut progress)?;
        let dead: Vec<OpenLog> = {
            let mut state = self.lock();
            let is_dead = |log: &u64| state.ledgers.usage_of(*log).entries == 0 && state.may_drop(*log);
            let dead: Vec<u64> = state.logs.keys().copied().filter(is_dead).collect();
            // Remove the logs from the state first. Their files may be deleted only after a checkpoint
            // without them is durable.
            dead.iter().filter_map(|log| state.logs.remove(log)).collect()
        };
        if dead.is_empty() { Ok(0) } else { self.drop_logs(&mut progress, dead) }
    }

    /// Writes a checkpoint and then deletes the files of `logs`, which the caller has removed from the state.
    /// Returns the number of bytes freed, or 0 if there is no space for the checkpoint. Blocks on disk I/O.
    pub(in crate::engine) fn drop_logs(
        &self,
        progress: &mut FlushProgress,
        logs: Vec<OpenLog>,
    ) -> Result<u64, FatalError> {
        if !self.write_checkpoint(progress)? {
            // The previous checkpoint still lists these logs, so put them back. The next pass retries.
            self.lock().logs.extend(logs.into_iter().map(|open| (open.log.id, open)));
            return Ok(0);
        }
        self.lock().forget_copies_in_removed_logs();
        let mut bytes = 0;
        for open in logs {
            let row = open.row();
            let live_entries = self.lock().ledgers.usage_of(row.log).entries;
            assert_eq!(live_entries, 0, "an entry log must have no live entries when its file is deleted");
            tracing::info!(log = row.log, bytes = row.bytes, "removing an entry log without live entries");
            if self.retire_log(open) {
                bytes += row.bytes;
            }
        }
        Ok(bytes)
    }
}
