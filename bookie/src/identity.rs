//! Manages the identity of the data directories. A random instance id is written to an identity file (a
//! "stamp") in each directory, and is bound to the bookie id in the metadata store. A bookie must not start
//! on a wrong or empty directory, because it would report acknowledged entries as missing and accept adds to
//! ledgers that it had fenced.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use magnetar_common::random::Random;
use magnetar_common::storage::{DirLock, Storage};
use magnetar_proto_bookkeeper::BookieId;

use crate::files;

/// Format version of the identity file and of the directory as a whole.
pub(crate) const FORMAT_VERSION: u32 = 1;

const TITLE: &str = "magnetar bookie directory";

/// The random id of one set of data directories, generated when a bookie first starts on them.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct InstanceId([u8; 16]);

impl InstanceId {
    pub(crate) fn from_bytes(bytes: [u8; 16]) -> Self {
        InstanceId(bytes)
    }

    pub(crate) fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }

    pub(crate) fn random(random: &dyn Random) -> Self {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&random.next_u64().to_be_bytes());
        bytes[8..].copy_from_slice(&random.next_u64().to_be_bytes());
        InstanceId(*uuid::Builder::from_random_bytes(bytes).as_uuid().as_bytes())
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        Some(InstanceId(*uuid::Uuid::parse_str(text).ok()?.as_bytes()))
    }
}

impl fmt::Display for InstanceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        uuid::Uuid::from_bytes(self.0).fmt(f)
    }
}

impl fmt::Debug for InstanceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The content of the identity file in each data directory of a bookie.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) instance: InstanceId,
    pub(crate) bookie: BookieId,
}

/// The reason why the data directories cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("cannot use data directory {}: {error}", dir.display())]
    Io { dir: PathBuf, error: io::Error },
    #[error("no permission to write in data directory {}: change its owner or choose another directory", dir.display())]
    Permission { dir: PathBuf },
    #[error("data directory {} is in use by another process", dir.display())]
    InUse { dir: PathBuf },
    #[error("data directory {} has format version {version}, but this program supports only versions up to \
         {FORMAT_VERSION}: use a newer release", dir.display())]
    Newer { dir: PathBuf, version: u32 },
    #[error("data directory {} is not empty and was not created by a bookie: choose another directory", dir.display())]
    NotOurs { dir: PathBuf },
    #[error("the identity file in {} is damaged", dir.display())]
    Damaged { dir: PathBuf },
    #[error("data directory {} belongs to bookie {found}, not to {expected}", dir.display())]
    WrongBookie { dir: PathBuf, found: BookieId, expected: BookieId },
    #[error("data directories {} and {} belong to different instances", first.display(), other.display())]
    Mixed { first: PathBuf, other: PathBuf },
    #[error("data directory {} is empty although other directories of this bookie are not: mount its disk. \
         If the disk was replaced, run 'magnetar bookie readmit' with the bookie's id", dir.display())]
    Missing { dir: PathBuf },
    #[error(
        "bookie {bookie} is known to the cluster, but its data directories are empty: restore its data or, \
         once its ledgers have been re-replicated, allow it to start empty with 'magnetar bookie readmit \
         {bookie}'"
    )]
    DataLost { bookie: BookieId },
    #[error(
        "bookie {bookie} is known to the cluster with instance {expected}, but its data directories hold instance {found}"
    )]
    Impostor { bookie: BookieId, expected: String, found: InstanceId },
    #[error(
        "the data directories of bookie {bookie} hold data, but the cluster does not know it: check that \
         the bookie is configured with the right metadata store. If that has lost its records, keep the \
         directories, which may hold the only replicas. If the bookie was forgotten, start it with empty directories"
    )]
    UnknownToCluster { bookie: BookieId },
}

/// A data directory and the name of its identity file. The file name encodes the directory's role, so that
/// swapped directories are detected.
#[derive(Clone)]
pub(crate) struct DataDir {
    pub(crate) path: PathBuf,
    pub(crate) stamp: String,
    /// Whether the directory may be empty or missing, because its disk was added or replaced.
    pub(crate) may_be_new: bool,
}

/// Returns the journal directory followed by the ledger directories, each with the name of its identity file.
pub(crate) fn data_dirs(journal_dir: &Path, ledger_dirs: &[PathBuf]) -> Vec<DataDir> {
    let dir = |path: &Path, stamp| DataDir { path: path.to_owned(), stamp, may_be_new: false };
    let ledgers =
        ledger_dirs.iter().enumerate().map(|(at, path)| dir(path, format!("ledgers-{at}.identity")));
    std::iter::once(dir(journal_dir, "journal.identity".into())).chain(ledgers).collect()
}

/// The identity found in the data directories.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FoundIdentity {
    /// No directory has an identity file, and all directories are empty.
    Empty,
    /// All identity files agree. `data` is false if the directories were initialised but never used.
    Stamped { identity: Identity, data: bool },
}

