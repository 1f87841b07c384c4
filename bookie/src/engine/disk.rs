//! Locates, opens, writes and removes the engine's entry logs and checkpoint files.

use std::io;
use std::iter;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use magnetar_common::storage::Storage;
use magnetar_proto_base::ids::{EntryId, LedgerId};

use crate::body::Body;
use crate::checkpoint::{self, Checkpoint, Copies, LogRow};
use crate::entry_log::{self, Log, OpenError, Run, format};
use crate::identity::InstanceId;

/// The data directories of a bookie, with its storage backend and instance id.
#[derive(Clone)]
pub(crate) struct Disk {
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) journal_dir: PathBuf,
    /// The ledger directories, of which there is at least one. Each holds a copy of the checkpoint, as does
    /// the journal directory.
    pub(crate) ledger_dirs: Vec<PathBuf>,
    pub(crate) instance: InstanceId,
}

/// An open entry log and the index of its ledger directory.
#[derive(Clone)]
pub(super) struct OpenLog {
    pub(super) log: Arc<Log>,
    pub(super) dir: u32,
}

impl OpenLog {
    pub(super) fn row(&self) -> LogRow {
        LogRow { log: self.log.id, dir: self.dir, bytes: self.log.bytes }
    }
}

impl Disk {
    pub(super) fn read_checkpoint(&self) -> Result<(Copies, Option<Checkpoint>), checkpoint::ReadError> {
        Copies::open(&self.storage, self.dirs())
    }

    /// Returns all data directories, starting with the journal directory.
    pub(super) fn dirs(&self) -> impl Iterator<Item = &Path> + Clone {
        iter::once(&self.journal_dir).chain(&self.ledger_dirs).map(PathBuf::as_path)
    }

    /// Returns whether all ledger directories are on the journal's device. Blocks on disk I/O.
    pub(super) fn is_one_device(&self) -> bool {
        let device = |dir| self.storage.identity(dir).ok().map(|identity| identity.device);
        let journal_device = device(&self.journal_dir);
        self.dirs().all(|dir| device(dir) == journal_device)
    }

    pub(super) fn log_path(&self, row: &LogRow) -> Option<PathBuf> {
        Some(self.ledger_dirs.get(row.dir as usize)?.join(format::file_name(row.log)))
    }

    /// Opens an entry log that the checkpoint lists.
    pub(super) fn open_log(&self, row: &LogRow) -> Result<(OpenLog, Vec<Run>), OpenError> {
        let missing = || {
            io::Error::new(
                io::ErrorKind::NotFound,
                "the ledger directory of this entry log is not configured",
            )
        };
        let path = self.log_path(row).ok_or_else(missing)?;
        let (log, runs) = Log::open(&self.storage, &path, row.log, self.instance)?;
        Ok((OpenLog { log: Arc::new(log), dir: row.dir }, runs))
    }

    /// Opens an entry log whose index is damaged by rebuilding the index; see [`Log::rebuild`].
    pub(super) fn rebuild_log(&self, row: &LogRow) -> Result<(OpenLog, Vec<Run>, bool), OpenError> {
        let path = self.log_path(row).ok_or(io::ErrorKind::NotFound).map_err(io::Error::from)?;
        let (log, runs, complete) = Log::rebuild(&self.storage, &path, row.log, self.instance)?;
        Ok((OpenLog { log: Arc::new(log), dir: row.dir }, runs, complete))
    }

    /// Returns the current length of an entry log's file.
    pub(super) fn log_file_bytes(&self, row: &LogRow) -> io::Result<u64> {
        self.storage.open_read_only(&self.log_path(row).ok_or(io::ErrorKind::NotFound)?)?.len()
    }

    /// Removes the files, temporary or sealed, of an entry log that was never added to a checkpoint.
    pub(super) fn discard_log(&self, log: u64, dir: usize) {
        for name in [format::temporary_name(log), format::file_name(log)] {
            match self.storage.remove(&self.ledger_dirs[dir].join(name)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    tracing::warn!(
                        log,
                        %error,
                        "could not remove an unfinished entry log; it is removed at the next start"
                    );
                }
                _ => {}
            }
        }
    }

    /// Writes sorted `entries` to a new entry log with id `log` in ledger directory `dir`, and opens the log.
    /// If the write fails, the temporary file is removed.
    pub(super) fn write_log(
        &self,
        dir: usize,
        log: u64,
        entries: impl Iterator<Item = (LedgerId, EntryId, Body)>,
        pace: entry_log::Pace<'_>,
    ) -> Result<(OpenLog, Vec<Run>), OpenError> {
        let path = &self.ledger_dirs[dir];
        let written = entry_log::Writer::create(
            &self.storage,
            &path.join(format::temporary_name(log)),
            self.instance,
            log,
        )
        .and_then(|mut writer| {
            writer.add_paced(entries, pace)?;
            writer.seal(&self.storage, path)
        });
        if written.is_err() {
            // If this removal fails, the next start removes the file.
            let _ = self.storage.remove(&path.join(format::temporary_name(log)));
        }
        self.open_log(&LogRow { log, dir: dir as u32, bytes: written? })
    }

    /// Deletes an entry log. The durable checkpoint must not list the log.
    pub(super) fn remove_log(&self, row: &LogRow) -> io::Result<()> {
        match self.log_path(row) {
            Some(path) => self.storage.remove(&path),
            None => Ok(()),
        }
    }

    /// Returns all sealed entry logs in the directories that can be listed, sorted by id.
    pub(super) fn sealed_logs(&self) -> io::Result<Vec<LogRow>> {
        let mut rows = Vec::new();
        for (dir, path) in self.listable() {
            for log in self.storage.list(path)?.iter().filter_map(|name| format::parse_file_name(name)) {
                let bytes = self.storage.open(&path.join(format::file_name(log)))?.len()?;
                rows.push(LogRow { log, dir: dir as u32, bytes });
            }
        }
        rows.sort_unstable_by_key(|row| row.log);
        Ok(rows)
    }

    /// Deletes entry logs that were never sealed. Their entries are still in the journal.
    pub(super) fn remove_temporaries(&self) {
        for (_, path) in self.listable() {
            let names = self.storage.list(path).unwrap_or_default();
            for name in names.iter().filter(|name| format::is_temporary_name(name)) {
                // The error is ignored, because a leftover file only wastes space.
                let _ = self.storage.remove(&path.join(name));
            }
        }
    }

    /// Returns the index and path of each ledger directory that can be listed.
    fn listable(&self) -> impl Iterator<Item = (usize, &Path)> {
        let dirs = self.ledger_dirs.iter().map(PathBuf::as_path).enumerate();
        dirs.filter(|(_, path)| self.storage.list(path).is_ok())
    }
}
