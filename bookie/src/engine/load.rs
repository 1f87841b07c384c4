//! Loads the stored state at startup: first the checkpoint, then the entry logs, then the journal. An entry
//! that could not be read must never be reported as absent, and loading must succeed even if the disks are
//! full.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Buf;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use tokio::sync::Semaphore;

use super::checkpointer::{Checkpointer, JournalCoverage};
use super::dirs::Dirs;
use super::disk::{Disk, OpenLog};
use super::flush::FlushJob;
use super::{ENTRY_OVERHEAD_BYTES, Limits, State};
use crate::body::Body;
use crate::checkpoint::{self, Checkpoint, Copies, LogRow};
use crate::entry_log::{self, Run};
use crate::error::{FatalError, OpenError};
use crate::index::Ledgers;
use crate::journal::ReplayFrom;
use crate::journal::record::Record;

/// The engine state while it is being loaded at startup.
pub(super) struct Loader<'a> {
    disk: &'a Disk,
    dirs: &'a Dirs,
    limits: Limits,
    cache_permits: Arc<Semaphore>,
    pub(super) state: State,
    pub(super) covered: JournalCoverage,
    pub(super) checkpointer: Checkpointer,
    /// Replayed entries that could not be flushed because no ledger directory had space.
    pub(super) pending: Option<FlushJob>,
}

impl<'a> Loader<'a> {
    pub(super) fn new(disk: &'a Disk, dirs: &'a Dirs, limits: Limits, cache_permits: Arc<Semaphore>) -> Self {
        let state = State::empty();
        let covered = JournalCoverage::default();
        let checkpointer = Checkpointer::new(None, Copies::unknown(disk.dirs()));
        Loader { disk, dirs, limits, cache_permits, state, covered, checkpointer, pending: None }
    }

    /// Loads the checkpoint and opens the entry logs that it lists. Returns the position from which the
    /// journal must be replayed.
    pub(super) fn load_checkpoint(&mut self) -> Result<ReplayFrom, OpenError> {
        // New entry logs get higher ids than every existing file, whether or not a checkpoint lists that
        // file.
        let last_file = self.disk.sealed_logs()?.iter().map(|row| row.log).max().unwrap_or(0);
        self.state.next_log = last_file + 1;
        let (copies, checkpoint) = match self.disk.read_checkpoint() {
            Ok((_, Some(checkpoint))) if checkpoint.instance != self.disk.instance => {
                return Err(OpenError::ForeignCheckpoint);
            }
            Ok((copies, Some(checkpoint))) => (copies, checkpoint),
            // A missing checkpoint is harmless if the journal still has its first record. Otherwise, replay
            // reports the damage.
            Ok((_, None)) | Err(checkpoint::ReadError::Format(checkpoint::FormatError::Damaged)) => {
                return Ok(ReplayFrom { floor: None, sequence: 0 });
            }
            Err(error) => return Err(error.into()),
        };
        self.checkpointer = Checkpointer::new(Some(&checkpoint), copies);
        let Checkpoint { sequence, floor, next_log, incomplete, logs, ledgers, .. } = checkpoint;
        self.state.incomplete = incomplete;
        self.state.next_log = self.state.next_log.max(next_log);
        let recorded_ends = Vec::from_iter(ledgers.iter().map(|row| (row.ledger, row.notes.entries_end)));
        for row in ledgers {
            self.state.ledgers.restore(row);
        }
        // Open the logs in ascending id order, so that the newest copy of an entry wins.
        for row in logs {
            self.open_log(row)?;
        }
        let has_lost_log = self.state.has_lost_log();
        for (ledger, end) in recorded_ends {
            self.state.ledgers.compare_with_row(ledger, end, has_lost_log);
        }
        self.state.ledgers.retire_unused_bad_copies();
        self.state.forget_copies_in_removed_logs();
        self.covered = JournalCoverage { sequence, floor };
        Ok(ReplayFrom { floor: Some(floor), sequence })
    }

    /// Removes or adopts the sealed entry logs that the checkpoint does not list.
    ///
    /// After a complete replay, the journal has their entries, so they are removed. After a damaged replay,
    /// they may hold the only copy of some entries, so they are adopted. They are also adopted if a listed
    /// log cannot be opened: compaction may have rewritten that log into an unlisted one, with the last
    /// checkpoint change then lost in every copy.
    pub(super) fn handle_unlisted_logs(&mut self) -> Result<(), OpenError> {
        let rows = self.state.log_rows();
        let named: HashSet<u64> = rows.iter().map(|row| row.log).collect();
        let unnamed = self.disk.sealed_logs()?.into_iter().filter(|row| !named.contains(&row.log));
        for row in unnamed {
            if !self.state.incomplete && self.state.damaged_logs.is_empty() {
                self.disk.remove_log(&row)?;
                continue;
            }
            tracing::warn!(
                log = row.log,
                "found an entry log that no readable checkpoint lists; keeping it because it may hold the \
                 only copy of some entries"
            );
            self.open_log_with(row, |ledgers, runs| {
                for run in runs {
                    let _ = ledgers.ensure(run.ledger);
                }
            })?;
        }
        self.disk.remove_temporaries();
        Ok(())
    }

    fn open_log(&mut self, row: LogRow) -> Result<(), OpenError> {
        self.open_log_with(row, |_, _| {})
    }

