//! Finds damage while the bookie runs, records it for each ledger, and forgets it after a repair.
//!
//! | Event                                      | Recorded as                              | Module     |
//! |--------------------------------------------|------------------------------------------|------------|
//! | An entry cannot be read.                   | a bad copy                               | this one   |
//! | An entry log or its directory disappears.  | bad copies of all its entries            | `log_files`|
//! | An entry log is truncated.                 | lost entries                             | `log_files`|
//! | An entry log is unreadable at startup.     | lost entries, in ledgers that have a gap | `load`     |
//! | Journal records or whole disks are lost.   | lost entries, in every assigned ledger   | this one   |
//!
//! This module must never copy an entry. Re-replication does that, and learns of the damage through
//! [`LocalDamage`].

mod log_files;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use futures::future::BoxFuture;
use magnetar_common::local_damage::{DamagedLedger, LocalDamage};
use magnetar_proto_base::ids::{EntryId, LedgerId};
use tokio::sync::Notify;

use self::log_files::LogChecks;
use super::background::blocking;
use super::{Engine, LEDGERS_PER_TURN, ReadOnlyReason, State};
use crate::entry_log::Unreadable;
use crate::error::FatalError;
use crate::identity;
use crate::index::{BadCopies, UNBOUNDED};

/// The state of the damage checks that is not stored.
#[derive(Default)]
pub(super) struct DamageTracker {
    /// Notified when damage is found.
    found: Notify,
    /// The damage version that the checkpoint is known to contain.
    saved_version: AtomicU64,
    /// Number of ledgers whose damage was repaired since the bookie started.
    repaired_ledgers: AtomicU64,
    /// Whether the loss of unknown records has been limited to some ledgers, and no checkpoint says so yet.
    has_unsaved_limit: AtomicBool,
    log_checks: Mutex<LogChecks>,
}

impl State {
    pub(super) fn has_lost_log(&self) -> bool {
        !self.damaged_logs.is_empty() || !self.incomplete_logs.is_empty()
    }

    /// Forgets the retired bad copies of entry logs that no checkpoint lists.
    pub(super) fn forget_copies_in_removed_logs(&mut self) {
        let is_listed =
            |log| self.logs.contains_key(&log) || self.damaged_logs.iter().any(|row| row.log == log);
        self.ledgers.forget_retired_copies(is_listed);
    }

    /// Forgets the damage of ledgers that turn out to have every entry up to the end of their damage.
    pub(super) fn forget_losses_without_gaps(&mut self) {
        for damaged in Vec::from_iter(self.ledgers.damaged()) {
            let Some(last) = damaged.end.and_then(EntryId::prev) else { continue };
            let entries = self.entries(damaged.ledger).unwrap_or_default();
            let has_bad_copies =
                self.ledgers.damage_of(damaged.ledger).is_some_and(|damage| !damage.bad_copies.is_empty());
            if !has_bad_copies && entries.get(last.0 as usize) == Some(&last) {
                self.ledgers.forget_damage(damaged);
            }
        }
    }
}

