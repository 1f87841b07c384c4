//! The flush thread: writes the write cache's active generation as an entry log, brings the checkpoint up to date, and
//! lets the journal free its segments. In this order, each step durable before the next.

use tokio::sync::watch;

use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

use super::checkpointer::{Checkpointer, Covered, Written};
use super::disk::OpenLog;
use super::flush_pace::FlushPace;
use super::{Engine, Limits, State};
use crate::cache::Generation;
use crate::entry_log::{self, Run};
use crate::error::FatalError;

/// Wakes the flush thread.
pub(super) struct FlushSignal {
    state: Mutex<Signal>,
    changed: Condvar,
    /// Held for the whole of a flush, and to move or drop logs: one at a time.
    progress: Mutex<Progress>,
    /// Threads that wait to hold it.
    wanted: AtomicUsize,
    /// A generation waits for disk space.
    stuck: AtomicBool,
    /// Whether the flush thread is at work.
    running: watch::Sender<bool>,
}

/// How far flushes and checkpoints have come.
pub(super) struct Progress {
    covered: Covered,
    checkpointer: Checkpointer,
    /// A generation taken from the cache that no log holds yet.
    pending: Option<Taken>,
}

/// How a generation is written to its log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Haste {
    /// See [`super::flush_pace`].
    Paced,
    /// A caller waits for it.
    AtOnce,
}

/// A generation to flush.
pub(super) struct Taken {
    pub(super) generation: Arc<Generation>,
    /// The last journal sequence that it contains.
    pub(super) sequence: u64,
    /// The log it goes to.
    pub(super) log: u64,
}

impl Progress {
    /// What the start found and wrote. `pending` is what it had no space for.
    pub(super) fn new(covered: Covered, checkpointer: Checkpointer, pending: Option<Taken>) -> Self {
        Progress { covered, checkpointer, pending }
    }
}

#[derive(Default)]
struct Signal {
    requested: bool,
    stopping: bool,
}

impl FlushSignal {
    pub(super) fn new(progress: Progress) -> Self {
        FlushSignal {
            state: Mutex::default(),
            changed: Condvar::new(),
            wanted: AtomicUsize::new(0),
            running: watch::Sender::new(false),
            stuck: AtomicBool::new(progress.pending.is_some()),
            progress: Mutex::new(progress),
        }
    }

    /// Whether a flush waits for disk space.
    pub(super) fn is_stuck(&self) -> bool {
        self.stuck.load(Ordering::Relaxed)
    }

    /// Waits for the running flush without hurrying it. Cancel-safe.
    pub(super) async fn ended(&self) {
        let mut running = self.running.subscribe();
        if *running.borrow_and_update() {
            // It cannot fail: the sender is borrowed.
            let _ = running.changed().await;
        }
    }

    /// Waits for the running flush, which then goes on without pauses, and keeps the next one from beginning.
    pub(super) fn hold(&self) -> MutexGuard<'_, Progress> {
        self.wanted.fetch_add(1, Ordering::Relaxed);
        {
            let _signal = self.state.lock().expect("nothing panics while holding the flush signal");
            self.changed.notify_one();
        }
        let progress = self.progress.lock().expect("nothing panics while flushing");
        self.wanted.fetch_sub(1, Ordering::Relaxed);
        progress
    }

    /// Blocks for `pause`; false as soon as a thread waits for the flush to end.
    pub(super) fn linger(&self, pause: Duration) -> bool {
        let state = self.state.lock().expect("nothing panics while holding the flush signal");
        let idle = |state: &mut Signal| {
            !state.requested && !state.stopping && self.wanted.load(Ordering::Relaxed) == 0
        };
        self.changed.wait_timeout_while(state, pause, idle).is_ok_and(|(_, waited)| waited.timed_out())
    }

    /// Has a flush begin, after the one that runs.
    pub(super) fn request(&self) {
        let mut state = self.state.lock().expect("nothing panics while holding the flush signal");
        if !state.requested {
            state.requested = true;
            self.changed.notify_one();
        }
    }

    pub(super) fn stop(&self) {
        self.state.lock().expect("nothing panics while holding the flush signal").stopping = true;
        self.changed.notify_one();
    }

    /// Blocks until a flush is requested; false when stopped.
    fn wait(&self) -> bool {
        let mut state = self.state.lock().expect("nothing panics while holding the flush signal");
        loop {
            if state.stopping {
                return false;
            }
            if std::mem::take(&mut state.requested) {
                return true;
            }
            state = self.changed.wait(state).expect("nothing panics while holding the flush signal");
        }
    }
}

