//! The storage engine, which consists of the ledger table and the write cache (both behind one briefly held
//! lock), the journal and the flush thread. The server applies each batch of requests in one [`Turn`], and
//! the turn's changes are durable once its token is completed. The engine must never know about sockets or
//! wire formats, and must never block while holding its lock.

mod adoption;
pub(crate) mod background;
mod capacity;
#[cfg(test)]
mod checkpoint_tests;
mod checkpointer;
pub(crate) mod compaction;
#[cfg(test)]
mod crash_tests;
pub(crate) mod damage;
#[cfg(test)]
mod damage_tests;
mod dirs;
mod disk;
mod flush;
mod flush_pace;
mod gauges;
pub(crate) mod gc;
mod listing;
mod load;
mod log_index;
mod mode;
mod open;
mod presence;
#[cfg(test)]
mod presence_tests;
mod read;
mod read_ahead;
pub(crate) mod scrub;
pub(crate) mod sharing;
#[cfg(test)]
mod sharing_tests;
mod space;
mod space_report;
#[cfg(test)]
mod space_report_tests;
#[cfg(test)]
mod space_tests;
#[cfg(test)]
mod sync_failure_tests;
mod synced_mark;
#[cfg(test)]
mod tests;
mod turn;
mod waiters;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

pub(crate) use self::capacity::Capacity;
use self::capacity::ShardCapacity;
use self::damage::DamageTracker;
use self::dirs::Dirs;
pub(crate) use self::disk::Disk;
use self::disk::OpenLog;
use self::flush::FlushSignal;
pub(crate) use self::listing::{LedgerSummary, LogSummary, Page};
pub use self::mode::{Mode, ReadOnlyReason};
use self::presence::DirMonitor;
pub(crate) use self::read::{EntryLocation, Lookup, is_entry};
pub(crate) use self::scrub::Findings;
pub(crate) use self::scrub::ScrubCounts;
pub(crate) use self::space_report::SpaceReport;
pub(crate) use self::turn::{Add, Turn, WriteRejected};
use self::waiters::Waiters;
pub(crate) use self::waiters::{LacWait, LedgerEvent};
use crate::cache::{ReadCache, WriteCache};
use crate::checkpoint::LogRow;
use crate::error::FatalError;
use crate::index::Ledgers;
use crate::journal::{DeviceOptions, Journal};
use crate::metrics::Metrics;

/// The size limits and journal options of the storage engine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) write_cache_bytes: usize,
    pub(crate) read_cache_bytes: usize,
    pub(crate) journal_bytes: u64,
    pub(crate) segment_bytes: u64,
    pub(crate) journal_device: DeviceOptions,
    /// Free disk space below which the bookie becomes read-only.
    pub(crate) free_bytes_min: u64,
}

/// Bytes charged to the write cache for each entry in addition to its body. This covers the request around the body, which
/// stays in the receive buffer, and the entry's slots in its generation, the journal's placements and the flush. Those
/// are vectors, which may be half empty.
pub(crate) const ENTRY_OVERHEAD_BYTES: usize = 256;

/// Maximum number of ledgers or entry logs visited each time the engine lock is taken.
const LEDGERS_PER_TURN: usize = 512;

/// The state protected by the engine lock.
struct State {
    ledgers: Ledgers,
    cache: WriteCache,
    logs: HashMap<u64, OpenLog>,
    /// Entry logs that the checkpoint lists but that could not be opened. They stay listed until the lost entries
    /// are restored, because their disk may return.
    damaged_logs: Vec<LogRow>,
    /// Ids of open entry logs that have lost entries. Their files are kept until the lost entries are restored.
    incomplete_logs: Vec<u64>,
    next_log: u64,
    /// Number of bytes written to the journal since the last checkpoint started.
    journal_bytes: u64,
    /// Whether acknowledged journal records may be missing, in which case no entry may be reported as absent.
    incomplete: bool,
    mode: Mode,
    waiters: Waiters,
    /// Number of bytes that may still be accepted before the next free-space check.
    space_credit: u64,
    /// The corresponding number of bytes for high-priority adds, which may also use half of the reserve.
    priority_credit: u64,
}