impl DataDir {
    pub(crate) fn io(&self, error: io::Error) -> IdentityError {
        let dir = self.path.clone();
        match error.kind() {
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
                IdentityError::Permission { dir }
            }
            _ => IdentityError::Io { dir, error },
        }
    }

    /// Returns the identity stored in this directory, if any, and whether the directory holds any data files.
    /// Blocks on disk I/O.
    pub(crate) fn inspect(&self, storage: &dyn Storage) -> Result<(Option<Identity>, bool), IdentityError> {
        let names = storage.list(&self.path).map_err(|error| self.io(error))?;
        let data = names.iter().any(|name| {
            !name.ends_with(".identity")
                && !name.ends_with(".identity.tmp")
                && !IGNORED.contains(&name.as_str())
        });
        if !names.contains(&self.stamp) {
            return Ok((None, data));
        }
        let file = storage.open(&self.path.join(&self.stamp)).map_err(|error| self.io(error))?;
        let bytes = files::read(&*file).map_err(|error| self.io(error))?;
        let identity = parse(&bytes).map_err(|problem| match problem {
            ParseError::Damaged => IdentityError::Damaged { dir: self.path.clone() },
            ParseError::Newer(version) => IdentityError::Newer { dir: self.path.clone(), version },
        })?;
        Ok((Some(identity), data))
    }

    /// Replaces the identity file. The new file is durable when this returns. Blocks on disk I/O.
    pub(crate) fn write_stamp(&self, storage: &dyn Storage, identity: &Identity) -> io::Result<()> {
        files::replace(storage, &self.path, &self.stamp, encode(identity).as_bytes())
    }
}

/// Name of the file that a running bookie keeps locked in each of its directories.
pub(crate) const LOCK: &str = "LOCK";

/// Name of the empty file in the journal directory which says that the bookie once had data that it no longer has.
/// It is written before the identity file, and removed once the checkpoint lists the affected ledgers.
pub(crate) const DATA_LOST: &str = "DATA_LOST";

/// File names that do not count as data. `lost+found` exists in the root of every new ext4 file system.
const IGNORED: [&str; 3] = [LOCK, DATA_LOST, "lost+found"];

/// Locks on the data directories of a running bookie. No other process can use the directories until this
/// value is dropped.
pub(crate) struct Locks {
    _locks: Vec<Box<dyn DirLock>>,
}

/// Returns the directories that the bookie starts with. Ledger directories that are missing or unreadable are
/// left out, provided that at least one ledger directory has its identity file. An existing but empty
/// directory is kept, because its disk may only be unmounted. So is a missing one that may be new. Blocks on disk I/O.
pub(crate) fn present(storage: &dyn Storage, dirs: Vec<DataDir>) -> Vec<DataDir> {
    let listed: Vec<_> = dirs.iter().map(|dir| storage.list(&dir.path)).collect();
    let stamped =
        |at: usize| at > 0 && listed[at].as_ref().is_ok_and(|names| names.contains(&dirs[at].stamp));
    if !(0..dirs.len()).any(stamped) {
        return dirs;
    }
    let lost = |at: usize| {
        let Err(error) = &listed[at] else { return false };
        // These errors indicate a configuration mistake rather than a failed disk, so the operator must see
        // them.
        let mistake = matches!(
            error.kind(),
            io::ErrorKind::PermissionDenied
                | io::ErrorKind::ReadOnlyFilesystem
                | io::ErrorKind::NotADirectory
        );
        let is_new = dirs[at].may_be_new && error.kind() == io::ErrorKind::NotFound;
        at > 0 && !mistake && !is_new
    };
    let lost: Vec<bool> = (0..dirs.len()).map(lost).collect();
    dirs.into_iter().zip(lost).filter(|(_, lost)| !lost).map(|(dir, _)| dir).collect()
}

/// Creates the directories if they do not exist, and locks each directory. Blocks on disk I/O.
pub(crate) fn lock(storage: &Arc<dyn Storage>, dirs: &[DataDir]) -> Result<Locks, IdentityError> {
    let mut locks = Vec::new();
    for (at, dir) in dirs.iter().enumerate() {
        storage.create_dir_all(&dir.path).map_err(|error| dir.io(error))?;
        if dirs[..at].iter().any(|other| other.path == dir.path) {
            continue;
        }
        locks.push(storage.lock(&dir.path.join(LOCK)).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => IdentityError::InUse { dir: dir.path.clone() },
            _ => dir.io(error),
        })?);
    }
    Ok(Locks { _locks: locks })
}

