//! The engine's part: forgets ledgers, and removes logs that hold no live entry.

use magnetar_proto_base::ids::LedgerId;

use crate::engine::disk::OpenLog;
use crate::engine::flush::Progress;
use crate::engine::{Engine, LEDGERS_PER_TURN, State};
use crate::error::FatalError;
use crate::index::Part;

/// How long a deleted ledger that was fenced goes on to refuse adds: the connection of a writer that was paused for
/// longer is gone.
const REMEMBER_DELETED_MS: u64 = 7 * 24 * 3600 * 1000;

/// What a bookie holds of a ledger at one moment: any new entry changes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Holding {
    entries: u64,
    newest_log: u64,
    in_cache: bool,
}

impl Holding {
    /// Nothing has come since the last flush.
    pub(crate) fn is_at_rest(&self) -> bool {
        !self.in_cache
    }
}

impl State {
    fn holding(&self, ledger: LedgerId) -> Option<Holding> {
        let parts = self.ledgers.get(ledger)?.runs().parts();
        let in_cache = self.cache.entries_of(ledger).next().is_some();
        let entries = parts.iter().map(|part| u64::from(part.count())).sum();
        let newest_log = parts.iter().map(Part::log).max().unwrap_or(0);
        (in_cache || entries > 0).then_some(Holding { entries, newest_log, in_cache })
    }

    /// Whether every entry of a log is known. An entry that is not must not become absent with the log.
    pub(in crate::engine) fn may_drop(&self, log: u64) -> bool {
        !self.incomplete_logs.contains(&log)
    }
}

impl<T: Send + 'static> Engine<T> {
    /// Every ledger that may hold entries here.
    pub(crate) fn ledgers(&self) -> Vec<LedgerId> {
        self.collect_ledgers(|ledger| ledger.deleted_ms().is_none().then_some(ledger.id()))
    }

    /// Whether a ledger may hold entries here.
    pub(crate) fn knows(&self, ledger: LedgerId) -> bool {
        self.lock().ledgers.get(ledger).is_some_and(|ledger| ledger.deleted_ms().is_none())
    }

    /// Forgets ledgers that are proven to be deleted. One that was fenced is remembered, without entries, so that it
    /// goes on to refuse adds. The space of the entries counts as dead at once.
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

    /// What is held of a ledger's entries; `None` when the ledger is not known, or nothing is.
    pub(crate) fn holding(&self, ledger: LedgerId) -> Option<Holding> {
        self.lock().holding(ledger)
    }

    /// Drops the entries of over-replicated ledgers that still hold what the proof was made for; returns how many
    /// ledgers. A fence is kept, and refuses ordinary adds as before. The space counts as dead at once.
    pub(crate) fn leave(&self, proven: &[(LedgerId, Holding)], now_ms: u64) -> u64 {
        let mut left = 0;
        for (ledger, holding) in proven {
            let mut state = self.lock();
            if state.holding(*ledger) != Some(*holding) || !holding.is_at_rest() {
                continue;
            }
            left += 1;
            if state.ledgers.get(*ledger).is_some_and(|known| known.fenced().is_some()) {
                state.ledgers.empty(*ledger);
            } else {
                state.ledgers.forget(*ledger, now_ms);
            }
            state.waiters.changed(*ledger);
        }
        left
    }

    /// Ends the memory of ledgers that were deleted long ago.
    pub(crate) fn expire_deleted(&self, now_ms: u64) {
        let expired = |ms: u64| now_ms.saturating_sub(ms) > REMEMBER_DELETED_MS;
        let old = self
            .collect_ledgers(|ledger| Some(ledger.id()).filter(|_| ledger.deleted_ms().is_some_and(expired)));
        for old in old.chunks(LEDGERS_PER_TURN) {
            let mut state = self.lock();
            old.iter().for_each(|id| state.ledgers.forget(*id, now_ms));
        }
    }

    /// Unlinks logs without live entries and returns their bytes. Blocks.
    pub(crate) fn drop_dead_logs(&self) -> Result<u64, FatalError> {
        // A log that is being indexed looks dead until its first runs are in the index.
        let mut progress = self.flush.hold();
        let dead: Vec<OpenLog> = {
            let mut state = self.lock();
            let is_dead = |log: &u64| state.ledgers.use_of(*log).entries == 0 && state.may_drop(*log);
            let dead: Vec<u64> = state.logs.keys().copied().filter(is_dead).collect();
            // The next checkpoint must not name them; only then may the files be removed.
            dead.iter().filter_map(|log| state.logs.remove(log)).collect()
        };
        if dead.is_empty() { Ok(0) } else { self.drop_logs(&mut progress, dead) }
    }

    /// Removes the files of logs that were taken out of the state, once the checkpoint does not name them; returns
    /// their bytes, 0 when the checkpoint cannot be written yet. Blocks.
    pub(in crate::engine) fn drop_logs(
        &self,
        progress: &mut Progress,
        logs: Vec<OpenLog>,
    ) -> Result<u64, FatalError> {
        if !self.write_checkpoint(progress)? {
            // The checkpoint before still names them. The next round tries again.
            self.lock().logs.extend(logs.into_iter().map(|open| (open.log.id, open)));
            return Ok(0);
        }
        let mut bytes = 0;
        for row in logs.iter().map(OpenLog::row) {
            tracing::info!(log = row.log, bytes = row.bytes, "removing an entry log without live entries");
            match self.disk.remove_log(&row) {
                Ok(()) => bytes += row.bytes,
                // Its directory may be lost. No checkpoint names it any more: the next start removes it.
                Err(error) => {
                    self.metrics.gc.failed_to_delete.add(1);
                    tracing::warn!(log = row.log, %error, "cannot remove an entry log");
                }
            }
        }
        Ok(bytes)
    }
}
