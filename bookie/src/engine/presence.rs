//! Checks that the data directories are still the ones that the bookie opened. If a directory is deleted,
//! unmounted or replaced while the bookie runs, writes to open files still succeed, but a restart would not
//! find the data.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use magnetar_common::storage::{FileId, Storage};

use super::{Disk, Engine};
use crate::error::FatalError;
use crate::{files, identity};

/// The identity of a data directory at the time it was opened.
struct DirIdentity {
    path: PathBuf,
    /// The directory's file system id, or `None` if the directory was already unreadable at startup.
    id: Option<FileId>,
    /// The directory's identity file, or `None` if it has none.
    stamp: Option<Stamp>,
}

struct Stamp {
    path: PathBuf,
    id: FileId,
    content: Vec<u8>,
}

/// The startup identities of all data directories: the journal directory first, then the ledger directories.
pub(super) struct DirMonitor {
    storage: Arc<dyn Storage>,
    dirs: Vec<DirIdentity>,
}

impl DirMonitor {
    /// Records the current identity of each data directory. Blocks on disk I/O.
    pub(super) fn open(disk: &Disk) -> Self {
        let storage = disk.storage.clone();
        let dirs = identity::data_dirs(&disk.journal_dir, &disk.ledger_dirs);
        let known = dirs.into_iter().map(|dir| {
            let stamp = Stamp::read(&*storage, dir.path.join(&dir.stamp)).ok();
            DirIdentity { id: storage.identity(&dir.path).ok(), path: dir.path, stamp }
        });
        let dirs = known.collect();
        DirMonitor { storage, dirs }
    }

    /// Returns a description of how the journal directory has changed since startup, or `None` if it is
    /// unchanged or cannot be checked. Blocks on disk I/O.
    pub(super) fn lost_journal(&self) -> Option<&'static str> {
        self.lost(&self.dirs[0])
    }

    /// Returns a description of how ledger directory `dir` has changed since startup, or `None` if it is
    /// unchanged or cannot be checked.
    pub(super) fn lost_ledgers(&self, dir: usize) -> Option<&'static str> {
        self.lost(&self.dirs[dir + 1])
    }

    fn lost(&self, known: &DirIdentity) -> Option<&'static str> {
        let id = known.id?;
        match self.storage.identity(&known.path) {
            Ok(now) if now != id => return Some("was replaced by another directory"),
            Err(error) if is_gone(&error) => return Some("no longer exists"),
            // Other errors are ignored here, because the next write detects a failing disk.
            _ => {}
        }
        let stamp = known.stamp.as_ref()?;
        match self.storage.identity(&stamp.path) {
            Ok(now) if now == stamp.id => None,
            // The identity file was replaced. It may have been restored from a backup, so compare its
            // content.
            Ok(_) => {
                let now = Stamp::read(&*self.storage, stamp.path.clone()).ok()?;
                (now.content != stamp.content).then_some("now belongs to another bookie")
            }
            Err(error) => is_gone(&error).then_some("was emptied"),
        }
    }
}

impl Stamp {
    fn read(storage: &dyn Storage, path: PathBuf) -> io::Result<Self> {
        let id = storage.identity(&path)?;
        let content = files::read(&*storage.open_read_only(&path)?)?;
        Ok(Stamp { path, id, content })
    }
}

fn is_gone(error: &io::Error) -> bool {
    use io::ErrorKind::{NotADirectory, NotFound, StaleNetworkFileHandle};
    matches!(error.kind(), NotFound | NotADirectory | StaleNetworkFileHandle)
}

impl<T: Send + 'static> Engine<T> {
    /// Fails if ledger directory `dir` was removed or replaced, because a restart would not find a log that was
    /// just written to it. Blocks on disk I/O.
    pub(super) fn check_ledger_dir(&self, dir: usize) -> io::Result<()> {
        match self.presence.lost_ledgers(dir) {
            Some(problem) => Err(io::Error::new(io::ErrorKind::NotFound, format!("the directory {problem}"))),
            None => Ok(()),
        }
    }

    /// Checks that the data directories still exist. Losing the journal directory or the last ledger
    /// directory is fatal. If one of several ledger directories is lost, the bookie continues without it.
    /// Blocks on disk I/O.
    pub(crate) fn check_dirs(&self) {
        let journal_problem = self.presence.lost_journal().or_else(|| {
            let cut = self.journal.files.has_missing_segment();
            cut.then_some("is missing journal files")
        });
        if let Some(problem) = journal_problem {
            self.fail(FatalError::DirectoryLost { dir: self.disk.journal_dir.clone(), problem });
            return;
        }
        for dir in self.dirs.usable() {
            let Some(problem) = self.presence.lost_ledgers(dir) else { continue };
            let path = self.dirs.path(dir);
            if self.dirs.counts().1 == 1 {
                self.fail(FatalError::DirectoryLost { dir: path.to_owned(), problem });
                return;
            }
            tracing::error!(
                dir = %path.display(),
                "a ledger directory {problem}; continuing without it, and its entries are restored from \
                 other bookies; to use it again, restore the directory or mount its volume, then restart the bookie"
            );
            self.dirs.mark_lost(dir);
        }
    }
}
