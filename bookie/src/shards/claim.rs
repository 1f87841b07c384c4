//! Locks the directories of all shards at startup, checks that they belong together, and initialises the new ones.
//! Every function blocks on disk I/O.

use std::path::Path;
use std::sync::Arc;

use magnetar_common::storage::Storage;

use super::layout::{FOLDER_PREFIX, ShardDirs};
use crate::identity::{self, DataDir, FoundIdentity, Identity, IdentityError, Locks};

/// The directories of one shard, starting with its journal directory.
#[derive(Clone)]
pub(crate) struct ShardClaim {
    shard: ShardDirs,
    dirs: Vec<DataDir>,
    has_journal: bool,
}

impl ShardClaim {
    pub(crate) fn new(shard: ShardDirs) -> Self {
        ShardClaim {
            dirs: identity::data_dirs(&shard.journal_dir, &shard.ledger_dirs),
            shard,
            has_journal: true,
        }
    }

    /// Returns the bookie's identity according to the first directory that has a readable one.
    pub(crate) fn peek(&self, storage: &dyn Storage) -> Option<Identity> {
        Some(self.shard.convert(&identity::peek(storage, &self.dirs)?))
    }

    /// Allows any directory of a readmitted bookie to be empty, and otherwise those that its cookie does not count.
    pub(crate) fn allow_new_dirs(&mut self, is_readmitted: bool, known_ledger_dirs: usize) {
        for (at, dir) in self.dirs.iter_mut().enumerate() {
            dir.may_be_new = is_readmitted || at > known_ledger_dirs;
        }
    }

    pub(crate) fn may_have_new_dirs(&self) -> bool {
        self.dirs.iter().any(|dir| dir.may_be_new)
    }

    /// Returns whether [`inspect`] has found an identity file in the journal directory.
    pub(crate) fn has_journal(&self) -> bool {
        self.has_journal
    }

    pub(crate) fn mark_data_lost(&self, storage: &dyn Storage) -> Result<(), IdentityError> {
        identity::mark_data_lost(storage, &self.dirs[0])
    }

    /// Writes the identity file to every directory that has none.
    pub(crate) fn stamp(&self, storage: &Arc<dyn Storage>, bookie: &Identity) -> Result<(), IdentityError> {
        for (dir, disk) in self.folders() {
            storage.sync_dir(disk).map_err(|error| dir.io(error))?;
        }
        identity::stamp(storage, &self.dirs, &self.shard.convert(bookie))
    }

    /// Returns the shard's own folders, each with the ledger directory that contains it.
    fn folders(&self) -> impl Iterator<Item = (&DataDir, &Path)> {
        let folders = self.dirs[1..].iter().filter(|_| self.shard.has_own_folders());
        folders.filter_map(|dir| Some((dir, dir.path.parent()?)))
    }

    /// Fails if a ledger directory holds other files than the folders of shards. Returns the first one that should have a
    /// folder of this shard and has none, which may be the mount point of a disk that is not mounted.
    fn check_folders(&self, storage: &dyn Storage) -> Result<Option<&Path>, IdentityError> {
        let mut incomplete = None;
        for (dir, disk) in self.folders() {
            let Ok(names) = storage.list(disk) else { continue };
            if names.iter().any(|name| !name.starts_with(FOLDER_PREFIX) && name != "lost+found") {
                return Err(IdentityError::NotOurs { dir: disk.to_owned() });
            }
            if !dir.may_be_new && !names.iter().any(|name| dir.path.ends_with(name)) {
                incomplete = incomplete.or(Some(disk));
            }
        }
        Ok(incomplete)
    }
}

/// Locks the directories, leaves out those on failed disks, and returns the identity of the whole bookie.
pub(crate) fn inspect(
    storage: &Arc<dyn Storage>,
    shards: &mut [ShardClaim],
    has_cookie: bool,
) -> Result<(Vec<Locks>, FoundIdentity), IdentityError> {
    // The cookie is written last, so with it an empty directory is no interrupted first start.
    let is_initialised = has_cookie && shards.iter().any(|shard| shard.peek(&**storage).is_some());
    for shard in &mut *shards {
        if let Some(disk) = shard.check_folders(&**storage)?.filter(|_| is_initialised) {
            return Err(IdentityError::Missing { dir: disk.to_owned() });
        }
        shard.dirs = identity::present(&**storage, std::mem::take(&mut shard.dirs));
        identity::reject_foreign_dirs(&**storage, &shard.dirs)?;
    }
    let mut locks = Vec::new();
    let mut whole = FoundIdentity::Empty;
    let mut first = None;
    for shard in shards {
        locks.push(identity::lock(storage, &shard.dirs)?);
        let found = identity::inspect(storage, &shard.dirs)?;
        for (at, dir) in shard.dirs.iter().enumerate() {
            if dir.inspect(&**storage)?.0.is_some() {
                continue;
            }
            if is_initialised && !dir.may_be_new {
                return Err(IdentityError::Missing { dir: dir.path.clone() });
            }
            shard.has_journal &= at > 0;
        }
        let FoundIdentity::Stamped { identity, data } = found else { continue };
        let identity = shard.shard.convert(&identity);
        let journal_dir = shard.shard.journal_dir.clone();
        let first = first.get_or_insert_with(|| journal_dir.clone());
        match &mut whole {
            FoundIdentity::Empty => whole = FoundIdentity::Stamped { identity, data },
            FoundIdentity::Stamped { identity: known, data: has_data } if *known == identity => {
                *has_data |= data
            }
            FoundIdentity::Stamped { .. } => {
                return Err(IdentityError::Mixed { first: first.clone(), other: journal_dir });
            }
        }
    }
    Ok((locks, whole))
}
