//! Counts the replacements of a shard's journal disk, so that a replaced disk is recognised if it returns.
//!
//! A directory records the count in the name of an empty file. Earlier releases ignore that file because of its suffix.
//! Every function blocks on disk I/O.

use std::io;
use std::path::Path;

use magnetar_common::storage::Storage;

const PREFIX: &str = "generation-";
const SUFFIX: &str = ".identity";

/// Returns the newest generation that the directory records, or 0 if it records none.
pub(super) fn read(storage: &dyn Storage, dir: &Path) -> io::Result<u64> {
    Ok(storage.list(dir)?.iter().filter_map(|name| parse(name)).max().unwrap_or(0))
}

/// Durably records a generation that is newer than the directory's.
pub(super) fn write(storage: &dyn Storage, dir: &Path, generation: u64) -> io::Result<()> {
    storage.create(&dir.join(format!("{PREFIX}{generation}{SUFFIX}")))?.sync_data()?;
    storage.sync_dir(dir)
}

fn parse(name: &str) -> Option<u64> {
    name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.parse().ok()
}
