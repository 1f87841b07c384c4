//! Errors that prevent a bookie from starting or that stop a running bookie.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::checkpoint;
use crate::entry_log;
use crate::journal::ReplayError;

/// A failure after which the bookie sends no more responses. The process must exit, and the next start
/// replays the journal.
#[derive(Clone, Debug, thiserror::Error)]
pub enum FatalError {
    /// A journal write or sync failed. The operation is never retried, because the kernel may have discarded
    /// the pages that it could not write.
    #[error("the journal cannot be written: {0}")]
    Journal(Arc<io::Error>),
    #[error("an entry log cannot be written: {0}")]
    EntryLog(Arc<entry_log::OpenError>),
    #[error("the checkpoint cannot be replaced: {0}")]
    Checkpoint(Arc<io::Error>),
    /// A data directory has disappeared or was replaced, so a restart would not find data written to it.
    #[error(
        "data directory {} {problem}; the bookie has stopped storing entries because a restart would not \
         find them; restore the directory or mount its volume", dir.display()
    )]
    DirectoryLost { dir: PathBuf, problem: &'static str },
    /// The bookie may not register, so readers would not find the entries that it accepts.
    #[error("{0}")]
    Unregistered(String),
    /// The storage engine was closed during the call.
    #[error("the bookie was stopped")]
    Stopped,
}

impl FatalError {
    pub(crate) fn journal(error: io::Error) -> Self {
        FatalError::Journal(Arc::new(error))
    }

    pub(crate) fn entry_log(error: entry_log::OpenError) -> Self {
        FatalError::EntryLog(Arc::new(error))
    }

    pub(crate) fn checkpoint(error: io::Error) -> Self {
        FatalError::Checkpoint(Arc::new(error))
    }
}

/// The reason why the bookie's stored state cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot read or write the data directories: {0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Checkpoint(#[from] checkpoint::ReadError),
    #[error("the checkpoint belongs to another bookie")]
    ForeignCheckpoint,
    #[error("entry log {log:016x}: {reason}")]
    EntryLog { log: u64, reason: entry_log::OpenError },
    #[error("{0}")]
    Journal(#[from] ReplayError),
    #[error("{0}")]
    Flush(#[from] FatalError),
}
