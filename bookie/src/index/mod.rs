//! The ledger table, which holds each ledger's state and the locations of its entries in entry logs. The
//! engine lock protects the table. Startup rebuilds it from the checkpoint, the runs of the entry logs and
//! the journal. The table stores only locations, not contents, and must never report an unreadable entry as
//! absent.
//!
//! The table also tracks exactly how much of each entry log is live. A deleted or overwritten entry counts as
//! dead immediately.
//!
//! Memory use, measured with a million ledgers (see `tests.rs`):
//! - A ledger whose entries are in one log uses 109 bytes: 72 for [`Ledger`] with its single inline [`Part`],
//!   and the rest for hash maps.
//! - A second log adds 95 bytes, and each further log adds 24 to 29 bytes (252 in total with 4 logs, and 398
//!   with 10).
//! - Individual entries use no memory.
//! - Identical master keys are stored once. A ledger with its own key uses 77 more bytes.

mod damage;
mod keys;
mod ledger;
mod part;
mod runs;
mod table;
#[cfg(test)]
mod tests;
mod usage;

use std::collections::BTreeMap;

use magnetar_proto_base::ids::LedgerId;

use self::damage::VersionedDamage;
pub(crate) use self::damage::{BadCopies, Damage, UNBOUNDED};
use self::keys::Keys;
pub(crate) use self::ledger::Ledger;
pub(crate) use self::part::{Offsets, Part, Slot};
use self::table::Table;
pub(crate) use self::usage::LogUsage;
use self::usage::Usage;
use crate::checkpoint::{LedgerRow, Notes};
use crate::entry_log::{Log, Run};

/// The table of all ledgers on this bookie.
#[derive(Debug, Default)]
pub(crate) struct Ledgers {
    table: Table,
    keys: Keys,
    usage: Usage,
    /// Removed ledgers that the last checkpoint may still list.
    gone: Vec<LedgerId>,
    damaged: BTreeMap<LedgerId, VersionedDamage>,
    damage_version: u64,
    /// Bad copies that the index no longer uses, but that are still in their entry logs.
    retired: BTreeMap<LedgerId, Damage>,
}

/// The error returned when a request's master key differs from the ledger's recorded key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WrongKey;

impl Ledgers {
    /// Returns the number of ledgers, including the tombstones of deleted ledgers.
    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    pub(crate) fn get(&self, ledger: LedgerId) -> Option<&Ledger> {
        self.table.get(ledger)
    }

    /// Returns the ledger, creating it if it does not exist.
    pub(crate) fn ensure(&mut self, ledger: LedgerId) -> &mut Ledger {
        self.table.ensure(ledger)
    }

    /// Checks `key` against the ledger's master key, creating the ledger if it does not exist. Returns the
    /// ledger, and whether this call set its master key.
    pub(crate) fn admit(
        &mut self,
        ledger: LedgerId,
        key: &[u8; 20],
    ) -> Result<(&mut Ledger, bool), WrongKey> {
        let known = self.table.ensure(ledger);
        match known.key() {
            Some(id) if self.keys.get(id) == key => Ok((known, false)),
            Some(_) => Err(WrongKey),
            None => {
                known.set_key(Some(self.keys.hold(key)));
                Ok((known, true))
            }
        }
    }

    /// Sets the ledger's master key to `key`, unless the ledger already has one.
    pub(crate) fn restore_key(&mut self, ledger: LedgerId, key: &[u8; 20]) {
        // A key mismatch is ignored. The journal cannot contradict the checkpoint, because an add with a
        // different key is rejected before it is journalled.
        let _ = self.admit(ledger, key);
    }

    /// Returns the ledger that `run` belongs to, or `None` if the run was dropped. A ledger is in the
    /// table from before its first flush until its deletion, so runs of unknown ledgers are dead.
    fn alive(&self, log: &Log, run: &Run) -> Option<&Ledger> {
        self.table
            .get(run.ledger)
            .filter(|ledger| ledger.deleted_ms().is_none() && log.id >= ledger.first_log())
    }

    /// Returns the slots whose offsets [`Ledgers::add_runs`] needs in order to trim parts that overlap these
    /// runs.
    pub(crate) fn slots_to_cut(&self, log: &Log, runs: &[Run]) -> Vec<Slot> {
        let ledgers = runs.iter().filter_map(|run| Some((run, self.alive(log, run)?)));
        ledgers.flat_map(|(run, ledger)| ledger.runs.slots_to_cut(Part::new(log, run))).collect()
    }

    /// Adds the runs of an entry log to the index. If several logs hold an entry, the copy in the log with
    /// the highest id wins. If `offsets` is missing a slot, the sizes of the trimmed parts are estimated.
    pub(crate) fn add_runs(&mut self, log: &Log, runs: &[Run], offsets: &Offsets) {
        for run in runs {
            if self.alive(log, run).is_some() {
                let ledger = self.table.ensure(run.ledger);
                ledger.note_entry(run.last());
                ledger.runs.add(Part::new(log, run), offsets, &mut self.usage);
            }
        }
    }

    /// Points the index at `log` for the entries that compaction has copied to it from the logs in `from`, which
    /// must be sorted.
    pub(crate) fn move_runs(&mut self, log: &Log, runs: &[Run], from: &[u64]) {
        for run in runs {
            if let Some(ledger) = self.table.get_mut(run.ledger) {
                ledger.runs.move_to(&Part::new(log, run), from, &mut self.usage);
            }
        }
    }