/// Reads the identity files of the existing directories and checks that they agree. Blocks on disk I/O.
pub(crate) fn inspect(storage: &Arc<dyn Storage>, dirs: &[DataDir]) -> Result<FoundIdentity, IdentityError> {
    let mut stamped: Option<(Identity, &Path)> = None;
    let mut unstamped = None;
    let mut holds_data = false;
    for dir in dirs {
        let (identity, data) = dir.inspect(&**storage)?;
        match (identity, &stamped) {
            (Some(identity), None) => stamped = Some((identity, &dir.path)),
            (Some(identity), Some((first, path))) if *first != identity => {
                return Err(IdentityError::Mixed { first: path.to_path_buf(), other: dir.path.clone() });
            }
            (Some(_), Some(_)) => {}
            (None, _) if data && !is_ours(&**storage, dirs, dir)? => {
                return Err(IdentityError::NotOurs { dir: dir.path.clone() });
            }
            (None, _) if dir.may_be_new => {}
            (None, _) => unstamped = Some(dir),
        }
        holds_data |= data;
    }
    match (stamped, unstamped) {
        (None, _) => Ok(FoundIdentity::Empty),
        // A crash interrupted the writing of the identity files, before any data was stored.
        (Some((identity, _)), Some(_)) if !holds_data => Ok(FoundIdentity::Stamped { identity, data: false }),
        (Some(_), Some(dir)) => Err(IdentityError::Missing { dir: dir.path.clone() }),
        (Some((identity, _)), None) => Ok(FoundIdentity::Stamped { identity, data: holds_data }),
    }
}

/// Returns whether the directory has the identity file of any of its roles. The journal and the ledger
/// directories may share a path.
fn is_ours(storage: &dyn Storage, dirs: &[DataDir], dir: &DataDir) -> Result<bool, IdentityError> {
    let roles = dirs.iter().filter(|other| other.path == dir.path);
    for stamp in roles.map(|role| role.path.join(&role.stamp)) {
        if storage.exists(&stamp).map_err(|error| dir.io(error))? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the role that a directory had, if it has the identity file of that role and of none of its configured ones.
/// Blocks on disk I/O.
pub(crate) fn former_role(storage: &dyn Storage, dirs: &[DataDir], dir: &DataDir) -> Option<String> {
    if is_ours(storage, dirs, dir).ok()? {
        return None;
    }
    storage.list(&dir.path).ok()?.iter().find_map(|name| {
        let role = name.strip_suffix(".identity")?;
        if role == "journal" {
            return Some("a journal directory".to_owned());
        }
        let at: u32 = role.strip_prefix("ledgers-")?.parse().ok()?;
        Some(format!("number {} in --ledger-dir", u64::from(at) + 1))
    })
}

/// Returns an error if a directory holds another program's files. Runs before the bookie writes anything to
/// the directories. Blocks on disk I/O.
pub(crate) fn reject_foreign_dirs(storage: &dyn Storage, dirs: &[DataDir]) -> Result<(), IdentityError> {
    for dir in dirs {
        // Missing or unreadable directories are reported when they are created and locked.
        let Ok((None, true)) = dir.inspect(storage) else { continue };
        if !is_ours(storage, dirs, dir)? {
            return Err(IdentityError::NotOurs { dir: dir.path.clone() });
        }
    }
    Ok(())
}

/// Returns the identity in the first directory that has a readable one. Blocks on disk I/O.
pub(crate) fn peek(storage: &dyn Storage, dirs: &[DataDir]) -> Option<Identity> {
    dirs.iter().find_map(|dir| dir.inspect(storage).ok()?.0)
}

/// Writes the identity file to every directory that has none. The files are durable when this returns. Blocks on disk
/// I/O.
pub(crate) fn stamp(
    storage: &Arc<dyn Storage>,
    dirs: &[DataDir],
    identity: &Identity,
) -> Result<(), IdentityError> {
    for dir in dirs {
        if dir.inspect(&**storage)?.0.is_none() {
            dir.write_stamp(&**storage, identity).map_err(|error| dir.io(error))?;
        }
    }
    Ok(())
}

/// Durably creates the file [`DATA_LOST`] in the journal directory. Blocks on disk I/O.
pub(crate) fn mark_data_lost(storage: &dyn Storage, journal: &DataDir) -> Result<(), IdentityError> {
    let create = || {
        files::create_replacing(storage, &journal.path.join(DATA_LOST))?.sync_data()?;
        storage.sync_dir(&journal.path)
    };
    create().map_err(|error| journal.io(error))
}

/// Returns the text of the identity file.
pub(crate) fn encode(identity: &Identity) -> String {
    format!("{TITLE}\nformat {FORMAT_VERSION}\ninstance {}\nbookie {}\n", identity.instance, identity.bookie)
}

enum ParseError {
    Damaged,
    Newer(u32),
}

fn parse(bytes: &[u8]) -> Result<Identity, ParseError> {
    let text = std::str::from_utf8(bytes).map_err(|_| ParseError::Damaged)?;
    let mut lines = text.lines();
    if lines.next() != Some(TITLE) {
        return Err(ParseError::Damaged);
    }
    let mut field = |name: &str| lines.next()?.strip_prefix(name)?.strip_prefix(' ').map(str::to_owned);
    let version = field("format").and_then(|text| text.parse().ok()).ok_or(ParseError::Damaged)?;
    if version > FORMAT_VERSION {
        return Err(ParseError::Newer(version));
    }
    let instance = field("instance").and_then(|text| InstanceId::parse(&text)).ok_or(ParseError::Damaged)?;
    let bookie = field("bookie").and_then(|text| BookieId::new(&text).ok()).ok_or(ParseError::Damaged)?;
    Ok(Identity { instance, bookie })
}
