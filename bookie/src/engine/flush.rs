//! Runs the flush thread. A flush writes the write cache's active generation to an entry log, or
//! [adopts](super::adoption) its journal segments. It then updates the checkpoint, and frees the journal
//! segments that the checkpoint covers. Each step is durable before the next step starts.

use tokio::sync::watch;

use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

use magnetar_common::sizes::ORDINARY_FRAME_BYTES_MAX;

use super::adoption::Unflushed;
use super::checkpointer::{CheckpointOutcome, Checkpointer, JournalCoverage};
use super::disk::OpenLog;
use super::flush_pace::FlushPace;
use super::{Engine, Limits, State};
use crate::cache::Generation;
use crate::entry_log::{self, Run};
use crate::error::FatalError;

/// The state used to wake, pace and serialise flushes.
pub(super) struct FlushSignal {
    state: Mutex<Signal>,
    changed: Condvar,
    /// The flush lock, held during a whole flush and while entry logs are replaced or removed, so that these
    /// operations never overlap.
    progress: Mutex<FlushProgress>,
    /// Number of threads waiting for the `progress` lock.
    lock_waiters: AtomicUsize,
    /// Whether a generation could not be flushed and is waiting for disk space.
    stuck: AtomicBool,
    /// Whether the flush thread is currently running a flush.
    running: watch::Sender<bool>,
}

/// The progress of flushes and checkpoints, protected by the flush lock.
pub(super) struct FlushProgress {
    covered: JournalCoverage,
    checkpointer: Checkpointer,
    /// A generation that was taken from the write cache but could not yet be written to an entry log.
    pending: Option<FlushJob>,
    unflushed: Unflushed,
}

/// The speed at which a generation is written to its entry log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FlushSpeed {
    /// Writes are spread over time; see [`super::flush_pace`].
    Paced,
    /// Writes run at full speed because a caller is waiting for the flush.
    Unthrottled,
}

/// A generation that has been taken from the write cache to be flushed.
pub(super) struct FlushJob {
    pub(super) generation: Arc<Generation>,
    /// The sequence number of the last journal record that the generation covers.
    pub(super) sequence: u64,
    /// The id of the entry log to write.
    pub(super) log: u64,
    /// Whether the journal was asked to end its segment after the generation's last record.
    pub(super) ends_segment: bool,
}

impl FlushProgress {
    /// Creates the progress state after startup. `pending` is a replayed generation that could not be flushed
    /// for lack of space.
    pub(super) fn new(
        covered: JournalCoverage,
        checkpointer: Checkpointer,
        pending: Option<FlushJob>,
    ) -> Self {
        FlushProgress { covered, checkpointer, pending, unflushed: Unflushed::default() }
    }
}

#[derive(Default)]
struct Signal {
    requested: bool,
    stopping: bool,
}

impl FlushSignal {
    pub(super) fn new(progress: FlushProgress) -> Self {
        FlushSignal {
            state: Mutex::default(),
            changed: Condvar::new(),
            lock_waiters: AtomicUsize::new(0),
            running: watch::Sender::new(false),
            stuck: AtomicBool::new(progress.pending.is_some()),
            progress: Mutex::new(progress),
        }
    }

    /// Returns whether a flush is waiting for disk space.
    pub(super) fn is_stuck(&self) -> bool {
        self.stuck.load(Ordering::Relaxed)
    }

    /// Waits for the running flush, if any, to finish, without speeding it up. Cancel-safe.
    pub(super) async fn ended(&self) {
        let mut running = self.running.subscribe();
        if *running.borrow_and_update() {
            // This cannot fail, because `self` keeps the sender alive.
            let _ = running.changed().await;
        }
    }

