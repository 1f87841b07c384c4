//! Reads and writes the checkpoint, which records where journal replay starts, which entry logs are in use,
//! and each ledger's state (master key, fence and LAC). Every data directory has a copy, so that neither
//! corruption nor the loss of a disk loses master keys and fences. The flush thread updates the copies once
//! the entry logs that they list are durable, and startup reads the newest copy. A checkpoint must never list
//! an entry log that is not durable, or cover a journal record that is in neither an entry log nor a ledger
//! row.
//!
//! A copy consists of a base (a full snapshot) followed by incremental changes; see `format`. A flush
//! therefore writes only what changed, regardless of the number of ledgers. When the changes grow larger than
//! the base, the file is replaced by a file with a new base.
//!
//! The end of a file may be unreadable, because of either a torn write or later corruption. The bookie does
//! not need to distinguish the two cases, because it acts on a change (frees journal segments, removes entry
//! logs) only after the change is durable in every writable directory:
//! - After a torn write, nothing depended on the change. The previous state plus the journal is complete.
//! - After corruption, another copy has the change. If no copy has it, the previous state refers to journal
//!   segments or entry logs that are gone. Startup detects this like any other data loss: the bookie runs
//!   read-only and never reports an entry as absent.
//!
//! With a million ledgers that each have a master key and a LAC, a base measures 38 MB per copy, and a change
//! for 1000 ledgers measures 40 kB (see `tests.rs`). The note that every current row has adds 13 bytes to each.

mod copies;
mod decode;
mod encode;
pub(crate) mod format;
mod notes;
mod rows;
#[cfg(test)]
mod tests;
mod whole;

use std::io;
use std::path::Path;
use std::sync::Arc;

use magnetar_common::storage::Storage;

use crate::files;

pub(crate) use self::copies::{Copies, UpdateError};
pub(crate) use self::encode::Encoder;
pub use self::format::FormatError;
pub(crate) use self::format::{Checkpoint, Decoded, Head};
pub(crate) use self::notes::Notes;
pub(crate) use self::rows::{LedgerRow, LogRow};

pub(crate) const NAME: &str = "checkpoint";
const TEMPORARY_NAME: &str = "checkpoint.tmp";

/// The reason why the checkpoint cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("cannot read the checkpoint file: {0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Format(#[from] FormatError),
}

/// Returns whether `name` is the name of the checkpoint file or of its temporary file.
pub(crate) fn is_file_name(name: &str) -> bool {
    [NAME, TEMPORARY_NAME].contains(&name)
}

/// Reads the checkpoint copy in `dir` up to its last complete change. Returns `None` if the directory has no
/// checkpoint file. Blocks on disk I/O.
pub(crate) fn read(storage: &Arc<dyn Storage>, dir: &Path) -> Result<Option<Decoded>, ReadError> {
    let path = dir.join(NAME);
    if !storage.exists(&path)? {
        return Ok(None);
    }
    Ok(Some(decode::decode(&files::read(&*storage.open(&path)?)?.into())?))
}

/// Returns the newest checkpoint among the copies in `dirs`, or `None` if there is no copy. A damaged or
/// unreadable copy is logged and skipped if another copy is readable; the module documentation explains why
/// this is safe. Blocks on disk I/O.
pub(crate) fn newest<'a>(
    storage: &Arc<dyn Storage>,
    dirs: impl Iterator<Item = &'a Path>,
) -> Result<Option<Checkpoint>, ReadError> {
    newest_with(storage, dirs, |_, _| {})
}

/// Returns the newest checkpoint like [`newest`], and also passes every readable copy to `visit`.
fn newest_with<'a>(
    storage: &Arc<dyn Storage>,
    dirs: impl Iterator<Item = &'a Path>,
    mut visit: impl FnMut(&'a Path, &Decoded),
) -> Result<Option<Checkpoint>, ReadError> {
    let mut newest: Option<Checkpoint> = None;
    let mut failed = None;
    let rank = |copy: &Checkpoint| (copy.number, copy.sequence);
    for dir in dirs {
        match read(storage, dir) {
            Ok(Some(copy)) => {
                if let Some(offset) = copy.unread {
                    tracing::warn!(
                        dir = %dir.display(),
                        offset,
                        "a copy of the checkpoint ends with an incomplete change, which is normal after a \
                         crash; ignoring that change"
                    );
                }
                visit(dir, &copy);
                if newest.as_ref().is_none_or(|other| rank(other) < rank(&copy.checkpoint)) {
                    newest = Some(copy.checkpoint);
                }
            }
            Ok(None) => {}
            Err(error @ ReadError::Format(FormatError::Newer { .. })) => return Err(error),
            Err(error) => {
                tracing::error!(
                    dir = %dir.display(),
                    %error,
                    "could not read a copy of the checkpoint; using the copy in another data directory if \
                     there is one"
                );
                failed.get_or_insert(error);
            }
        }
    }
    match (newest, failed) {
        (None, Some(error)) => Err(error),
        (newest, _) => Ok(newest),
    }
}
