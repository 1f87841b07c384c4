//! Opens the files of a stopped bookie: its identity files, checkpoint and entry logs.

use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use magnetar_common::storage::{DirLock, Storage};

use super::read_only::ReadOnly;
use super::{Dirs, OfflineError};
use crate::checkpoint::{self, Checkpoint, LogRow};
use crate::engine::Disk;
use crate::entry_log::format;
use crate::files;
use crate::identity::{self, DataDir, Identity, IdentityError, InstanceId, LOCK};
use crate::journal::walk::{SegmentFile, WalkEvent, list, walk};
use crate::journal::{ReplayFrom, segment};

/// A read-only view of a stopped bookie's files, shared by the offline tools.
pub(super) struct Store {
    /// A view of the storage that rejects writes.
    pub(super) storage: Arc<dyn Storage>,
    pub(super) dirs: Dirs,
    /// The instance id that occurs most often in the identity files, the checkpoint and the journal segments.
    pub(super) instance: InstanceId,
    pub(super) stamps: Vec<Stamp>,
    pub(super) checkpoint: Result<Option<Checkpoint>, checkpoint::ReadError>,
    /// The entry logs, sorted by id.
    pub(super) logs: Vec<LogFile>,
    /// A directory that a running bookie has locked, if any.
    pub(super) in_use: Option<PathBuf>,
    _locks: Vec<Box<dyn DirLock>>,
}

/// The result of reading one directory's identity file.
pub(super) struct Stamp {
    pub(super) path: PathBuf,
    pub(super) found: Result<Option<Identity>, IdentityError>,
    /// Whether the file's bytes are exactly the canonical encoding of this identity.
    pub(super) exact: bool,
}

/// The result of locking a directory, which is `None` if no lock is needed.
type LockResult = io::Result<Option<Box<dyn DirLock>>>;

/// An entry log that exists on disk, is listed in the checkpoint, or both.
pub(super) struct LogFile {
    pub(super) log: u64,
    pub(super) dir: u32,
    pub(super) path: PathBuf,
    pub(super) exists: bool,
    /// The checkpoint's row for this log, if the checkpoint lists it.
    pub(super) row: Option<LogRow>,
}

impl Store {
    /// Reads the identity files, the checkpoint and the directory listings. A running bookie is recorded in
    /// `in_use` and is not an error. Blocks on disk I/O.
    pub(super) fn open(storage: &Arc<dyn Storage>, dirs: &Dirs) -> Result<Store, OfflineError> {
        Self::with(storage, dirs, &lock_existing)
    }

    /// Opens the store like [`Store::open`], and locks every directory so that no bookie can start on them
    /// until the store is dropped.
    pub(super) fn lock(storage: &Arc<dyn Storage>, dirs: &Dirs) -> Result<Store, OfflineError> {
        Self::with(storage, dirs, &|storage, dir| storage.lock(&dir.join(LOCK)).map(Some))
    }

    fn with(
        storage: &Arc<dyn Storage>,
        dirs: &Dirs,
        lock: &dyn Fn(&dyn Storage, &Path) -> LockResult,
    ) -> Result<Store, OfflineError> {
        let all = || std::iter::once(&dirs.journal_dir).chain(&dirs.ledger_dirs);
        for dir in all() {
            if !storage.exists(dir).map_err(OfflineError::io(dir))? {
                return Err(OfflineError::NoDirectory { path: dir.clone() });
            }
        }
        let mut locks = Vec::new();
        let mut in_use = None;
        let mut locked: Vec<&Path> = Vec::new();
        for dir in all() {
            if locked.contains(&dir.as_path()) {
                continue;
            }
            locked.push(dir);
            match lock(&**storage, dir) {
                Ok(lock) => locks.extend(lock),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => in_use = Some(dir.clone()),
                Err(error) => return Err(OfflineError::io(dir)(error)),
            }
        }
        let storage: Arc<dyn Storage> = Arc::new(ReadOnly(storage.clone()));
        let data_dirs = identity::data_dirs(&dirs.journal_dir, &dirs.ledger_dirs);
        let stamps: Vec<Stamp> = data_dirs.iter().map(|dir| read_stamp(&storage, dir)).collect();
        let checkpoint = checkpoint::newest(&storage, dirs.all());
        let stamped = stamps.iter().filter_map(|stamp| Some(stamp.found.as_ref().ok()?.as_ref()?.instance));
        let in_checkpoint = checkpoint.as_ref().ok().and_then(Option::as_ref).map(|found| found.instance);
        let named: Vec<_> =
            stamped.chain(in_checkpoint).chain(in_segments(&storage, &dirs.journal_dir)).collect();
        let instance = most_frequent(&named).ok_or(OfflineError::NotABookie)?;
        let rows = checkpoint.as_ref().ok().and_then(Option::as_ref).map_or(&[][..], |found| &found.logs);
        let logs = list_logs(&storage, dirs, rows)?;
        Ok(Store { storage, dirs: dirs.clone(), instance, stamps, checkpoint, logs, in_use, _locks: locks })
    }

    /// Returns the path of the checkpoint copy in the first ledger directory.
    pub(super) fn checkpoint_path(&self) -> PathBuf {
        self.dirs.ledger_dirs[0].join(checkpoint::NAME)
    }