impl State {
    /// Half of the cache is full (the other half takes entries during the flush), or the journal has grown long enough
    /// to make a restart slow.
    pub(super) fn flush_is_due(&self, limits: &Limits) -> bool {
        self.cache.active.bytes() >= limits.write_cache_bytes / 2
            || self.journal_bytes >= limits.journal_bytes
    }
}

impl<T: Send + 'static> Engine<T> {
    /// Starts the thread; it ends with [`FlushSignal::stop`] or the first failure. A replay may have found enough for a
    /// flush.
    pub(super) fn start_flushing(self: &Arc<Self>) -> io::Result<()> {
        if self.lock().flush_is_due(&self.limits) {
            self.flush.request();
        }
        let engine = self.clone();
        std::thread::Builder::new().name("bookie-flush".into()).spawn(move || {
            while engine.flush.wait() {
                engine.flush.running.send_replace(true);
                let flushed = engine.flush(Haste::Paced);
                engine.flush.running.send_replace(false);
                // On a full disk the flush is requested again after the next look at the free space.
                if let Err(error) = flushed {
                    engine.fail(error);
                    return;
                }
            }
        })?;
        Ok(())
    }

    /// Reports a failure after which the bookie must not go on; the first one counts. Nothing is acknowledged any more.
    pub(crate) fn fail(&self, error: FatalError) {
        self.journal.queue.fail();
        self.failed.send_if_modified(|failed| {
            let first = failed.is_none();
            failed.get_or_insert(error);
            first
        });
    }

    /// Flushes everything accepted so far and checkpoints, if there is anything new; false when the disks are full, and
    /// the journal must keep it. Blocks.
    pub(crate) fn flush_now(&self) -> Result<bool, FatalError> {
        self.flush(Haste::AtOnce)
    }

    fn flush(&self, haste: Haste) -> Result<bool, FatalError> {
        // Also without anything new this waits for the flush that runs: after a stop the process ends.
        let mut progress = self.flush.hold();
        // First the generation that waited for space, then what has come since.
        let written = progress.pending.is_none() || self.flush_held(&mut progress, haste)?;
        let news = {
            let state = self.lock();
            state.journal_bytes > 0 || !state.cache.active.is_empty()
        };
        if written && news { self.flush_held(&mut progress, haste) } else { Ok(written) }
    }

    fn flush_held(&self, progress: &mut Progress, haste: Haste) -> Result<bool, FatalError> {
        let begun = self.metrics.now();
        let result = self.flush_generation(progress, haste);
        self.metrics.storage.flush.ended(self.metrics.now() - begun, &result);
        result
    }

    /// Writes the pending generation, or else the active one, and checkpoints; false when the disks are full.
    fn flush_generation(&self, progress: &mut Progress, haste: Haste) -> Result<bool, FatalError> {
        let taken = match progress.pending.take() {
            // A compaction that began meanwhile does not know of these entries: their log must have the higher id.
            Some(taken) => Taken { log: self.lock().take_log_id(), ..taken },
            None => self.take_generation(),
        };
        let Taken { generation, sequence, log } = taken;
        if !generation.is_empty() {
            let begun = self.metrics.now();
            let (cache_bytes, bytes) = (self.limits.write_cache_bytes as u64, generation.bytes() as u64);
            let generation_bytes = (cache_bytes / 2).min(cache_bytes.saturating_sub(bytes)).max(1);
            let pace = FlushPace { begun, bytes, generation_bytes };
            let written = self.write_log(log, &generation, &|written| match haste {
                Haste::Paced => self.keep_pace(&pace, written),
                Haste::AtOnce => entry_log::CHUNK_BYTES,
            });
            self.metrics.storage.flush_log.ended(self.metrics.now() - begun, &written);
            let Some((open, runs)) = written? else {
                progress.pending = Some(Taken { generation, sequence, log });
                self.flush.stuck.store(true, Ordering::Relaxed);
                self.found_no_space();
                return Ok(false);
            };
            self.metrics.storage.flush_bytes.record(open.log.bytes);
            self.index_log(open, &runs);
        }
        drop(generation);
        // Only now, so that a reader finds each entry in the cache or in the index at any moment.
        let released = self.lock().cache.release();
        drop(released);
        self.flush.stuck.store(false, Ordering::Relaxed);
        let durable = self.journal.queue.wait_durable(sequence).map_err(|_| FatalError::Stopped)?;
        if durable < sequence {
            // The journal waits for space, which this flush may free. The next flush covers the rest.
            let mut state = self.lock();
            state.journal_bytes = state.journal_bytes.max(1);
        }
        assert!(durable >= progress.covered.sequence, "a checkpoint covers at least what the last one did");
        let floor = self.journal.files.floor(durable);
        progress.covered = Covered { sequence: durable, floor };
        let recorded = self.write_checkpoint(progress)?;
        if recorded {
            self.journal.files.free_below(floor).map_err(FatalError::journal)?;
        }
        Ok(recorded)
    }

    /// Blocks until the next piece of a log is due, and returns its size.
    pub(super) fn keep_pace(&self, pace: &FlushPace, written: u64) -> usize {
        if self.room.available_permits() == 0 {
            // Nothing is added because adds wait for this flush.
            return entry_log::CHUNK_BYTES;
        }
        let added = self.lock().cache.active.bytes() as u64;
        let (pause, piece) = pace.next(self.metrics.now(), written, added, self.journal_pause());
        if self.flush.linger(pause) { piece } else { entry_log::CHUNK_BYTES }
    }

    /// For how long a background writer gives way to the journal after a piece.
    pub(super) fn journal_pause(&self) -> Duration {
        self.journal.queue.sync_time.pause(self.metrics.now())
    }

    fn take_generation(&self) -> Taken {
        let mut state = self.lock();
        state.journal_bytes = 0;
        // Adds asked for this very flush until now. Left standing, that would end its pauses, and begin another one at once.
        self.flush.state.lock().expect("nothing panics while holding the flush signal").requested = false;
        // Everything in this generation, and every fact of the ledger table so far, has at most this sequence.
        let sequence = self.journal.queue.last_assigned();
        Taken { generation: state.cache.swap(), sequence, log: state.take_log_id() }
    }

    /// Writes a log into some ledger directory; `None` when all are full. Blocks.
    fn write_log(
        &self,
        log: u64,
        generation: &Generation,
        pace: entry_log::Pace<'_>,
    ) -> Result<Option<(OpenLog, Vec<Run>)>, FatalError> {
        let write = |dir| {
            let written = self.disk.write_log(dir, log, generation.sorted(), pace)?;
            // What went into a directory that was replaced meanwhile is not found by a restart.
            match self.presence.lost_ledgers(dir) {
                Some(problem) => {
                    Err(io::Error::new(io::ErrorKind::NotFound, format!("the directory {problem}")).into())
                }
                None => Ok(written),
            }
        };
        self.dirs.in_some_dir(log, entry_log::OpenError::io, write).map_err(FatalError::entry_log)
    }

    /// Brings the copies of the checkpoint up to date with the logs and ledgers of this moment; false when none could
    /// be written for want of space: then nothing that the checkpoint before names may be removed. Ledger rows may be
    /// newer than `covered` says: their facts only accumulate, and replaying a fact again changes nothing. (Replay may
    /// bring a deleted ledger back, which garbage collection then finds again.) Blocks.
    pub(super) fn write_checkpoint(&self, progress: &mut Progress) -> Result<bool, FatalError> {
        let is_durable = progress.covered.sequence <= self.journal.queue.durable();
        assert!(is_durable, "a checkpoint covers only what the journal had made durable");
        let begun = self.metrics.now();
        let with = &mut |act: &mut dyn FnMut(&mut State)| act(&mut self.lock());
        let mut recorded = progress.checkpointer.write(&self.disk, &self.dirs, progress.covered, with);
        // Only a checkpoint makes space on a full disk: what it does not name can be removed.
        while matches!(recorded, Ok(Written { copies: 0, .. })) && self.journal.files.give_up_spare() {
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
    fn whoever_waits_for_a_flush_ends_its_lingering() {
        let memory = MemoryStorage::new();
        memory.create_dir_all("/d".as_ref()).unwrap();
        let storage: Arc<dyn Storage> = Arc::new(memory);
        let (copies, _) = Copies::open(&storage, std::iter::once("/d".as_ref())).unwrap();
        let progress = Progress::new(Covered::default(), Checkpointer::new(None, copies), None);
        let signal = FlushSignal::new(progress);
        let waiters: [&(dyn Fn() + Sync); 3] =
            [&|| signal.request(), &|| drop(signal.hold()), &|| signal.stop()];
        for waiter in waiters {
            std::thread::scope(|threads| {
                let flushing = signal.hold();
                threads.spawn(waiter);
                // Without a waiter this would last a day.
                signal.linger(Duration::from_secs(24 * 3600));
                drop(flushing);
            });
            signal.state.lock().unwrap().requested = false;
        }
    }
}
