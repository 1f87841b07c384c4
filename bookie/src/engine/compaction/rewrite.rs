//! Implements the engine's side of compaction. It copies the live entries of some entry logs into a new log,
//! points the index at the new log, and removes the old logs once a checkpoint lists the new log in their
//! place. Nothing depends on the new log until that checkpoint is durable, so a crash leaves either an
//! unlisted file or two valid copies.

use std::io;
use std::sync::Arc;

use magnetar_proto_base::ids::{EntryId, LedgerId};

use crate::checkpoint::LogRow;
use crate::engine::disk::OpenLog;
use crate::engine::log_index::{LiveParts, LiveRange, RUNS_PER_TURN};
use crate::engine::{Engine, State};
use crate::entry_log::format::{self, ENTRY_HEADER_BYTES, RUN_BYTES, SLOT_BYTES};
use crate::entry_log::{self, Log, Run, Unreadable, Writer};
use crate::error::FatalError;

/// The live and dead bytes of an entry log, excluding its fixed-size header and footer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogSpace {
    pub(crate) log: u64,
    /// The age of the log, measured as the number of log ids allocated since it was created.
    pub(crate) age: u64,
    /// Bytes used by live entries, including their slots and index rows.
    pub(crate) live: u64,
    /// Bytes that rewriting the log would reclaim.
    pub(crate) dead: u64,
}

/// A rewrite of entry logs that is in progress. Dropping it leaves a temporary file, which the next start
/// removes.
pub(crate) struct Compaction {
    log: u64,
    dir: usize,
    /// The logs from which entries are copied. Those that have no live entries afterwards are removed.
    victims: Vec<Arc<Log>>,
    /// The live entry ranges to copy, sorted by ledger id and entry id.
    live: LiveParts,
    writer: Writer,
}

