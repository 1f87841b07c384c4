//! Records how much scrubbing has read, and which damaged entries it has found, since the bookie started.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use magnetar_proto_base::ids::{EntryId, LedgerId};

/// Maximum number of damaged entries that are recorded.
const DAMAGED_MAX: usize = 10_000;

/// The counters of scrubbing and the list of damaged entries. Safe to read while scrubbing runs.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    scrubbed_entries: AtomicU64,
    scrubbed_bytes: AtomicU64,
    scrub_passes: AtomicU64,
    damaged_count: AtomicU64,
    damaged: Mutex<BTreeMap<(LedgerId, EntryId), u64>>,
}

/// The scrubbing counters since the bookie started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubCounts {
    /// Number of entries whose checksums were verified in the background, summed over all passes.
    pub scrubbed_entries: u64,
    /// Total size of the verified entries' records, in bytes.
    pub scrubbed_bytes: u64,
    /// Number of completed passes over all entry logs.
    pub scrub_passes: u64,
    /// Number of distinct live entries found damaged.
    pub damaged_entries: u64,
}

fn add(counter: &AtomicU64, n: u64) {
    counter.fetch_add(n, Ordering::Relaxed);
}

impl Findings {
    pub(crate) fn counts(&self) -> ScrubCounts {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        ScrubCounts {
            scrubbed_entries: read(&self.scrubbed_entries),
            scrubbed_bytes: read(&self.scrubbed_bytes),
            scrub_passes: read(&self.scrub_passes),
            damaged_entries: read(&self.damaged_count),
        }
    }

    /// Returns the first 10,000 damaged entries found, sorted by ledger id and entry id, each with the id of
    /// its entry log.
    pub(crate) fn damaged(&self) -> Vec<(LedgerId, EntryId, u64)> {
        let damaged = self.damaged.lock().expect("the damaged entry list lock is not poisoned");
        damaged.iter().map(|((ledger, entry), log)| (*ledger, *entry, *log)).collect()
    }

    pub(crate) fn count_scrubbed(&self, entries: u64, bytes: u64) {
        add(&self.scrubbed_entries, entries);
        add(&self.scrubbed_bytes, bytes);
    }

    pub(crate) fn count_scrub_pass(&self) {
        add(&self.scrub_passes, 1);
    }

    /// Records a damaged entry. Returns false if the entry was already recorded or the list is full.
    pub(crate) fn note_damaged(&self, ledger: LedgerId, entry: EntryId, log: u64) -> bool {
        let mut damaged = self.damaged.lock().expect("the damaged entry list lock is not poisoned");
        if damaged.len() >= DAMAGED_MAX || damaged.insert((ledger, entry), log) == Some(log) {
            return false;
        }
        add(&self.damaged_count, 1);
        true
    }
}