    /// Restores a ledger's state from its checkpoint row.
    pub(crate) fn restore(&mut self, row: LedgerRow) {
        let ledger = self.table.ensure(row.ledger);
        if row.fenced {
            ledger.fence(0);
        }
        ledger.note_last_add_confirmed(row.last_add_confirmed);
        if let Some(body) = row.explicit_lac {
            ledger.set_explicit_lac(body);
        }
        if let Some(ms) = row.deleted_ms {
            ledger.set_deleted_ms(ms);
        }
        if row.notes.first_log > 0 {
            ledger.set_first_log(row.notes.first_log);
        }
        if let Some(key) = &row.master_key {
            self.restore_key(row.ledger, key);
        }
        if let Some(damage) = row.notes.damage {
            self.damaged.insert(row.ledger, VersionedDamage { damage: *damage, version: 0 });
        }
    }

    /// Compares a restored ledger with `recorded_end` from its row, once the entry logs are in the index. If a log
    /// was lost, a ledger that lacks any entry below that end could have been in it, and no other ledger could.
    pub(crate) fn compare_with_row(
        &mut self,
        ledger: LedgerId,
        recorded_end: Option<u64>,
        has_lost_log: bool,
    ) {
        let known = self.table.ensure(ledger);
        if recorded_end == Some(known.entries_end()) {
            known.mark_checkpointed();
        }
        let end = recorded_end.unwrap_or(UNBOUNDED);
        if has_lost_log && known.runs.first_missing().0 < end {
            self.note_lost(ledger, end);
        }
    }

    /// Drops a ledger and all its entries. A fenced ledger is replaced by a tombstone with the deletion time
    /// `now_ms`. Dropping a tombstone removes it entirely.
    pub(crate) fn forget(&mut self, ledger: LedgerId, now_ms: u64) {
        let Some(old) = self.table.remove(ledger) else { return };
        self.damaged.remove(&ledger);
        self.retired.remove(&ledger);
        for part in old.runs.parts() {
            self.usage.remove(part);
        }
        match (old.fenced(), old.deleted_ms()) {
            (Some(sequence), None) => {
                let tombstone = self.table.ensure(ledger);
                tombstone.fence(sequence);
                tombstone.set_deleted_ms(now_ms);
                tombstone.set_key(old.key());
            }
            _ => {
                self.gone.push(ledger);
                if let Some(key) = old.key() {
                    self.keys.release(key);
                }
            }
        }
    }

    /// Drops a ledger's entries but keeps its other state, such as its fence and master key. `next_log` must be
    /// higher than the id of every entry log, so that a restart does not find the entries again.
    pub(crate) fn empty(&mut self, ledger: LedgerId, next_log: u64) {
        self.damaged.remove(&ledger);
        self.retired.remove(&ledger);
        if let Some(known) = self.table.get_mut(ledger) {
            known.set_first_log(next_log);
            let runs = std::mem::take(&mut known.runs);
            for part in runs.parts() {
                self.usage.remove(part);
            }
        }
    }

    /// Takes the list of ledgers that the next checkpoint must remove. Any ledger that has been recreated
    /// since its removal is marked as changed.
    pub(crate) fn take_gone(&mut self) -> Vec<LedgerId> {
        let gone = std::mem::take(&mut self.gone);
        for ledger in &gone {
            self.mark_changed(*ledger);
        }
        gone
    }

    /// Undoes [`take_gone`](Self::take_gone) after the checkpoint could not be written.
    pub(crate) fn put_back_gone(&mut self, gone: Vec<LedgerId>) {
        self.gone.extend(gone);
    }

    /// Marks a ledger as changed, so that the next checkpoint includes it.
    pub(crate) fn mark_changed(&mut self, ledger: LedgerId) {
        if let Some(known) = self.table.get_mut(ledger) {
            known.mark_changed();
        }
    }

    /// Visits ledgers like [`Ledgers::walk`], and calls `take` with the checkpoint row of each changed
    /// ledger, or of every ledger if `all` is set. The second argument of `take` is whether the ledger had
    /// changed. The visited ledgers are then marked as unchanged.
    pub(crate) fn take_rows(
        &mut self,
        from: usize,
        max: usize,
        all: bool,
        mut take: impl FnMut(LedgerRow, bool),
    ) -> Option<usize> {
        let (ledgers, next) = self.table.walk_mut(from, max);
        for ledger in ledgers {
            let changed = ledger.is_changed();
            if changed || all {
                let damage = self.damaged.get(&ledger.id).map(|known| &known.damage);
                let damage = damage::to_store(damage, self.retired.get(&ledger.id));
                take(row(&self.keys, ledger, damage), changed);
                ledger.mark_checkpointed();
            }
        }
        next
    }

    /// Returns the ledgers in the `max` table positions starting at `from`, and the position at which to
    /// continue, or `None` at the end. Start with 0. A walk in several steps visits exactly once every ledger
    /// that exists throughout the walk.
    pub(crate) fn walk(&self, from: usize, max: usize) -> (impl Iterator<Item = &Ledger>, Option<usize>) {
        self.table.walk(from, max)
    }

    /// Returns the live bytes, entries and parts of an entry log.
    pub(crate) fn usage_of(&self, log: u64) -> LogUsage {
        self.usage.of(log)
    }
}

/// Builds the checkpoint row of a ledger.
fn row(keys: &Keys, ledger: &Ledger, damage: Option<Damage>) -> LedgerRow {
    let entries_end = ledger.entries_end().max(damage.as_ref().map_or(0, |damage| damage.lost_below));
    LedgerRow {
        ledger: ledger.id,
        fenced: ledger.fenced().is_some(),
        master_key: ledger.key().map(|key| *keys.get(key)),
        last_add_confirmed: ledger.last_add_confirmed(),
        explicit_lac: ledger.explicit_lac().cloned(),
        deleted_ms: ledger.deleted_ms(),
        notes: Notes {
            entries_end: Some(entries_end).filter(|end| *end != UNBOUNDED),
            first_log: ledger.first_log(),
            damage: damage.map(Box::new),
        },
    }
}
