//! Merges the short runs of quiet ledgers. Each entry of such a ledger is flushed to another entry log, so it costs a part
//! of the index and a disk read of its own.
//!
//! A sweep visits these ledgers in the order of their ids, in steps that each write one log. It copies single runs instead
//! of whole logs, so the long runs of busy ledgers stay where they are. The copied runs become dead space, which the rest
//! of compaction reclaims.
//!
//! A merge takes in an older run only if that run grows by at least half. A ledger therefore keeps a logarithmic number
//! of runs, and an entry is merged a logarithmic number of times.

use std::collections::{BTreeMap, HashSet};

use magnetar_proto_base::ids::LedgerId;

use super::choice::LIVE_BYTES_MAX;
use super::rewrite::{CompactError, Compaction};
use crate::engine::Engine;
use crate::engine::log_index::LiveRange;
use crate::entry_log::format::{RUN_BYTES, SLOT_BYTES};
use crate::index::Part;

/// A run is short if it is smaller than this, so that reading it wastes a part of a disk block.
const SHORT_BYTES: u64 = 4 << 10;

/// Minimum number of short runs in one merge.
const SHORT_RUNS_MIN: usize = 4;

/// A run of this size is read at nearly the full bandwidth of a disk, so it is not merged again.
const LONG_BYTES: u64 = 1 << 20;

/// Maximum number of runs that one step copies. This bounds the memory of a step.
const STEP_RUNS_MAX: usize = 1 << 18;

/// The progress of a sweep. The default value is a finished sweep.
#[derive(Default)]
pub(super) struct Sweep {
    /// The ledgers that are left, highest id first.
    ledgers: Vec<LedgerId>,
    /// The logs from which this sweep has copied runs.
    sources: HashSet<u64>,
}

impl Sweep {
    pub(super) fn is_finished(&self) -> bool {
        self.ledgers.is_empty()
    }

    /// Returns whether the next steps are likely to take more runs out of a log, so that rewriting it would be wasted.
    pub(super) fn is_emptying(&self, log: u64) -> bool {
        !self.is_finished() && self.sources.contains(&log)
    }
}

/// Returns the groups of adjacent parts that should each become one run, newest first.
fn groups(mut parts: &[Part], may_copy: impl Fn(&Part) -> bool) -> Vec<&[Part]> {
    let is_short = |part: &Part| part.bytes() < SHORT_BYTES;
    let mut groups = Vec::new();
    while let Some(newest) = parts.iter().rposition(|part| is_short(part) && may_copy(part)) {
        let mut oldest = newest;
        let mut bytes = parts[newest].bytes();
        while let Some(older) = parts[..oldest].last()
            && older.last().next() == parts[oldest].first()
            && older.bytes() <= 2 * bytes
            && older.bytes().max(bytes) < LONG_BYTES
            && may_copy(older)
        {
            oldest -= 1;
            bytes += older.bytes();
        }
        let group = &parts[oldest..=newest];
        if group.iter().filter(|part| is_short(part)).count() >= SHORT_RUNS_MIN {
            groups.push(group);
        }
        parts = &parts[..oldest];
    }
    groups
}

/// Returns the space that a group of parts takes in a new log.
fn merged_bytes(group: &[Part]) -> u64 {
    let bytes = group.iter().map(|part| part.bytes() + u64::from(part.count()) * SLOT_BYTES as u64);
    bytes.sum::<u64>() + RUN_BYTES as u64
}

impl<T: Send + 'static> Engine<T> {
    /// Finds the ledgers that have runs to merge. Takes time for every ledger, so call it on a blocking thread.
    pub(super) fn begin_sweep(&self) -> Sweep {
        let mut ledgers = self
            .collect_ledgers(|ledger| (ledger.runs().parts().len() >= SHORT_RUNS_MIN).then_some(ledger.id()));
        // A ledger may have thousands of parts, so the lock is taken for one ledger at a time.
        ledgers.retain(|id| {
            let state = self.lock();
            state.ledgers.get(*id).is_some_and(|ledger| !groups(ledger.runs().parts(), |_| true).is_empty())
        });
        ledgers.sort_unstable();
        ledgers.reverse();
        Sweep { ledgers, sources: HashSet::new() }
    }

    /// Starts the next step of a sweep. Returns `None`, and finishes the sweep, if no more runs can be merged within
    /// `free_bytes`. Blocks on disk I/O.
    pub(super) fn begin_merge(
        &self,
        sweep: &mut Sweep,
        unreadable: &HashSet<u64>,
        free_bytes: u64,
    ) -> Result<Option<Compaction>, CompactError> {
        let log = self.take_compaction_log_id();
        // A merge frees nothing at first, so it must not use the reserve or exceed the capacity.
        let mut bytes_left = LIVE_BYTES_MAX.min(free_bytes).min(self.lock().space_credit);
        let mut sources = BTreeMap::new();
        let mut live = Vec::new();
        'step: while let Some(&ledger) = sweep.ledgers.last() {
            let state = self.lock();
            let parts = state.ledgers.get(ledger).map_or(&[][..], |known| known.runs().parts());
            // A log that was flushed meanwhile has a higher id, so its entries would override their new copies.
            let may_copy = |part: &Part| {
                part.log() < log && state.may_drop(part.log()) && !unreadable.contains(&part.log())
            };
            for group in groups(parts, may_copy) {
                let bytes = merged_bytes(group);
                if bytes > bytes_left || live.len() >= STEP_RUNS_MAX {
                    break 'step;
                }
                bytes_left -= bytes;
                for part in group {
                    let open = state.logs.get(&part.log());
                    let source = &open.expect("an entry log stays open while the index refers to it").log;
                    sources.entry(source.id).or_insert_with(|| source.clone());
                    live.push(LiveRange::new(ledger, *part, source.clone()));
                }
            }
            sweep.ledgers.pop();
        }
        if live.is_empty() {
            *sweep = Sweep::default();
            return Ok(None);
        }
        sweep.sources.extend(sources.keys().copied());
        self.create_compaction(log, sources.into_values().collect(), live).map(Some)
    }
}