    fn open_log_with(
        &mut self,
        row: LogRow,
        prepare: impl FnOnce(&mut Ledgers, &[Run]),
    ) -> Result<(), OpenError> {
        let (open, runs) = match self.open_or_rebuild(&row) {
            Ok(opened) => opened,
            // One unreadable entry log or disk must not prevent the other logs from being served.
            Err(
                reason @ (entry_log::OpenError::Format(entry_log::FormatError::Damaged)
                | entry_log::OpenError::Foreign
                | entry_log::OpenError::Io(_)),
            ) => {
                tracing::error!(
                    log = row.log,
                    %reason,
                    "could not read an entry log; its entries count as lost until they are restored from other \
                     bookies"
                );
                self.state.damaged_logs.push(row);
                return Ok(());
            }
            Err(reason) => return Err(OpenError::EntryLog { log: row.log, reason }),
        };
        prepare(&mut self.state.ledgers, &runs);
        self.state.add_log(open, &runs);
        Ok(())
    }

    /// Opens an entry log using its stored index. If that index is damaged, rebuilds it from the log's
    /// entries.
    fn open_or_rebuild(&mut self, row: &LogRow) -> Result<(OpenLog, Vec<Run>), entry_log::OpenError> {
        match self.disk.open_log(row) {
            Err(
                reason @ (entry_log::OpenError::Format(entry_log::FormatError::Damaged)
                | entry_log::OpenError::Foreign),
            ) => {
                let (open, runs, complete) = self.disk.rebuild_log(row)?;
                tracing::error!(
                    log = row.log,
                    %reason,
                    complete,
                    "the index of an entry log is damaged; rebuilt the index from the log's entries"
                );
                if !complete {
                    self.state.incomplete_logs.push(row.log);
                }
                Ok((open, runs))
            }
            opened => opened,
        }
    }

    /// Applies one replayed journal record to the engine state.
    pub(super) fn apply(&mut self, sequence: u64, record: Record) -> Result<(), OpenError> {
        self.state.journal_bytes += record.encoded_len() as u64;
        match record {
            Record::Entry(body) => self.apply_entry(sequence, Body::from(body))?,
            Record::Shared { head, tail } => self.apply_entry(sequence, Body { head, tail: Some(tail) })?,
            Record::Reference { .. } => unreachable!("a walk of the journal resolves every reference"),
            Record::MasterKey { ledger, key } => self.state.ledgers.restore_key(ledger, &key),
            Record::Fence { ledger } => self.state.ledgers.ensure(ledger).fence(0),
            Record::ExplicitLac { ledger, body } => {
                let known = self.state.ledgers.ensure(ledger);
                // The explicit LAC body starts with the ledger id, followed by the LAC.
                let lac = body.get(8..16).and_then(|mut lac| EntryId::from_wire(lac.get_i64()));
                known.note_last_add_confirmed(lac);
                known.set_explicit_lac(body);
            }
        }
        Ok(())
    }

    fn apply_entry(&mut self, sequence: u64, body: Body) -> Result<(), OpenError> {
        let bytes = self.state.cache.active.bytes_added_by(&body);
        self.reserve_cache_for_replay(sequence - 1, bytes + ENTRY_OVERHEAD_BYTES)?;
        let mut ids = &body.head[..];
        let ledger = LedgerId(ids.get_u64());
        let entry = EntryId(ids.get_u64());
        let lac = EntryId::from_wire(ids.get_i64());
        let known = self.state.ledgers.ensure(ledger);
        known.note_entry(entry);
        known.note_last_add_confirmed(lac);
        self.state.cache.active.insert(ledger, entry, body);
        Ok(())
    }

    /// Reserves write cache capacity for a replayed entry. If the cache is three quarters full, first flushes
    /// it up to `covered`, the sequence number of the last applied record.
    ///
    /// A flush during replay uses the full disk bandwidth, but is rare: usually the whole journal fits in the
    /// cache and is flushed slowly once the bookie is serving. If there is no disk space for the flush, the
    /// rest of the journal stays in memory beyond the cache's limit, bounded only by the journal's size.
    fn reserve_cache_for_replay(&mut self, covered: u64, bytes: usize) -> Result<(), OpenError> {
        let permits = self.limits.cache_permits_for(bytes);
        if self.state.cache.active.bytes() + bytes > self.limits.write_cache_bytes / 4 * 3
            && !self.state.cache.active.is_empty()
            && self.pending.is_none()
        {
            self.flush(covered)?;
        }
        match self.cache_permits.clone().try_acquire_many_owned(permits) {
            Ok(permit) => self.state.cache.active.hold(permit),
            Err(_) if self.pending.is_some() => {}
            // The write cache was larger when the entry was written. The entry is cached anyway.
            Err(_) => {
                tracing::warn!(bytes, "a replayed entry does not fit in the write cache; caching it anyway")
            }
        }
        Ok(())
    }

    fn flush(&mut self, covered: u64) -> Result<(), OpenError> {
        let generation = self.state.cache.swap();
        let log = self.state.take_log_id();
        let write = |dir| self.disk.write_log(dir, log, generation.sorted(), &|_| entry_log::CHUNK_BYTES);
        let written = self.dirs.in_some_dir(log, entry_log::OpenError::io, write);
        let Some((open, runs)) = written.map_err(FatalError::entry_log)? else {
            tracing::error!(
                "no ledger directory has space to flush the replayed journal; starting read-only with the \
                 rest of the journal in memory; the bookie becomes writable once space is freed"
            );
            self.pending = Some(FlushJob { generation, sequence: covered, log, ends_segment: false });
            return Ok(());
        };
        self.state.add_log(open, &runs);
        self.state.cache.release();
        // No journal segments are freed here. The first flush after startup frees them.
        self.covered = JournalCoverage { sequence: covered, floor: self.covered.floor.max(1) };
        // If there is no space for the checkpoint, the new log stays unlisted and the journal stays intact. A
        // later checkpoint lists the log.
        let state = &mut self.state;
        let with = &mut |act: &mut dyn FnMut(&mut State)| act(state);
        self.checkpointer.write(self.disk, self.dirs, self.covered, with)?;
        Ok(())
    }
}
