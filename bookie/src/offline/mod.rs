//! Offline tools that inspect, verify and repair the directories of a stopped bookie. The command line calls
//! them. [`inspect`] and [`verify`] access the files through a storage that rejects every write. Only
//! [`repair`] writes, and only when writing is enabled and it holds the directory locks.
//!
//! The tools must never report an entry as intact if the engine could not serve it, and must never skip bytes
//! without reporting them.

mod adopted_check;
mod bit_flip;
mod inspect;
mod inventory;
mod ledger;
mod log_check;
mod read_only;
mod repair;
mod report;
mod rewrite;
mod store;
#[cfg(test)]
mod tests;
mod verify;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use magnetar_common::storage::Storage;

pub use self::inspect::{inspect, inspect_file, inspect_ledger};
pub use self::inventory::{
    CheckpointState, FileState, IdentityState, Inventory, LedgerState, LogState, Records, RunState,
    SegmentState, SegmentUse,
};
pub use self::repair::{Repair, Repaired, Step, repair};
pub use self::report::{Finding, FindingKind, Severity, Verified};
pub use self::verify::verify;
use crate::identity::{self, IdentityError};
use crate::shards::layout::count_in;

/// The data directories of one bookie, as given in its configuration.
#[derive(Clone, Debug)]
pub struct Dirs {
    pub journal_dir: PathBuf,
    /// The ledger directories, in the configured order.
    pub ledger_dirs: Vec<PathBuf>,
}

impl Dirs {
    /// Returns every directory that holds a copy of the checkpoint, starting with the journal directory.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Path> {
        std::iter::once(&self.journal_dir).chain(&self.ledger_dirs).map(PathBuf::as_path)
    }
}

/// Returns the directories of each shard of a bookie. Fails unless every journal is given, because a tool would
/// otherwise report on a part of the bookie as if it were the whole.
pub fn shards(
    storage: &dyn Storage,
    dirs: &Dirs,
    extra_journal_dirs: &[PathBuf],
) -> Result<Vec<Dirs>, OfflineError> {
    let mut shards = BTreeMap::new();
    let mut count = 1;
    for journal_dir in std::iter::once(&dirs.journal_dir).chain(extra_journal_dirs) {
        let own = Dirs { journal_dir: journal_dir.clone(), ledger_dirs: dirs.ledger_dirs.clone() };
        let (own, name) = shard_of_journal(storage, &own)?.unwrap_or((own, String::new()));
        count = count_in(&name).unwrap_or(1);
        shards.insert(name, own);
    }
    if count == 1 && !extra_journal_dirs.is_empty() {
        let reason = "the ledger directories have no folders of shards; check that they are mounted and readable, or \
                      leave out --extra-journal-dir if this bookie has one journal";
        return Err(OfflineError::File { path: dirs.journal_dir.clone(), reason: reason.into() });
    }
    if shards.len() != count || extra_journal_dirs.len() + 1 != count {
        let reason = format!(
            "this bookie has {count} journals; pass each once, with --journal-dir and --extra-journal-dir"
        );
        return Err(OfflineError::File { path: dirs.journal_dir.clone(), reason });
    }
    Ok(shards.into_values().collect())
}

/// Returns the directories of the shard that has `dirs.journal_dir`, and the name of its folders. Returns `None` if the
/// ledger directories have no shards.
fn shard_of_journal(storage: &dyn Storage, dirs: &Dirs) -> Result<Option<(Dirs, String)>, OfflineError> {
    let all = identity::data_dirs(&dirs.journal_dir, &dirs.ledger_dirs);
    let of_journal = identity::peek(storage, &all[..1]);
    let mut example = None;
    for disk in &dirs.ledger_dirs {
        for name in storage.list(disk).unwrap_or_default().into_iter().filter(|name| count_in(name).is_some())
        {
            let ledger_dirs = Vec::from_iter(dirs.ledger_dirs.iter().map(|dir| dir.join(&name)));
            let folders = identity::data_dirs(&dirs.journal_dir, &ledger_dirs);
            if of_journal.is_some() && identity::peek(storage, &folders[1..]) == of_journal {
                return Ok(Some((Dirs { journal_dir: dirs.journal_dir.clone(), ledger_dirs }, name)));
            }
            example.get_or_insert(disk.join(name));
        }
    }
    match example {
        None => Ok(None),
        Some(example) => Err(OfflineError::File {
            path: dirs.journal_dir.clone(),
            reason: format!(
                "this journal does not show to which shard it belongs; pass it alone, with its folders such as {} as the \
                 ledger directories",
                example.display()
            ),
        }),
    }
}

/// An error that prevents an offline tool from running or finishing.
#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    #[error("cannot read {}: {error}", path.display())]
    Io { path: PathBuf, error: io::Error },
    #[error("directory {} does not exist: pass the directories that the bookie is configured with", path.display())]
    NoDirectory { path: PathBuf },
    #[error("directory {} is in use by a running bookie: stop it first", path.display())]
    InUse { path: PathBuf },
    #[error("{0}")]
    Identity(#[from] IdentityError),
    #[error(
        "none of the directories has a readable identity file or checkpoint: they do not belong to a \
         bookie, or some of its directories were left out"
    )]
    NotABookie,
    #[error("{} is not one of the bookie's journal segments, entry logs, checkpoints or identity files", path.display())]
    UnknownFile { path: PathBuf },
    #[error("{}: {reason}", path.display())]
    File { path: PathBuf, reason: String },
}

impl OfflineError {
    fn io(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> OfflineError {
        let path = path.into();
        move |error| OfflineError::Io { path, error }
    }
}
