//! Adds new entry logs to the index and finds the live entries of a log. Both operations release the engine
//! lock between small batches.

use std::sync::Arc;

use magnetar_proto_base::ids::{EntryId, LedgerId};

use super::disk::OpenLog;
use super::{Engine, State, is_entry};
use crate::body::Body;
use crate::entry_log::{Log, OpenError, Run, Unreadable};
use crate::index::{Offsets, Part, Slot};

/// Maximum number of runs processed each time the engine lock is taken.
pub(super) const RUNS_PER_TURN: usize = 512;

/// A read cursor over consecutive live entries of one ledger in an entry log.
pub(super) struct LiveRange {
    pub(super) ledger: LedgerId,
    /// The next entry to read.
    pub(super) from: EntryId,
    part: Part,
    pub(super) log: Arc<Log>,
}

impl LiveRange {
    pub(super) fn new(ledger: LedgerId, part: Part, log: Arc<Log>) -> Self {
        LiveRange { ledger, from: part.first(), part, log }
    }

    fn is_done(&self) -> bool {
        self.from > self.part.last()
    }

    /// Reads the next entries: at least one, and up to about `bytes_max` bytes. Returns an error if the first
    /// entry is unreadable. Blocks on disk I/O.
    pub(super) fn read(&self, bytes_max: usize) -> Result<Vec<Body>, Unreadable> {
        let stretch = (self.part.last().0 - self.from.0 + 1).min(ENTRIES_PER_READ);
        let slot_at = self.log.slot_at(self.part.slot_of(self.from));
        let extent = self.log.extent(slot_at, stretch, bytes_max)?;
        let mut bodies = self.log.load_bodies(&extent, &Arc::default(), &|| false)?;
        let numbered = bodies.iter().zip(self.from.0..);
        let sound =
            numbered.take_while(|(body, entry)| is_entry(&body.head, self.ledger, EntryId(*entry))).count();
        bodies.truncate(sound);
        if bodies.is_empty() { Err(Unreadable::Damaged { offset: slot_at }) } else { Ok(bodies) }
    }
}

/// Maximum number of entries in one read.
const ENTRIES_PER_READ: u64 = 512;

/// A queue of live entry ranges to read in order. The ranges before index `next` are finished.
pub(super) struct LiveParts {
    parts: Vec<LiveRange>,
    next: usize,
}

impl LiveParts {
    pub(super) fn new(parts: Vec<LiveRange>) -> Self {
        LiveParts { parts, next: 0 }
    }

    /// Returns the next unfinished range, skipping the ledgers for which `wanted` returns false. Returns
    /// `None` when all ranges are finished.
    pub(super) fn next(&mut self, wanted: impl Fn(LedgerId) -> bool) -> Option<&mut LiveRange> {
        let is_left = |live: &LiveRange| !live.is_done() && wanted(live.ledger);
        self.next += self.parts[self.next..].iter().position(is_left).unwrap_or(self.parts.len() - self.next);
        self.parts.get_mut(self.next)
    }
}

/// Slots whose offsets must be read from disk outside the engine lock. Each slot keeps its entry log open
/// until then.
pub(super) struct PendingSlots(Vec<(Slot, Arc<Log>)>);

impl PendingSlots {
    /// Reads the offset in each slot, and logs and skips unreadable slots. Blocks on disk I/O.
    pub(super) fn read(self) -> Offsets {
        let mut offsets = Offsets::default();
        for (slot, log) in self.0 {
            match log.offset(slot.slot) {
                Ok(offset) => offsets.insert(slot, offset),
                Err(error) => {
                    tracing::warn!(
                        log = log.id,
                        %error,
                        "could not read an offset slot of an entry log; the log's live size is estimated \
                         instead"
                    )
                }
            }
        }
        offsets
    }
}

impl State {
    /// Allocates an entry log id that is higher than all earlier ids. If two logs hold the same entry, the
    /// copy in the log with the higher id wins, so a log that gets its id later must hold the newer copies.
    pub(super) fn take_log_id(&mut self) -> u64 {
        self.next_log += 1;
        self.next_log - 1
    }

    /// Leaves out the slots whose distances are not the sizes of entries. The sizes of their parts are estimated instead.
    pub(super) fn offsets(&self, slots: &[Slot]) -> PendingSlots {
        let log = |slot: &Slot| Some((*slot, self.logs.get(&u64::from(slot.log))?.log.clone()));
        PendingSlots(slots.iter().filter_map(log).filter(|(_, log)| log.has_plain_slots()).collect())
    }
}

impl State {
    /// Returns the parts of `run` for which the index still points to `log`.
    fn live_parts(&self, log: &Arc<Log>, run: &Run) -> impl Iterator<Item = LiveRange> {
        let ledger = self.ledgers.get(run.ledger);
        let parts = ledger.map_or(&[][..], |ledger| ledger.runs().within(run.first, run.last()));
        let parts = parts.iter().filter(|part| part.log() == log.id);
        parts.map(|part| LiveRange::new(run.ledger, *part, log.clone()))
    }
}

impl<T: Send + 'static> Engine<T> {
    /// Returns the live entry ranges of an entry log, sorted by ledger id and entry id. Blocks on disk I/O.
    pub(super) fn live_ranges(&self, log: &Arc<Log>) -> Result<Vec<LiveRange>, OpenError> {
        let mut live = Vec::new();
        for runs in log.runs()?.chunks(RUNS_PER_TURN) {
            let state = self.lock();
            for run in runs {
                live.extend(state.live_parts(log, run));
            }
        }
        Ok(live)
    }

    /// Adds an entry log to the index. The caller must hold the
    /// flush lock. Index parts are added and moved only under that lock, so the offsets read before
    /// overlapping parts are trimmed stay valid. Blocks on disk I/O.
    pub(super) fn index_log(&self, open: OpenLog, runs: &[Run]) {
        let log = open.log.clone();
        let replaced = self.lock().logs.insert(log.id, open);
        assert!(replaced.is_none(), "a flush must not reuse the id of an open entry log");
        for runs in runs.chunks(RUNS_PER_TURN) {
            let pending = {
                let state = self.lock();
                state.offsets(&state.ledgers.slots_to_cut(&log, runs))
            };
            let offsets = pending.read();
            self.lock().ledgers.add_runs(&log, runs, &offsets);
        }
    }
}