/// The storage engine of a bookie. `T` is a completion token, which the engine hands back once the journal
/// records submitted with it are durable.
pub(crate) struct Engine<T> {
    disk: Disk,
    dirs: Dirs,
    presence: DirMonitor,
    limits: Limits,
    /// Empty if the bookie may use its whole ledger disks.
    capacity: OnceLock<ShardCapacity>,
    state: Mutex<State>,
    journal: Journal<T>,
    /// The journal sequence number that was last written to the mark in a ledger directory.
    marked_sequence: AtomicU64,
    cache_permits: Arc<Semaphore>,
    reads: Arc<ReadCache>,
    /// Number of read-ahead jobs that are reading from the disk.
    reads_ahead: AtomicUsize,
    /// Whether all ledger directories are on the journal's device.
    shares_journal_disk: bool,
    retired: compaction::RetiredLogs,
    flush: FlushSignal,
    failed: watch::Sender<Option<FatalError>>,
    metrics: Arc<Metrics>,
    mode: watch::Sender<Mode>,
    pub(crate) findings: Findings,
    damage: DamageTracker,
    /// The time at which a rebalance last moved a ledger off this bookie.
    last_move: Mutex<Option<Duration>>,
}

impl<T: Send + 'static> Engine<T> {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("the engine lock is not poisoned")
    }

    fn last_move(&self) -> MutexGuard<'_, Option<Duration>> {
        self.last_move.lock().expect("the lock of the last move is not poisoned")
    }

    /// Waits for `bytes` of write cache capacity (see [`ENTRY_OVERHEAD_BYTES`]), which applies backpressure
    /// to clients when the cache is full. `bytes` must not exceed half of the cache. Returns `None` if the
    /// disks are full and no flush can free capacity; the caller must then reject the adds. Cancel-safe.
    pub(crate) async fn reserve_cache(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let permits = self.limits.cache_permits_for(bytes);
        if let Ok(permit) = self.cache_permits.clone().try_acquire_many_owned(permits) {
            return Some(permit);
        }
        // The cache can fill up before a flush is triggered automatically, so request a flush here.
        self.flush.request();
        let begun = self.metrics.now();
        let mut mode = self.mode();
        let permit = tokio::select! {
            biased;
            permit = self.cache_permits.clone().acquire_many_owned(permits) => {
                Some(permit.expect("the write cache semaphore is never closed"))
            }
            _ = mode.wait_for(|mode| mode.is_exhausted()) => None,
        };
        self.metrics.storage.throttled_requests.add(1);
        self.metrics.storage.throttled.succeeded(self.metrics.now() - begun, 1);
        permit
    }

    /// Lets a task of the current runtime write the journal's small batches. Blocks while the journal is being written.
    pub(crate) fn start_journal_task(&self) {
        self.journal.start_task();
    }

    /// Writes and syncs some accepted records and completes their tokens. Returns false if
    /// there was nothing to do. Used only with an engine that has no threads. Blocks on disk I/O.
    pub(crate) fn step_journal(&self) -> bool {
        self.journal.step()
    }

    pub(crate) fn journal_dir(&self) -> &std::path::Path {
        &self.disk.journal_dir
    }

    /// Returns the journal sequence number of the most recently accepted record.
    pub(crate) fn last_accepted(&self) -> u64 {
        self.journal.queue.last_assigned()
    }

    /// Returns whether all journal records up to the sequence number `accepted` are durable.
    pub(crate) fn is_durable(&self, accepted: u64) -> bool {
        self.journal.queue.durable() >= accepted
    }

    /// Locks the engine to process one batch of requests.
    pub(crate) fn turn(&self) -> Turn<'_, T> {
        Turn::new(self)
    }

    /// Returns a watch of the engine's first fatal error, after which no more requests are acknowledged. The
    /// value is `None` until such an error occurs.
    pub(crate) fn failure(&self) -> watch::Receiver<Option<FatalError>> {
        self.failed.subscribe()
    }

    /// Flushes all entries to entry logs and stops the engine's threads. The caller must have stopped sending
    /// requests. Blocks on disk I/O.
    pub(crate) fn close(&self) -> Result<(), FatalError> {
        self.flush.stop();
        // Entries that do not fit on a full disk stay in the journal.
        let flushed = self.flush_now().map(drop);
        self.journal.stop();
        let failed = self.failed.borrow().clone();
        failed.map_or(flushed, Err)
    }

    /// Stops the engine's threads without flushing, like a crash. Waits for the journal's threads, because
    /// another bookie may use the directory afterwards. Blocks until the queued records have been written.
    pub(crate) fn abandon(&self) {
        self.flush.stop();
        self.journal.stop();
    }
}