    /// Acquires the flush lock, which prevents further flushes while it is held. A running flush stops
    /// pausing and finishes at full speed.
    pub(super) fn hold(&self) -> MutexGuard<'_, FlushProgress> {
        self.lock_waiters.fetch_add(1, Ordering::Relaxed);
        {
            let _signal = self.state.lock().expect("the flush signal lock is not poisoned");
            self.changed.notify_one();
        }
        let progress = self.progress.lock().expect("the flush lock is not poisoned");
        self.lock_waiters.fetch_sub(1, Ordering::Relaxed);
        progress
    }

    /// Sleeps for `pause` and returns true. Returns false early if another flush is requested, the engine is
    /// stopping, or a thread is waiting for the flush lock.
    pub(super) fn linger(&self, pause: Duration) -> bool {
        let state = self.state.lock().expect("the flush signal lock is not poisoned");
        let idle = |state: &mut Signal| {
            !state.requested && !state.stopping && self.lock_waiters.load(Ordering::Relaxed) == 0
        };
        self.changed.wait_timeout_while(state, pause, idle).is_ok_and(|(_, waited)| waited.timed_out())
    }

    /// Requests a flush. If a flush is already running, the new flush starts after it.
    pub(super) fn request(&self) {
        let mut state = self.state.lock().expect("the flush signal lock is not poisoned");
        if !state.requested {
            state.requested = true;
            self.changed.notify_one();
        }
    }

    pub(super) fn stop(&self) {
        self.state.lock().expect("the flush signal lock is not poisoned").stopping = true;
        self.changed.notify_one();
    }

    /// Blocks until a flush is requested and returns true, or returns false if the flush thread must stop.
    fn wait(&self) -> bool {
        let mut state = self.state.lock().expect("the flush signal lock is not poisoned");
        loop {
            if state.stopping {
                return false;
            }
            if std::mem::take(&mut state.requested) {
                return true;
            }
            state = self.changed.wait(state).expect("the flush signal lock is not poisoned");
        }
    }
}

impl Limits {
    /// Returns the write cache capacity that adds of `bytes` take. A very large entry takes half of the cache at most, which
    /// starts a flush and leaves the other half to the other ledgers.
    pub(super) fn cache_permits_for(&self, bytes: usize) -> u32 {
        let is_large = bytes > ORDINARY_FRAME_BYTES_MAX;
        let charged = if is_large { bytes.min(self.write_cache_bytes / 2) } else { bytes };
        u32::try_from(charged).expect("the frame limit keeps the size of a batch within a u32")
    }
}

impl State {
    /// Returns whether a flush is due, either because half of the write cache is full (the other half
    /// receives entries during the flush) or because the journal is long enough to make a restart slow.
    pub(super) fn flush_is_due(&self, limits: &Limits) -> bool {
        self.cache.active.bytes() >= limits.write_cache_bytes / 2
            || self.journal_bytes >= limits.journal_bytes
    }
}

