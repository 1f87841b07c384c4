//! The ledger table: what this bookie knows of each ledger, and in which logs its entries lie. The engine owns it
//! behind its lock; the start rebuilds it from the checkpoint, the logs' runs and the journal. It must never say that
//! an entry is absent when it is only unreadable: it knows places, not contents.
//!
//! It also knows at any moment exactly how much of each log is live: a deleted or replaced entry counts as dead at
//! once.
//!
//! Memory, measured with a million ledgers (`tests.rs`): 109 bytes a ledger with its entries in one log (72 of them are
//! [`Ledger`], with its only [`Part`] inside; the rest are hash maps), 95 more when a second log comes, then 24 to 29 a
//! log: 252 with 4 logs, 398 with 10. Nothing an entry. A master key is kept once, however many ledgers have it; where
//! each ledger has its own, it is 77 bytes more.

mod keys;
mod ledger;
mod part;
mod runs;
mod table;
#[cfg(test)]
mod tests;
mod usage;

use magnetar_proto_base::ids::LedgerId;

use self::keys::Keys;
pub(crate) use self::ledger::Ledger;
pub(crate) use self::part::{Offsets, Part, Slot};
use self::table::Table;
pub(crate) use self::usage::LogUse;
use self::usage::Usage;
use crate::checkpoint::LedgerRow;
use crate::entry_log::{Log, Run};

/// All ledgers of the bookie.
#[derive(Debug, Default)]
pub(crate) struct Ledgers {
    table: Table,
    keys: Keys,
    usage: Usage,
    /// Forgotten ledgers that a checkpoint may still name.
    gone: Vec<LedgerId>,
}

/// The ledger was first seen with another master key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WrongKey;

impl Ledgers {
    /// All known ledgers, with those that are remembered only to refuse adds.
    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    pub(crate) fn get(&self, ledger: LedgerId) -> Option<&Ledger> {
        self.table.get(ledger)
    }

    /// The ledger, made known if it was not.
    pub(crate) fn ensure(&mut self, ledger: LedgerId) -> &mut Ledger {
        self.table.ensure(ledger)
    }

    /// The ledger, made known if it was not, and whether `key` became its master key just now.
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

    /// Makes `key` the ledger's master key, unless it has one.
    pub(crate) fn restore_key(&mut self, ledger: LedgerId, key: &[u8; 20]) {
        // A journal cannot contradict the checkpoint: an add with another key was refused.
        let _ = self.admit(ledger, key);
    }

    /// The ledger of a run, unless it was deleted. A ledger is known from before its first entry is flushed until it is
    /// deleted, so runs of unknown ledgers are dead.
    fn alive(&self, run: &Run) -> Option<&Ledger> {
        self.table.get(run.ledger).filter(|ledger| ledger.deleted_ms().is_none())
    }

    /// The slots whose offsets [`Ledgers::add_runs`] needs for these runs.
    pub(crate) fn slots_to_cut(&self, log: &Log, runs: &[Run]) -> Vec<Slot> {
        let ledgers = runs.iter().filter_map(|run| Some((run, self.alive(run)?)));
        ledgers.flat_map(|(run, ledger)| ledger.runs.slots_to_cut(Part::new(log, run))).collect()
    }

    /// Adds the runs of a log. Of an entry that several logs hold, the copy in the log with the highest id counts.
    /// Where an offset is missing, the bytes on both sides of a cut are estimated.
    pub(crate) fn add_runs(&mut self, log: &Log, runs: &[Run], offsets: &Offsets) {
        for run in runs {
            if self.alive(run).is_some() {
                let ledger = self.table.ensure(run.ledger);
                ledger.note_entry(run.last());
                ledger.runs.add(Part::new(log, run), offsets, &mut self.usage);
            }
        }
    }

    /// Moves entries to `log`, which holds a copy of live entries of the logs `from`.
    pub(crate) fn move_runs(&mut self, log: &Log, runs: &[Run], from: &[u64]) {
        for run in runs {
            if let Some(ledger) = self.table.get_mut(run.ledger) {
                ledger.runs.move_to(&Part::new(log, run), from, &mut self.usage);
            }
        }
    }

    /// Restores a ledger from a checkpoint.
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
        if let Some(key) = &row.master_key {
            self.restore_key(row.ledger, key);
        }
        self.table.ensure(row.ledger).recorded();
    }

    /// Drops a ledger and all its entries. One that was fenced is remembered as deleted at `now_ms`.
    pub(crate) fn forget(&mut self, ledger: LedgerId, now_ms: u64) {
        let Some(old) = self.table.remove(ledger) else { return };
        for part in old.runs.parts() {
            self.usage.remove(part);
        }
        match (old.fenced(), old.deleted_ms()) {
            (Some(sequence), None) => {
                let memory = self.table.ensure(ledger);
                memory.fence(sequence);
                memory.set_deleted_ms(now_ms);
                memory.set_key(old.key());
            }
            _ => {
                self.gone.push(ledger);
                old.key().into_iter().for_each(|key| self.keys.release(key));
            }
        }
    }

    /// Drops a ledger's entries, and keeps what else is known of it.
    pub(crate) fn empty(&mut self, ledger: LedgerId) {
        if let Some(known) = self.table.get_mut(ledger) {
            let runs = std::mem::take(&mut known.runs);
            runs.parts().iter().for_each(|part| self.usage.remove(part));
        }
    }

    /// The ledgers that the next checkpoint must no longer name. Those that are known again are marked as changed.
    pub(crate) fn take_gone(&mut self) -> Vec<LedgerId> {
        let gone = std::mem::take(&mut self.gone);
        gone.iter().for_each(|ledger| self.mark_changed(*ledger));
        gone
    }

    /// Undoes [`take_gone`](Self::take_gone): the checkpoint was not written.
    pub(crate) fn put_back_gone(&mut self, gone: Vec<LedgerId>) {
        self.gone.extend(gone);
    }

    /// Has the next checkpoint include this ledger, because the last one was not written.
    pub(crate) fn mark_changed(&mut self, ledger: LedgerId) {
        if let Some(known) = self.table.get_mut(ledger) {
            known.mark_changed();
        }
    }

    /// Visits ledgers like [`Ledgers::walk`], and gives the row of each that has changed, or with `all` of each, to
    /// `take`, which also learns whether it has changed. They then count as unchanged.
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
                take(row(&self.keys, ledger), changed);
                ledger.recorded();
            }
        }
        next
    }

    /// The ledgers in the next `max` places from `from` on (0 to begin), and where to go on; `None` at the end. A walk
    /// in several steps sees every ledger that is there from its beginning to its end once.
    pub(crate) fn walk(&self, from: usize, max: usize) -> (impl Iterator<Item = &Ledger>, Option<usize>) {
        self.table.walk(from, max)
    }

    /// How much of a log is live.
    pub(crate) fn use_of(&self, log: u64) -> LogUse {
        self.usage.of(log)
    }
}

/// The ledger's row in a checkpoint.
fn row(keys: &Keys, ledger: &Ledger) -> LedgerRow {
    LedgerRow {
        ledger: ledger.id,
        fenced: ledger.fenced().is_some(),
        master_key: ledger.key().map(|key| *keys.get(key)),
        last_add_confirmed: ledger.last_add_confirmed(),
        explicit_lac: ledger.explicit_lac().cloned(),
        deleted_ms: ledger.deleted_ms(),
    }
}
