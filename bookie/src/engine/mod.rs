//! The storage engine: the ledger table and the write cache behind one short lock, the journal and the flush thread.
//! The server applies a batch of requests in one [`Turn`]; what a turn accepted is durable when its token completes. It
//! must never know of sockets or wire formats, and never wait for anything while it holds its lock.

pub(crate) mod background;
#[cfg(test)]
mod checkpoint_tests;
mod checkpointer;
pub(crate) mod compaction;
#[cfg(test)]
mod crash_tests;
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
mod space;
mod space_report;
#[cfg(test)]
mod space_report_tests;
#[cfg(test)]
mod space_tests;
#[cfg(test)]
mod sync_failure_tests;
#[cfg(test)]
mod tests;
mod turn;
mod waiters;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use self::dirs::Dirs;
pub(crate) use self::disk::Disk;
use self::disk::OpenLog;
use self::flush::FlushSignal;
pub(crate) use self::listing::{LedgerFacts, LogFacts};
pub use self::mode::{Mode, ReadOnlyReason};
use self::presence::Presence;
pub(crate) use self::read::{Lookup, Place, is_entry};
pub(crate) use self::scrub::Findings;
pub(crate) use self::scrub::ScrubCounts;
pub(crate) use self::space_report::{LedgerReport, LogReport, SpaceReport};
pub(crate) use self::turn::{Add, Refused, Turn};
use self::waiters::Waiters;
pub(crate) use self::waiters::{LacWait, News};
use crate::cache::{ReadCache, WriteCache};
use crate::checkpoint::LogRow;
use crate::error::FatalError;
use crate::index::Ledgers;
use crate::journal::{DeviceOptions, Journal};
use crate::metrics::Metrics;

/// Sizes that the engine keeps to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) write_cache_bytes: usize,
    pub(crate) read_cache_bytes: usize,
    pub(crate) journal_bytes: u64,
    pub(crate) segment_bytes: u64,
    pub(crate) journal_device: DeviceOptions,
    /// Free space of a disk below which the bookie goes read-only.
    pub(crate) free_bytes_min: u64,
}

/// Bytes that an entry takes in the write cache beside its body: slots of map and vector, and its share of the index.
pub(crate) const ENTRY_OVERHEAD_BYTES: usize = 64;

/// Ledgers, or logs, visited under one hold of the engine's lock.
const LEDGERS_PER_TURN: usize = 512;

/// Everything the lock guards.
struct State {
    ledgers: Ledgers,
    cache: WriteCache,
    logs: HashMap<u64, OpenLog>,
    /// Logs of the checkpoint that could not be opened. While there is one, no entry can be called absent.
    damaged_logs: Vec<LogRow>,
    /// Open logs that may once have held more entries than can be found in them: as long as one of them is open, no
    /// entry can be called absent either.
    incomplete_logs: Vec<u64>,
    next_log: u64,
    /// Bytes journalled since the last checkpoint began.
    journal_bytes: u64,
    /// Acknowledged journal records are missing: no entry can be called absent.
    incomplete: bool,
    mode: Mode,
    waiters: Waiters,
    /// Bytes that may be accepted until the free space is looked at again.
    space_credit: u64,
}

/// `T` is handed back when the records submitted with it are durable.
pub(crate) struct Engine<T> {
    disk: Disk,
    dirs: Dirs,
    presence: Presence,
    limits: Limits,
    state: Mutex<State>,
    journal: Journal<T>,
    room: Arc<Semaphore>,
    reads: Arc<ReadCache>,
    flush: FlushSignal,
    failed: watch::Sender<Option<FatalError>>,
    metrics: Arc<Metrics>,
    mode: watch::Sender<Mode>,
    pub(crate) findings: Findings,
}

impl<T: Send + 'static> Engine<T> {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nothing panics while holding the engine's lock")
    }

    /// Waits until the write cache has room for `bytes` (see [`ENTRY_OVERHEAD_BYTES`]), at most half of the cache: this
    /// is how a full cache slows clients down. `None` when the disks are full, so that no flush can make room: the adds
    /// must be refused. Cancel-safe.
    pub(crate) async fn room(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let permits = u32::try_from(bytes).expect("a batch is bounded by the frame limit");
        if let Ok(room) = self.room.clone().try_acquire_many_owned(permits) {
            return Some(room);
        }
        // The cache can be full before a flush starts by itself.
        self.flush.request();
        let begun = self.metrics.now();
        let mut mode = self.mode();
        let room = tokio::select! {
            biased;
            room = self.room.clone().acquire_many_owned(permits) => {
                Some(room.expect("the engine never closes its room"))
            }
            _ = mode.wait_for(|mode| mode.is_exhausted()) => None,
        };
        self.metrics.storage.throttled_requests.add(1);
        self.metrics.storage.throttled.succeeded(self.metrics.now() - begun, 1);
        room
    }

    /// Of an engine without threads: makes durable what was accepted, at most a batch, and completes its tokens; false
    /// when there is nothing to do. Blocks.
    pub(crate) fn step_journal(&self) -> bool {
        self.journal.step()
    }

    /// The place in the journal of what was accepted last.
    pub(crate) fn last_accepted(&self) -> u64 {
        self.journal.queue.last_assigned()
    }

    /// Whether everything up to this place is durable.
    pub(crate) fn is_durable(&self, accepted: u64) -> bool {
        self.journal.queue.durable() >= accepted
    }

    /// Takes the lock for one batch of requests.
    pub(crate) fn turn(&self) -> Turn<'_, T> {
        Turn::new(self)
    }

    /// The first failure after which nothing is answered any more; `None` until then.
    pub(crate) fn failure(&self) -> watch::Receiver<Option<FatalError>> {
        self.failed.subscribe()
    }

    /// Flushes everything into logs, then ends the threads. Blocks. The caller has stopped all requests.
    pub(crate) fn close(&self) -> Result<(), FatalError> {
        self.flush.stop();
        // What a full disk does not take stays in the journal.
        let flushed = self.flush_now().map(drop);
        self.journal.stop();
        let failed = self.failed.borrow().clone();
        failed.map_or(flushed, Err)
    }

    /// Ends the threads without flushing, as a crash does. Waits for those of the journal, because another bookie may
    /// use the directory afterwards; blocks for as long as the disk takes to write what is queued.
    pub(crate) fn abandon(&self) {
        self.flush.stop();
        self.journal.stop();
    }
}
