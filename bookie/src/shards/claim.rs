//! Locks the directories of all shards at startup, checks that they belong together, and initialises the new ones.
//! Every function blocks on disk I/O.

use std::io;
use std::path::Path;
use std::sync::Arc;

use magnetar_common::storage::{Storage, is_full};

use super::generation;
use super::layout::{ShardDirs, count_in};
use crate::identity::{self, DataDir, FoundIdentity, Identity, IdentityError, Locks};

/// The directories of one shard, starting with its journal directory.
#[derive(Clone)]
pub(crate) struct ShardClaim {
    shard: ShardDirs,
    dirs: Vec<DataDir>,
    /// Whether [`inspect`] has found an identity file in the journal directory.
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

    /// Fails if the journal is not the one that the shard used last, unless the bookie is readmitted. In that case, records
    /// the loss and starts a new generation.
    pub(crate) fn admit_journal(
        &self,
        storage: &dyn Storage,
        is_readmitted: bool,
    ) -> Result<(), IdentityError> {
        let journal = &self.dirs[0];
        let read = |dir: &DataDir| generation::read(storage, &dir.path).map_err(|error| dir.io(error));
        let mut newest = 0;
        for dir in &self.dirs {
            newest = read(dir)?.max(newest);
        }
        if !self.has_journal || read(journal)? < newest {
            if !is_readmitted {
                let reason = "this journal was replaced by another one, and lacks the writes since then; mount the \
                     newer journal disk. If that disk is lost, run `magnetar bookie readmit` with the bookie's id, or \
                     start a standalone with --readmit";
                return Err(unusable(&journal.path, reason.into()));
            }
            self.mark_data_lost(storage)?;
            newest = newest.saturating_add(1);
            generation::write(storage, &journal.path, newest).map_err(|error| journal.io(error))?;
        }
        // The journal comes first, so that an interrupted start never leaves it behind the ledger directories.
        for dir in &self.dirs[1..] {
            if read(dir)? == newest {
                continue;
            }
            match generation::write(storage, &dir.path, newest) {
                Ok(()) => {}
                Err(error) if is_full(&error) => tracing::warn!(
                    dir = %dir.path.display(),
                    "could not record the journal's replacement on a full disk; retrying at the next start"
                ),
                Err(error) => return Err(dir.io(error)),
            }
        }
        Ok(())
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

    /// Fails if a ledger directory holds other files than the folders of this bookie's shards. Returns the first missing
    /// folder of this shard, or its ledger directory if that is empty, like the mount point of a disk that is not mounted.
    fn check_folders(&self, storage: &dyn Storage) -> Result<Option<&Path>, IdentityError> {
        let mut incomplete = None;
        for (dir, disk) in self.folders() {
            let Ok(names) = storage.list(disk) else { continue };
            if let Some(name) =
                names.iter().find(|name| !self.shard.is_sibling(name) && *name != "lost+found")
            {
                let Some(count) = count_in(name) else {
                    return Err(IdentityError::NotOurs { dir: disk.to_owned() });
                };
                return Err(unusable(
                    disk,
                    format!("it holds {name}, which belongs to a bookie with {count} journals"),
                ));
            }
            if !dir.may_be_new && !names.iter().any(|name| dir.path.ends_with(name)) {
                let has_shards = names.iter().any(|name| self.shard.is_sibling(name));
                incomplete = incomplete.or(Some(if has_shards { &*dir.path } else { disk }));
            }
        }
        Ok(incomplete)
    }

    /// Fails if a directory is listed in another place than the one for which it was initialised.
    fn check_order(&self, storage: &dyn Storage) -> Result<(), IdentityError> {
        for dir in &self.dirs {
            if let Some(role) = identity::former_role(storage, &self.dirs, dir) {
                let reason = format!(
                    "it was {role}; mount and list the directories in the order of the bookie's first start"
                );
                return Err(unusable(&dir.path, reason));
            }
        }
        Ok(())
    }

    /// Adds the likely remedy to an error about a shard's folder.
    fn explain(&self, error: IdentityError) -> IdentityError {
        match error {
            IdentityError::Mixed { first, other } if self.shard.has_own_folders() => unusable(
                &first,
                format!(
                    "it does not belong with {}; list this bookie's journal directories in the order of its first start",
                    other.display()
                ),
            ),
            error => error,
        }
    }
}

fn unusable(dir: &Path, reason: String) -> IdentityError {
    IdentityError::Io { dir: dir.to_owned(), error: io::Error::other(reason) }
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
        shard.check_order(&**storage)?;
        identity::reject_foreign_dirs(&**storage, &shard.dirs).map_err(|error| shard.explain(error))?;
    }
    let mut locks = Vec::new();
    let mut whole = FoundIdentity::Empty;
    let mut first = None;
    for shard in &mut *shards {
        locks.push(identity::lock(storage, &shard.dirs)?);
        let found = identity::inspect(storage, &shard.dirs).map_err(|error| shard.explain(error))?;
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
    // A journal that has just been created in a ledger directory, under any spelling, would fail every later start.
    shards[0].check_folders(&**storage)?;
    Ok((locks, whole))
}