impl<T: Send + 'static> Engine<T> {
    /// Starts the flush thread, which runs until [`FlushSignal::stop`] is called or a flush fails. Requests a
    /// flush immediately if journal replay has already made one due.
    pub(super) fn start_flushing(self: &Arc<Self>) -> io::Result<()> {
        if self.lock().flush_is_due(&self.limits) {
            self.flush.request();
        }
        let engine = self.clone();
        std::thread::Builder::new().name("bookie-flush".into()).spawn(move || {
            while engine.flush.wait() {
                engine.flush.running.send_replace(true);
                let flushed = engine.flush(FlushSpeed::Paced);
                engine.flush.running.send_replace(false);
                // A full disk is not an error here. A later free-space check requests the flush again.
                if let Err(error) = flushed {
                    engine.fail(error);
                    return;
                }
            }
        })?;
        Ok(())
    }

    /// Records a fatal error, after which no more requests are acknowledged. Only the first error is kept.
    pub(crate) fn fail(&self, error: FatalError) {
        self.journal.queue.fail();
        self.failed.send_if_modified(|failed| {
            let first = failed.is_none();
            failed.get_or_insert(error);
            first
        });
    }

    /// Flushes all accepted entries and writes a checkpoint, if anything has changed. Returns false if the
    /// disks are full, in which case the entries stay in the journal. Blocks on disk I/O.
    pub(crate) fn flush_now(&self) -> Result<bool, FatalError> {
        self.flush(FlushSpeed::Unthrottled)
    }

    fn flush(&self, speed: FlushSpeed) -> Result<bool, FatalError> {
        // Wait for the running flush even if there is nothing new to flush, because the process may exit
        // after this call.
        let mut progress = self.flush.hold();
        // Flush the generation that was waiting for space first, and then the entries accepted since.
        let written = progress.pending.is_none() || self.flush_held(&mut progress, speed)?;
        let has_changes = {
            let state = self.lock();
            state.journal_bytes > 0 || !state.cache.active.is_empty()
        };
        if written && has_changes { self.flush_held(&mut progress, speed) } else { Ok(written) }
    }

    fn flush_held(&self, progress: &mut FlushProgress, speed: FlushSpeed) -> Result<bool, FatalError> {
        let begun = self.metrics.now();
        let result = self.flush_generation(progress, speed);
        self.metrics.storage.flush.ended(self.metrics.now() - begun, &result);
        result
    }

    /// Flushes the pending generation if there is one, or else the active generation, and writes a
    /// checkpoint. Returns false if the disks are full.
    fn flush_generation(&self, progress: &mut FlushProgress, speed: FlushSpeed) -> Result<bool, FatalError> {
        let taken = match progress.pending.take() {
            // Take a new log id. A compaction may have started since the failed attempt, and these entries
            // must be in a log with a higher id to override its copies.
            Some(taken) => FlushJob { log: self.lock().take_log_id(), ends_segment: false, ..taken },
            None => self.take_generation(self.expects_adoption(&mut progress.unflushed)),
        };
        let is_flushed = self.adopt(&taken, &mut progress.unflushed)? || self.write_sorted(&taken, speed)?;
        if !is_flushed {
            progress.pending = Some(taken);
            self.flush.stuck.store(true, Ordering::Relaxed);
            self.found_no_space();
            return Ok(false);
        }
        let sequence = taken.sequence;
        drop(taken);
        // Release the generation only after the log is indexed, so that a reader always finds each entry in
        // either the cache or the index.
        let released = self.lock().cache.release();
        drop(released);
        self.flush.stuck.store(false, Ordering::Relaxed);
        // A journal without threads makes progress only when it is stepped.
        while self.journal.step() {}
        let durable = self.journal.queue.wait_durable(sequence).map_err(|_| FatalError::Stopped)?;
        if durable < sequence {
            // The journal is waiting for disk space, which this flush may free. Make sure that another flush
            // runs to cover the remaining records.
            let mut state = self.lock();
            state.journal_bytes = state.journal_bytes.max(1);
        }
        assert!(
            durable >= progress.covered.sequence,
            "a checkpoint must cover at least the journal records that the previous checkpoint covered"
        );
        assert!(
            durable <= sequence && progress.pending.is_none(),
            "a checkpoint must not cover journal records whose entries are not in an entry log"
        );
        let floor = self.journal.files.floor(durable);
        progress.covered = JournalCoverage { sequence: durable, floor };
        let recorded = self.write_checkpoint(progress)?;
        if recorded {
            self.journal.files.free_below(floor).map_err(FatalError::journal)?;
        }
        Ok(recorded)
    }

    /// Writes a generation to a sorted entry log, and adds that to the index. Returns false if the disks are
    /// full.
    fn write_sorted(&self, job: &FlushJob, speed: FlushSpeed) -> Result<bool, FatalError> {
        if job.generation.is_empty() {
            return Ok(true);
        }
        let begun = self.metrics.now();
        let cache_bytes = self.limits.write_cache_bytes as u64;
        let bytes = job.generation.bytes() as u64;
        let generation_bytes = (cache_bytes / 2).min(cache_bytes.saturating_sub(bytes)).max(1);
        let pace = FlushPace { begun, bytes, generation_bytes };
        let written = self.write_log(job.log, &job.generation, &|written| match speed {
            FlushSpeed::Paced => self.keep_pace(&pace, written),
            FlushSpeed::Unthrottled => entry_log::CHUNK_BYTES,
        });
        self.metrics.storage.flush_log.ended(self.metrics.now() - begun, &written);
        let Some((open, runs)) = written? else { return Ok(false) };
        self.metrics.storage.flush_bytes.record(open.log.bytes);
        self.index_log(open, &runs);
        Ok(true)
    }

    /// Sleeps until the next piece of the entry log should be written, and returns the size of that piece.
    pub(super) fn keep_pace(&self, pace: &FlushPace, written: u64) -> usize {
        if self.cache_permits.available_permits() == 0 {
            // The write cache is full and adds are waiting for this flush, so write at full speed.
            return entry_log::CHUNK_BYTES;
        }
        let added = self.lock().cache.active.bytes() as u64;
        let (pause, piece) = pace.next(self.metrics.now(), written, added, self.journal_pause());
        if self.flush.linger(pause) { piece } else { entry_log::CHUNK_BYTES }
    }

    /// Returns how long a background writer should pause after each piece so that it does not delay journal
    /// syncs.
    pub(super) fn journal_pause(&self) -> Duration {
        self.journal.queue.sync_time.pause(self.metrics.now())
    }

    /// Returns whether the journal is syncing on the disk that has the entry logs.
    pub(super) fn is_journal_disk_busy(&self) -> bool {
        self.shares_journal_disk && !self.journal_pause().is_zero()
    }

    fn take_generation(&self, ends_segment: bool) -> FlushJob {
        let mut state = self.lock();
        state.journal_bytes = 0;
        // Clear the request, because adds have been requesting this same flush. A leftover request would
        // disable pacing and start another flush immediately.
        self.flush.state.lock().expect("the flush signal lock is not poisoned").requested = false;
        // Every entry in this generation, and every change to the ledger table so far, has a sequence number
        // no higher than this.
        let sequence = self.journal.queue.last_assigned();
        if ends_segment {
            self.journal.queue.end_segment();
        }
        FlushJob { generation: state.cache.swap(), sequence, log: state.take_log_id(), ends_segment }
    }

    /// Writes a generation to an entry log in one of the ledger directories. Returns `None` if all of them
    /// are full. Blocks on disk I/O.
    fn write_log(
        &self,
        log: u64,
        generation: &Generation,
        pace: entry_log::Pace<'_>,
    ) -> Result<Option<(OpenLog, Vec<Run>)>, FatalError> {
        let write = |dir| {
            let written = self.disk.write_log(dir, log, generation.sorted(), pace)?;
            self.check_ledger_dir(dir)?;
            Ok(written)
        };
        self.dirs.in_some_dir(log, entry_log::OpenError::io, write).map_err(FatalError::entry_log)
    }

    /// Writes the current entry logs and ledger states to the checkpoint copies. Returns false if no copy
    /// could be written for lack of space; the caller must then not remove any file that the previous
    /// checkpoint refers to. Blocks on disk I/O.
    ///
    /// Ledger rows may be newer than `progress.covered`. This is safe because ledger state only accumulates,
    /// so replaying a record again changes nothing. Replay may restore a deleted ledger, which garbage
    /// collection then removes again.
    pub(super) fn write_checkpoint(&self, progress: &mut FlushProgress) -> Result<bool, FatalError> {
        let is_durable = progress.covered.sequence <= self.journal.queue.durable();
        assert!(is_durable, "a checkpoint must cover only journal records that are durable");
        let begun = self.metrics.now();
        let with = &mut |act: &mut dyn FnMut(&mut State)| act(&mut self.lock());
        let mut recorded = progress.checkpointer.write(&self.disk, &self.dirs, progress.covered, with);
        // On a full disk, files can be removed only after a new checkpoint is written. Delete spare journal
        // segments one by one until the checkpoint fits.
        while matches!(recorded, Ok(CheckpointOutcome { copies: 0, .. })) && self.journal.files.remove_spare()
        {
            recorded = progress.checkpointer.write(&self.disk, &self.dirs, progress.covered, with);
        }
        self.metrics.storage.checkpoint.ended(self.metrics.now() - begun, &recorded);
        let recorded = recorded?;
        self.metrics.storage.checkpoint_bytes.add(recorded.bytes);
        if recorded.copies == 0 {
            self.found_no_space();
        }
        Ok(recorded.copies > 0)
    }
}

#[cfg(test)]
mod tests {
    use magnetar_common::storage::{MemoryStorage, Storage};

    use super::*;
    use crate::checkpoint::Copies;

    #[test]
    fn a_waiter_interrupts_the_pause_of_a_flush() {
        let memory = MemoryStorage::new();
        memory.create_dir_all("/d".as_ref()).unwrap();
        let storage: Arc<dyn Storage> = Arc::new(memory);
        let (copies, _) = Copies::open(&storage, std::iter::once("/d".as_ref())).unwrap();
        let progress = FlushProgress::new(JournalCoverage::default(), Checkpointer::new(None, copies), None);
        let signal = FlushSignal::new(progress);
        let waiters: [&(dyn Fn() + Sync); 3] =
            [&|| signal.request(), &|| drop(signal.hold()), &|| signal.stop()];
        for waiter in waiters {
            std::thread::scope(|threads| {
                let flushing = signal.hold();
                threads.spawn(waiter);
                // This call would block for a day if the waiter did not interrupt it.
                signal.linger(Duration::from_secs(24 * 3600));
                drop(flushing);
            });
            signal.state.lock().unwrap().requested = false;
        }
    }
}
