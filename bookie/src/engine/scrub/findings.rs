//! Counts what scrubbing has read and found since the bookie started, and queues the entry logs that it must verify
//! at once.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use tokio::sync::Notify;

/// The counters of scrubbing and its queue of suspect logs. Safe to use while scrubbing runs.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    scrubbed_entries: AtomicU64,
    scrubbed_bytes: AtomicU64,
    scrub_passes: AtomicU64,
    damaged_count: AtomicU64,
    suspect_logs: Mutex<BTreeSet<u64>>,
    suspected: Notify,
}

/// The scrubbing counters since the bookie started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ScrubCounts {
    /// Number of entries whose checksums were verified in the background, summed over all passes.
    pub(crate) scrubbed_entries: u64,
    /// Total size of the verified entries' records, in bytes.
    pub(crate) scrubbed_bytes: u64,
    /// Number of completed passes over all entry logs.
    pub(crate) scrub_passes: u64,
    /// Number of distinct live entries found damaged.
    pub(crate) damaged_entries: u64,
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

    pub(crate) fn count_scrubbed(&self, entries: u64, bytes: u64) {
        add(&self.scrubbed_entries, entries);
        add(&self.scrubbed_bytes, bytes);
    }

    pub(crate) fn count_scrub_pass(&self) {
        add(&self.scrub_passes, 1);
    }

    pub(crate) fn count_damaged(&self) {
        add(&self.damaged_count, 1);
    }

    fn suspect_logs(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.suspect_logs.lock().expect("the lock of the suspect logs is not poisoned")
    }

    /// Requests that an entry log be verified at once.
    pub(crate) fn suspect(&self, log: u64) {
        self.suspect_logs().insert(log);
        self.suspected.notify_one();
    }

    /// Waits for a log that must be verified at once. Cancel-safe.
    pub(super) async fn next_suspect(&self) -> u64 {
        loop {
            if let Some(log) = self.suspect_logs().pop_first() {
                return log;
            }
            self.suspected.notified().await;
        }
    }
}
