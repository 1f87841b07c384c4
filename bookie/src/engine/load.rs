//! Loads what is stored: checkpoint, logs, journal, in this order. It must never call an entry absent that it could not
//! read, and start also on full disks.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Buf;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use tokio::sync::Semaphore;

use super::checkpointer::{Checkpointer, Covered};
use super::dirs::Dirs;
use super::disk::{Disk, OpenLog};
use super::flush::Taken;
use super::{ENTRY_OVERHEAD_BYTES, Limits, State};
use crate::checkpoint::{self, Checkpoint, Copies, LogRow};
use crate::entry_log::{self, Run};
use crate::error::{FatalError, OpenError};
use crate::index::Ledgers;
use crate::journal::ReplayFrom;
use crate::journal::record::Record;

/// The state as far as it is loaded.
pub(super) struct Loader<'a> {
    disk: &'a Disk,
    dirs: &'a Dirs,
    limits: Limits,
    room: Arc<Semaphore>,
    pub(super) state: State,
    pub(super) covered: Covered,
    pub(super) checkpointer: Checkpointer,
    /// Entries of the journal for which no ledger directory had space.
    pub(super) pending: Option<Taken>,
}

impl<'a> Loader<'a> {
    pub(super) fn new(disk: &'a Disk, dirs: &'a Dirs, limits: Limits, room: Arc<Semaphore>) -> Self {
        let (state, covered) = (State::empty(), Covered::default());
        let checkpointer = Checkpointer::new(None, Copies::unknown(disk.dirs()));
        Loader { disk, dirs, limits, room, state, covered, checkpointer, pending: None }
    }

    /// Loads the checkpoint and the logs that it names.
    pub(super) fn load_checkpoint(&mut self) -> Result<ReplayFrom, OpenError> {
        // New logs get higher ids than every file there is, named by a checkpoint or not.
        let last_file = self.disk.sealed_logs()?.iter().map(|row| row.log).max().unwrap_or(0);
        self.state.next_log = last_file + 1;
        let (copies, checkpoint) = match self.disk.read_checkpoint() {
            Ok((_, Some(checkpoint))) if checkpoint.instance != self.disk.instance => {
                return Err(OpenError::ForeignCheckpoint);
            }
            Ok((copies, Some(checkpoint))) => (copies, checkpoint),
            // No harm if the journal reaches back to its beginning; otherwise the replay reports the damage.
            Ok((_, None)) | Err(checkpoint::ReadError::Format(checkpoint::FormatError::Damaged)) => {
                return Ok(ReplayFrom { floor: None, sequence: 0 });
            }
            Err(error) => return Err(error.into()),
        };
        self.checkpointer = Checkpointer::new(Some(&checkpoint), copies);
        let Checkpoint { sequence, floor, next_log, incomplete, logs, ledgers, .. } = checkpoint;
        self.state.incomplete = incomplete;
        self.state.next_log = self.state.next_log.max(next_log);
        for row in ledgers {
            self.state.ledgers.restore(row);
        }
        // Ascending, so that the newest copy of an entry wins.
        for row in logs {
            self.open_log(row)?;
        }
        self.covered = Covered { sequence, floor };
        Ok(ReplayFrom { floor: Some(floor), sequence })
    }