    /// Returns the checkpoint, if one exists and is readable.
    pub(super) fn known_checkpoint(&self) -> Option<&Checkpoint> {
        self.checkpoint.as_ref().ok()?.as_ref()
    }

    /// Returns the position at which journal replay would start, or `None` if the checkpoint is unreadable.
    pub(super) fn replay_from(&self) -> Option<ReplayFrom> {
        match &self.checkpoint {
            Ok(Some(found)) => Some(ReplayFrom { floor: Some(found.floor), sequence: found.sequence }),
            Ok(None) => Some(ReplayFrom { floor: None, sequence: 0 }),
            Err(_) => None,
        }
    }

    /// Walks the whole journal and passes each event to `visit`. Fails only if the journal directory cannot be
    /// listed. Blocks on disk I/O.
    pub(super) fn walk_journal(&self, visit: &mut dyn FnMut(&SegmentFile, WalkEvent)) -> io::Result<()> {
        let dir = &self.dirs.journal_dir;
        let files = list(&*self.storage, dir)?;
        let newest = files.iter().filter(|file| !file.is_free).max_by_key(|file| file.id).cloned();
        let mut last = self.replay_from().map(|from| from.sequence);
        let follow = &mut |file: &SegmentFile, event| {
            if let WalkEvent::Record { place, .. } = &event {
                last = last.max(Some(place.sequence));
            }
            visit(file, event);
            Ok::<(), Infallible>(())
        };
        let Ok(()) = walk(&*self.storage, dir, files, self.instance, self.replay_from(), follow);
        let disk = Disk {
            storage: Arc::clone(&self.storage),
            journal_dir: dir.clone(),
            ledger_dirs: self.dirs.ledger_dirs.clone(),
            instance: self.instance,
        };
        // Only the mark in the ledger directories shows that the journal's end was cut off.
        if let (Some(newest), Some(last), Some(synced)) = (newest, last, disk.read_synced_mark())
            && last < synced
        {
            visit(&newest, WalkEvent::Gap { missing: (last + 1, synced) });
        }
        Ok(())
    }
}

/// Returns the instance id from each readable journal segment header.
fn in_segments(storage: &Arc<dyn Storage>, dir: &Path) -> Vec<InstanceId> {
    let header = |name: &String| {
        segment::parse_file_name(name)?;
        let file = storage.open(&dir.join(name)).ok()?;
        let mut bytes = [0; segment::HEADER_BYTES];
        file.read_exact_at(&mut bytes, 0).ok()?;
        Some(segment::SegmentHeader::decode(&bytes).ok()?.instance)
    };
    storage.list(dir).unwrap_or_default().iter().filter_map(header).collect()
}

/// Returns the most frequent value in `named`. A tie goes to the value that comes first.
pub(super) fn most_frequent<T: PartialEq + Clone>(named: &[T]) -> Option<T> {
    let count = |one: &T| named.iter().filter(|other| *other == one).count();
    named.iter().rev().max_by_key(|one| count(one)).cloned()
}

/// Locks a directory if it already has a lock file. A directory that this process cannot write is assumed to
/// have no running bookie.
fn lock_existing(storage: &dyn Storage, dir: &Path) -> LockResult {
    let path = dir.join(LOCK);
    if !storage.exists(&path)? {
        return Ok(None);
    }
    match storage.lock(&path) {
        Ok(lock) => Ok(Some(lock)),
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem
            ) =>
        {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

fn read_stamp(storage: &Arc<dyn Storage>, dir: &DataDir) -> Stamp {
    let path = dir.path.join(&dir.stamp);
    let found = dir.inspect(&**storage).map(|(identity, _)| identity);
    let expected = found.as_ref().ok().and_then(Option::as_ref).map(identity::encode);
    let bytes = || files::read(&*storage.open(&path)?);
    let exact = expected.is_some_and(|text| bytes().is_ok_and(|bytes| bytes == text.as_bytes()));
    Stamp { path, found, exact }
}

fn list_logs(storage: &Arc<dyn Storage>, dirs: &Dirs, rows: &[LogRow]) -> Result<Vec<LogFile>, OfflineError> {
    let mut logs = Vec::new();
    for (at, dir) in dirs.ledger_dirs.iter().enumerate() {
        for name in storage.list(dir).map_err(OfflineError::io(dir))? {
            let Some(log) = format::parse_file_name(&name) else { continue };
            let row = rows.iter().find(|row| row.log == log && row.dir as usize == at).copied();
            logs.push(LogFile { log, dir: at as u32, path: dir.join(name), exists: true, row });
        }
    }
    for row in rows {
        if logs.iter().any(|found| found.row.as_ref() == Some(row)) {
            continue;
        }
        let name = format::file_name(row.log);
        let path = dirs.ledger_dirs.get(row.dir as usize).map_or_else(
            || PathBuf::from(format!("<ledger directory {}, not configured>", row.dir)).join(&name),
            |dir| dir.join(&name),
        );
        logs.push(LogFile { log: row.log, dir: row.dir, path, exists: false, row: Some(*row) });
    }
    logs.sort_unstable_by_key(|found| (found.log, found.dir));
    Ok(logs)
}