impl<T: Send + 'static> Engine<T> {
    /// Records that an entry could not be read from a log. Returns false if that was known, or if the log's copy has
    /// been replaced.
    pub(super) fn note_unreadable(
        &self,
        ledger: LedgerId,
        entry: EntryId,
        log: u64,
        reason: &Unreadable,
    ) -> bool {
        let mut state = self.lock();
        let part = state.ledgers.get(ledger).and_then(|known| known.runs().find(entry));
        if part.is_none_or(|part| part.log() != log) {
            return false;
        }
        let is_first = state.ledgers.damage_of(ledger).is_none();
        if !state.ledgers.note_bad_copies(ledger, BadCopies { log, first: entry.0, last: entry.0 }) {
            return false;
        }
        drop(state);
        self.findings.count_damaged();
        self.damage.found.notify_one();
        if is_first {
            tracing::error!(
                %ledger,
                %entry,
                log,
                %reason,
                "a stored entry cannot be read; the ledger's unreadable entries are restored from other bookies"
            );
        }
        true
    }

    /// Returns at most `max` entries whose copies are bad and not yet replaced, in ascending order, each with the id
    /// of its entry log.
    pub(crate) fn bad_copies(&self, max: usize) -> Vec<(LedgerId, EntryId, u64)> {
        let mut found = Vec::new();
        for DamagedLedger { ledger, .. } in self.damaged_ledgers() {
            let state = self.lock();
            let (Some(known), Some(damage)) = (state.ledgers.get(ledger), state.ledgers.damage_of(ledger))
            else {
                continue;
            };
            for part in known.runs().parts() {
                let bad = damage.bad_in(part).flatten().map(EntryId);
                let left = bad.filter(|entry| state.cache.get(ledger, *entry).is_none());
                found.extend(left.take(max - found.len()).map(|entry| (ledger, entry, part.log())));
            }
        }
        found
    }

    pub(crate) fn damaged_ledgers(&self) -> Vec<DamagedLedger> {
        self.lock().ledgers.damaged().collect()
    }

    pub(crate) fn damaged_ledger_count(&self) -> usize {
        self.lock().ledgers.damaged().len()
    }

    /// Returns the number of ledgers whose damage was repaired since the bookie started.
    pub(crate) fn repaired_ledgers(&self) -> u64 {
        self.damage.repaired_ledgers.load(Ordering::Relaxed)
    }

    /// Writes a checkpoint if damage was found since the last call, or if the disks were full during
    /// [`Self::limit_loss_to`]. Blocks on disk I/O.
    pub(crate) fn save_damage(&self) -> Result<(), FatalError> {
        if self.damage.has_unsaved_limit.load(Ordering::Relaxed) {
            self.save_limit()?;
        }
        let version = self.lock().ledgers.damage_version();
        if version > self.damage.saved_version.load(Ordering::Relaxed)
            && self.write_checkpoint(&mut self.flush.hold())?
        {
            self.damage.saved_version.store(version, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Forgets the damage of repaired ledgers; see [`LocalDamage::forget_damage`]. Blocks on disk I/O.
    pub(crate) fn forget_damage(&self, repaired: &[DamagedLedger]) -> Result<(), FatalError> {
        // A restored entry may have been listed before it was durable. On a full disk, the caller retries later.
        if !self.flush_now()? {
            return Ok(());
        }
        let mut progress = self.flush.hold();
        for some in repaired.chunks(LEDGERS_PER_TURN) {
            let mut state = self.lock();
            for ledger in some {
                let is_forgotten = state.ledgers.forget_damage(*ledger);
                self.damage.repaired_ledgers.fetch_add(is_forgotten.into(), Ordering::Relaxed);
            }
        }
        self.write_checkpoint(&mut progress)?;
        drop(progress);
        self.drop_dead_logs().map(drop)
    }

    /// Returns whether records of unknown ledgers are lost, so that the bookie can vouch for no absence at all.
    pub(crate) fn is_incomplete(&self) -> bool {
        self.lock().incomplete
    }

    /// Limits the loss of unknown records to `assigned`, which must include every ledger whose metadata lists this
    /// bookie. These ledgers are fenced, because a lost record may have been a fence. The bookie then accepts other
    /// ledgers again, as soon as its disks have space. No request may be served yet. Blocks on disk I/O.
    pub(crate) fn limit_loss_to(&self, assigned: &[LedgerId]) -> Result<(), FatalError> {
        {
            let mut state = self.lock();
            for ledger in assigned {
                state.ledgers.ensure(*ledger).fence(0);
                state.ledgers.note_lost(*ledger, UNBOUNDED);
            }
            // The checkpoint must cover the lost records, or the next start would find them missing again.
            state.journal_bytes = state.journal_bytes.max(1);
        }
        self.damage.has_unsaved_limit.store(true, Ordering::Relaxed);
        self.save_limit()
    }

    fn save_limit(&self) -> Result<(), FatalError> {
        if !self.flush_now()? {
            return Ok(());
        }
        self.lock().incomplete = false;
        if !self.write_checkpoint(&mut self.flush.hold())? {
            self.lock().incomplete = true;
            return Ok(());
        }
        self.remove_loss_marker().map_err(FatalError::checkpoint)?;
        self.damage.has_unsaved_limit.store(false, Ordering::Relaxed);
        self.set_read_only(ReadOnlyReason::Incomplete, false);
        Ok(())
    }

    fn remove_loss_marker(&self) -> io::Result<()> {
        let marker = self.disk.journal_dir.join(identity::DATA_LOST);
        if self.disk.storage.exists(&marker)? {
            self.disk.storage.remove(&marker)?;
            self.disk.storage.sync_dir(&self.disk.journal_dir)?;
        }
        Ok(())
    }
}

/// The view of an engine that re-replication gets.
pub(crate) struct EngineDamage<T>(pub(crate) Arc<Engine<T>>);

impl<T: Send + 'static> LocalDamage for EngineDamage<T> {
    fn damaged_ledgers(&self) -> Vec<DamagedLedger> {
        self.0.damaged_ledgers()
    }

    fn more_damage(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.0.damage.found.notified())
    }

    fn intact_entries(&self, ledger: LedgerId) -> Vec<EntryId> {
        self.0.lock().entries(ledger).unwrap_or_default()
    }

    fn forget_damage(&self, repaired: Vec<DamagedLedger>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Ok(Err(error)) = blocking(&self.0, move |engine| engine.forget_damage(&repaired)).await {
                self.0.fail(error);
            }
        })
    }
}