/// The reason why a rewrite failed. The original entry logs are left unchanged.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CompactError {
    #[error("entry {entry} of ledger {ledger} in entry log {log:016x} cannot be read ({reason}); the log is \
         left unchanged", entry = .entry.0, ledger = .ledger.0)]
    Entry { log: u64, ledger: LedgerId, entry: EntryId, reason: Unreadable },
    #[error("the index of entry log {log:016x} cannot be read ({reason}); the log is left unchanged")]
    Index { log: u64, reason: entry_log::OpenError },
    #[error("cannot write the new entry log: {0}")]
    Write(#[from] io::Error),
    #[error("{0}")]
    Fatal(#[from] FatalError),
}

impl CompactError {
    /// Returns the id of the unreadable entry log that caused this error, if any. Compaction must skip that
    /// log.
    pub(crate) fn unreadable_log(&self) -> Option<u64> {
        match self {
            CompactError::Entry { log, .. } | CompactError::Index { log, .. } => Some(*log),
            CompactError::Write(_) | CompactError::Fatal(_) => None,
        }
    }
}

impl State {
    pub(in crate::engine) fn log_space(&self, log: &Log) -> LogSpace {
        let used = self.ledgers.usage_of(log.id);
        let live = used.bytes + used.entries * SLOT_BYTES as u64 + used.parts * RUN_BYTES as u64;
        let dead = log.content_bytes().saturating_sub(live);
        // Every start would have to rebuild the index again, so such a log counts as sparse.
        let dead = if log.has_rebuilt_index() { dead.max(live) } else { dead };
        LogSpace { log: log.id, age: self.next_log - log.id, live, dead }
    }
}

impl<T: Send + 'static> Engine<T> {
    /// Returns the live and dead bytes of each entry log. Logs that may have lost entries are left out,
    /// because they must be kept.
    pub(crate) fn log_spaces(&self) -> Vec<LogSpace> {
        let state = self.lock();
        let whole = state.logs.values().filter(|open| state.may_drop(open.log.id));
        whole.map(|open| state.log_space(&open.log)).collect()
    }

    /// Starts rewriting the `victims` logs into one new log. Blocks on disk I/O.
    pub(crate) fn begin_compaction(&self, victims: &[u64]) -> Result<Compaction, CompactError> {
        let log = self.take_compaction_log_id();
        let victims: Vec<_> = {
            let state = self.lock();
            victims.iter().filter_map(|log| Some(state.logs.get(log)?.log.clone())).collect()
        };
        let mut live = Vec::new();
        for victim in &victims {
            let parts = self.live_ranges(victim);
            live.extend(parts.map_err(|reason| CompactError::Index { log: victim.id, reason })?);
        }
        self.create_compaction(log, victims, live)
    }

    /// Allocates a log id while no flush is running. Every later flush then gets a higher id, so its copy of an entry
    /// overrides the compacted copy, even after the index is rebuilt at startup. Blocks until the running flush ends.
    pub(super) fn take_compaction_log_id(&self) -> u64 {
        let _no_flush = self.flush.hold();
        self.lock().take_log_id()
    }

    /// Creates the new log for `live`, which must have been read from the index after the id `log` was allocated. Blocks
    /// on disk I/O.
    pub(super) fn create_compaction(
        &self,
        log: u64,
        victims: Vec<Arc<Log>>,
        mut live: Vec<LiveRange>,
    ) -> Result<Compaction, CompactError> {
        live.sort_unstable_by_key(|live| (live.ledger, live.from));
        let dir = self.dirs.candidates(log).first().copied().unwrap_or(0);
        let path = self.dirs.path(dir).join(format::temporary_name(log));
        match Writer::create(&self.disk.storage, &path, self.disk.instance, log) {
            Ok(writer) => Ok(Compaction { log, dir, victims, live: LiveParts::new(live), writer }),
            Err(error) => {
                self.disk.discard_log(log, dir);
                Err(error.into())
            }
        }
    }

    /// Copies about `bytes_max` bytes of live entries to the new log. Returns the number of bytes copied,
    /// which is 0 when everything has been copied. After an error, the caller must
    /// [abandon](Engine::abandon_compaction) the rewrite. Blocks on disk I/O.
    pub(crate) fn copy_some(&self, to: &mut Compaction, bytes_max: usize) -> Result<u64, CompactError> {
        let mut copied = 0;
        while copied < bytes_max as u64
            && let Some(live) = to.live.next(|ledger| self.knows(ledger))
        {
            let bodies = live.read(bytes_max).map_err(|reason| CompactError::Entry {
                log: live.log.id,
                ledger: live.ledger,
                entry: live.from,
                reason,
            })?;
            for body in &bodies {
                to.writer.add(live.ledger, live.from, body)?;
                live.from.0 += 1;
                copied += (ENTRY_HEADER_BYTES + body.len()) as u64;
            }
        }
        Ok(copied)
    }

    /// Points the index at the new log and deletes the emptied logs. Returns the number of bytes freed. All
    /// live entries must have been copied. Blocks on disk I/O.
    pub(crate) fn finish_compaction(&self, done: Compaction) -> Result<u64, CompactError> {
        let Compaction { log, dir, victims, mut live, writer } = done;
        assert!(
            live.next(|ledger| self.knows(ledger)).is_none(),
            "all live entries must be copied before a compaction finishes"
        );
        let sealed = self.seal(writer, log, dir);
        let (open, runs) = sealed.inspect_err(|_| self.disk.discard_log(log, dir))?;
        let bytes = open.log.bytes;
        let mut victims: Vec<u64> = victims.iter().map(|victim| victim.id).collect();
        victims.sort_unstable();
        let mut progress = self.flush.hold();
        self.switch_to(open, &runs, &victims);
        let dropped: Vec<OpenLog> = {
            let mut state = self.lock();
            let mut unused = victims;
            // The new log is dropped too if all its entries were deleted during the rewrite.
            unused.push(log);
            unused.retain(|log| state.ledgers.usage_of(*log).entries == 0);
            unused.iter().filter_map(|log| state.logs.remove(log)).collect()
        };
        Ok(self.drop_logs(&mut progress, dropped)?.saturating_sub(bytes))
    }

    fn seal(&self, writer: Writer, log: u64, dir: usize) -> io::Result<(OpenLog, Vec<Run>)> {
        let bytes = writer.seal(&self.disk.storage, self.dirs.path(dir))?;
        self.disk.open_log(&LogRow { log, dir: dir as u32, bytes }).map_err(|error| match error {
            entry_log::OpenError::Io(error) => error,
            damaged => io::Error::new(io::ErrorKind::InvalidData, damaged),
        })
    }

    /// Abandons a rewrite and removes its unfinished log. Blocks on disk I/O.
    pub(crate) fn abandon_compaction(&self, job: Compaction) {
        let Compaction { log, dir, writer, .. } = job;
        drop(writer);
        self.disk.discard_log(log, dir);
    }

    /// Returns the smallest amount of free space among the directories that a new log may be written to.
    /// The bookie's capacity does not apply, because a bookie that exceeds it could then never free space.
    /// Blocks on disk I/O.
    pub(crate) fn compaction_free_bytes(&self) -> io::Result<u64> {
        let candidates = self.dirs.candidates(0);
        let with_space = candidates.iter().filter(|dir| self.dirs.has_space(**dir));
        // If every directory is low on space, the log goes to the directory with the most free space.
        let possible = with_space.chain(candidates.first());
        let free = possible.map(|dir| Ok(self.disk.storage.space(self.dirs.path(*dir))?.free));
        let free = free.collect::<io::Result<Vec<u64>>>()?;
        Ok(free.into_iter().min().unwrap_or(0))
    }

    /// Points the index at the new log, in batches. Concurrent readers find each entry in either the old or
    /// the new log. The caller must hold the flush lock.
    fn switch_to(&self, open: OpenLog, runs: &[Run], victims: &[u64]) {
        let log = open.log.clone();
        debug_assert!(
            victims.iter().all(|victim| *victim < log.id),
            "a compacted log must have a higher id than the logs that it replaces"
        );
        let replaced = self.lock().logs.insert(log.id, open);
        assert!(replaced.is_none(), "a compaction must not reuse the id of an open entry log");
        for runs in runs.chunks(RUNS_PER_TURN) {
            self.lock().ledgers.move_runs(&log, runs, victims);
        }
    }
}
