//! Opens the engine by loading the stored state and then starting its threads.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use tokio::sync::{Semaphore, watch};

use super::dirs::Dirs;
use super::disk::{Disk, OpenLog};
use super::flush::{FlushProgress, FlushSignal};
use super::load::Loader;
use super::presence::DirMonitor;
use super::waiters::Waiters;
use super::{Engine, Findings, Limits, Mode, ReadOnlyReason, State};
use crate::cache::{ReadCache, WriteCache};
use crate::checkpoint::LogRow;
use crate::entry_log::Run;
use crate::error::{FatalError, OpenError};
use crate::identity;
use crate::index::Ledgers;
use crate::journal::{self, Complete, Hooks, Journal};
use crate::metrics::Metrics;

impl<T: Send + 'static> Engine<T> {
    /// Loads the state stored on `disk`, replays the journal and starts the engine's threads. `complete` is
    /// called with each token once its records are durable; see [`Complete`]. Blocks on disk I/O.
    pub(crate) fn open(
        disk: Disk,
        limits: Limits,
        metrics: Arc<Metrics>,
        complete: Complete<T>,
    ) -> Result<Arc<Engine<T>>, OpenError> {
        let engine = Self::assemble(disk, limits, metrics, complete, false)?;
        engine.start_flushing()?;
        Ok(engine)
    }

    /// Opens the engine like [`open`](Self::open), but starts no threads. Records become durable only through
    /// [`step_journal`](Self::step_journal), and are flushed only through [`flush_now`](Self::flush_now).
    pub(crate) fn open_stepped(
        disk: Disk,
        limits: Limits,
        metrics: Arc<Metrics>,
        complete: Complete<T>,
    ) -> Result<Arc<Engine<T>>, OpenError> {
        Self::assemble(disk, limits, metrics, complete, true)
    }

    fn assemble(
        disk: Disk,
        limits: Limits,
        metrics: Arc<Metrics>,
        complete: Complete<T>,
        stepped: bool,
    ) -> Result<Arc<Engine<T>>, OpenError> {
        let cache_permits = Arc::new(Semaphore::new(limits.write_cache_bytes));
        // Record the identity of each directory before any file is written to it.
        let presence = DirMonitor::open(&disk);
        let dirs = Dirs::open(&*disk.storage, &disk.ledger_dirs);
        let mut loader = Loader::new(&disk, &dirs, limits, cache_permits.clone());
        let from = loader.load_checkpoint()?;
        let mut replayed = journal::replay(
            &disk.storage,
            &disk.journal_dir,
            disk.instance,
            from,
            &mut |sequence, record| loader.apply(sequence, record),
        )?;
        if let Some(synced) = disk.read_synced_mark() {
            replayed.expect_up_to(synced);
        }
        for damage in &replayed.damage {
            tracing::error!(
                %damage,
                "the journal is damaged; no entry that it may have held is reported as absent"
            );
        }
        loader.state.incomplete |= !replayed.damage.is_empty();
        loader.state.incomplete |= disk.storage.exists(&disk.journal_dir.join(identity::DATA_LOST))?;
        loader.handle_unlisted_logs()?;
        loader.state.forget_losses_without_gaps();
        let Loader { mut state, covered, checkpointer, pending, .. } = loader;
        let is_stuck = pending.is_some();
        if state.incomplete {
            state.mode = state.mode.with(ReadOnlyReason::Incomplete, true);
        }
        let (mode, _) = watch::channel(state.mode);
        let (failed, _) = watch::channel(None);
        let reporting = failed.clone();
        let hooks = Hooks {
            complete,
            failed: Box::new(move |error| {
                reporting.send_replace(Some(FatalError::journal(error)));
            }),
            metrics: metrics.clone(),
        };
        let segment_bytes = limits.segment_bytes;
        let device = limits.journal_device;
        let options = journal::Options { segment_bytes, device, stepped };
        let journal =
            Journal::start(disk.storage.clone(), &disk.journal_dir, disk.instance, options, replayed, hooks)?;
        let engine = Arc::new(Engine {
            shares_journal_disk: disk.is_one_device(),
            disk,
            dirs,
            presence,
            limits,
            capacity: Default::default(),
            state: Mutex::new(state),
            journal,
            marked_sequence: Default::default(),
            cache_permits,
            reads: Arc::new(ReadCache::new(limits.read_cache_bytes)),
            reads_ahead: Default::default(),
            retired: Default::default(),
            flush: FlushSignal::new(FlushProgress::new(covered, checkpointer, pending)),
            failed,
            metrics,
            mode,
            findings: Findings::default(),
            damage: Default::default(),
            last_move: Mutex::default(),
        });
        engine.enable_adoption();
        if engine.lock().incomplete {
            // Persist the `incomplete` flag immediately, because the next flush may free the segments that
            // show the damage.
            engine.write_checkpoint(&mut engine.flush.hold())?;
        }
        engine.check_space();
        if is_stuck {
            // The flush failed for lack of space even if the file system reports free space. The next
            // free-space check retries the flush.
            engine.found_no_space();
        }
        Ok(engine)
    }
}

impl State {
    pub(super) fn empty() -> Self {
        State {
            ledgers: Ledgers::default(),
            cache: WriteCache::default(),
            logs: HashMap::new(),
            damaged_logs: Vec::new(),
            incomplete_logs: Vec::new(),
            next_log: 1,
            journal_bytes: 0,
            incomplete: false,
            mode: Mode::default(),
            waiters: Waiters::default(),
            space_credit: u64::MAX,
            priority_credit: u64::MAX,
        }
    }

    /// Adds an entry log to the index during startup. This may read other logs from disk, which is acceptable
    /// because no other thread uses the state yet.
    pub(super) fn add_log(&mut self, open: OpenLog, runs: &[Run]) {
        let log = open.log.clone();
        self.logs.insert(log.id, open);
        let offsets = self.offsets(&self.ledgers.slots_to_cut(&log, runs)).read();
        self.ledgers.add_runs(&log, runs, &offsets);
    }

    /// Returns the checkpoint rows of all entry logs, including damaged ones, sorted by id.
    pub(super) fn log_rows(&self) -> Vec<LogRow> {
        let mut rows: Vec<LogRow> =
            self.logs.values().map(|open| open.row()).chain(self.damaged_logs.iter().copied()).collect();
        rows.sort_unstable();
        rows
    }
}