    /// Decides about sealed logs that the checkpoint does not name. After a whole replay the journal has their entries,
    /// and they are removed. After a damaged one they may hold the only copy of some entries; also where a log that the
    /// checkpoint names cannot be opened: it may have been rewritten into an unnamed one, and the last change of the
    /// checkpoint be lost in every copy.
    pub(super) fn settle_unnamed(&mut self) -> Result<(), OpenError> {
        let rows = self.state.log_rows();
        let named: HashSet<u64> = rows.iter().map(|row| row.log).collect();
        let unnamed = self.disk.sealed_logs()?.into_iter().filter(|row| !named.contains(&row.log));
        for row in unnamed {
            if !self.state.incomplete && self.state.damaged_logs.is_empty() {
                self.disk.remove_log(&row)?;
                continue;
            }
            tracing::warn!(log = row.log, "taking up an entry log that no readable checkpoint names");
            self.open_log_with(row, |ledgers, runs| {
                runs.iter().for_each(|run| _ = ledgers.ensure(run.ledger));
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
            // An unreadable log, or disk, must not keep the others from serving.
            Err(
                reason @ (entry_log::OpenError::Format(entry_log::FormatError::Damaged)
                | entry_log::OpenError::Foreign
                | entry_log::OpenError::Io(_)),
            ) => {
                tracing::error!(log = row.log, %reason, "an entry log cannot be read: what is not found elsewhere cannot be called absent");
                self.state.damaged_logs.push(row);
                return Ok(());
            }
            Err(reason) => return Err(OpenError::EntryLog { log: row.log, reason }),
        };
        prepare(&mut self.state.ledgers, &runs);
        self.state.add_log(open, &runs);
        Ok(())
    }

    /// Opens a log by its own index, or, if that is damaged, by one rebuilt from its entries.
    fn open_or_rebuild(&mut self, row: &LogRow) -> Result<(OpenLog, Vec<Run>), entry_log::OpenError> {
        match self.disk.open_log(row) {
            Err(
                reason @ (entry_log::OpenError::Format(entry_log::FormatError::Damaged)
                | entry_log::OpenError::Foreign),
            ) => {
                let (open, runs, complete) = self.disk.rebuild_log(row)?;
                tracing::error!(log = row.log, %reason, complete, "the index of an entry log is damaged: rebuilt from its entries");
                if !complete {
                    self.state.incomplete_logs.push(row.log);
                }
                Ok((open, runs))
            }
            opened => opened,
        }
    }

    /// Applies a journal record.
    pub(super) fn apply(&mut self, sequence: u64, record: Record) -> Result<(), OpenError> {
        self.state.journal_bytes += record.encoded_len() as u64;
        match record {
            Record::Entry(body) => {
                self.make_room(sequence - 1, body.len() + ENTRY_OVERHEAD_BYTES)?;
                let mut ids = &body[..];
                let (ledger, entry) = (LedgerId(ids.get_u64()), EntryId(ids.get_u64()));
                let lac = EntryId::from_wire(ids.get_i64());
                let known = self.state.ledgers.ensure(ledger);
                known.note_entry(entry);
                known.note_last_add_confirmed(lac);
                self.state.cache.active.insert(ledger, entry, body);
            }
            Record::MasterKey { ledger, key } => self.state.ledgers.restore_key(ledger, &key),
            Record::Fence { ledger } => self.state.ledgers.ensure(ledger).fence(0),
            Record::ExplicitLac { ledger, body } => {
                let known = self.state.ledgers.ensure(ledger);
                // The blob begins with the ledger id and the LAC.
                let lac = body.get(8..16).and_then(|mut lac| EntryId::from_wire(lac.get_i64()));
                known.note_last_add_confirmed(lac);
                known.set_explicit_lac(body);
            }
        }
        Ok(())
    }

    /// Makes room for a journalled entry. When the cache is three quarters full it is flushed during the replay, up to
    /// `covered`, the sequence applied last. This is the exception, because such a flush takes all of the disk's
    /// bandwidth: mostly the whole journal fits, and is flushed at a slow pace while the bookie serves. Without space
    /// for a flush the rest of the journal is held in memory, whatever the cache's limit: it is as long as the journal
    /// was allowed to be.
    fn make_room(&mut self, covered: u64, bytes: usize) -> Result<(), OpenError> {
        let permits = u32::try_from(bytes).expect("a record's body is bounded");
        if self.state.cache.active.bytes() + bytes > self.limits.write_cache_bytes / 4 * 3
            && !self.state.cache.active.is_empty()
            && self.pending.is_none()
        {
            self.flush(covered)?;
        }
        match self.room.clone().try_acquire_many_owned(permits) {
            Ok(room) => self.state.cache.active.hold(room),
            Err(_) if self.pending.is_some() => {}
            // The cache was larger when the entry was written. It is held all the same.
            Err(_) => tracing::warn!(bytes, "a journalled entry is larger than the write cache"),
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
                "no ledger directory has space for what the journal holds: starting read-only, with the rest of the \
                 journal in memory; free some space, and the bookie goes on by itself"
            );
            self.pending = Some(Taken { generation, sequence: covered, log });
            return Ok(());
        };
        self.state.add_log(open, &runs);
        self.state.cache.release();
        // The first flush after the start frees the segments.
        self.covered = Covered { sequence: covered, floor: self.covered.floor.max(1) };
        // If the checkpoint cannot be written for want of space, the log stays unnamed and the journal whole; a later
        // checkpoint names the log.
        let state = &mut self.state;
        let with = &mut |act: &mut dyn FnMut(&mut State)| act(state);
        self.checkpointer.write(self.disk, self.dirs, self.covered, with)?;
        Ok(())
    }
}
