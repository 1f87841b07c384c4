//! Manages a standalone's data directory: its layout, its format version, and the lock that excludes a second
//! process.
//!
//! The standalone opens the directory here before anything else uses it. This module does not read the
//! contents of the subdirectories.
//!
//! ```text
//! VERSION              a copy of the format version, one decimal number, which every release checks first
//! LOCK                 flock'ed while a process uses the directory
//! RUNNING              exists from a start until a clean stop
//! credentials/         the usual place for --credentials
//! metadata/            the embedded metadata store
//! bookie-N/journal/    N = 0, 1, …
//! bookie-N/ledgers/
//! ```

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use magnetar_common::format_version::FormatVersion;
use magnetar_common::storage::{RealStorage, Storage};
use rustix::fs::FlockOperation;

/// The newest format version that this release reads.
const FORMAT_VERSION: u32 = FormatVersion::NEWEST.number();

const VERSION_FILE: &str = "VERSION";
const LOCK_FILE: &str = "LOCK";
const METADATA_DIR: &str = "metadata";
/// Temporary file that is written first and then renamed to VERSION.
const UNFINISHED_VERSION_FILE: &str = "VERSION.new";

/// Names allowed in a directory that holds no data yet: the files of an interrupted first start, the
/// credentials, and `lost+found` of a new file system.
const EXPECTED: [&str; 6] =
    [VERSION_FILE, UNFINISHED_VERSION_FILE, LOCK_FILE, METADATA_DIR, "credentials", "lost+found"];

/// The reason why a data directory cannot be used. Each message is one line and includes the fix.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DataDirError {
    /// The process has no write permission for the directory.
    #[error("data directory {}: no write permission; change its owner or choose another with --data-dir", .0.display())]
    NoPermission(PathBuf),
    /// Another process holds the directory's lock.
    #[error("data directory {}: in use by another process; stop that process or choose another directory with \
         --data-dir", .0.display())]
    InUse(PathBuf),
    /// A newer release wrote the directory.
    #[error(
        "data directory {}: format version {found} is newer than {FORMAT_VERSION}, the newest that this \
         release reads; use the release that wrote it",
        path.display()
    )]
    Newer { path: PathBuf, found: u32 },
    /// The VERSION file is invalid, or is missing although the directory contains data.
    #[error("data directory {}: {reason}; restore it or choose another with --data-dir", path.display())]
    Damaged { path: PathBuf, reason: String },
    /// The directory contains unrelated files and no Magnetar data.
    #[error(
        "data directory {}: holds files that are not magnetar's ({foreign_file}); choose an empty or new \
         directory with --data-dir",
        path.display()
    )]
    NotOurs { path: PathBuf, foreign_file: String },
    /// The directory has more bookies than requested. Omitting some would make their entries unavailable.
    #[error("data directory {}: has {found} bookies; start with --bookies {found} or more", path.display())]
    MoreBookies { path: PathBuf, found: u32 },
    /// Any other file system error.
    #[error("data directory {}: {source}; choose another with --data-dir", path.display())]
    Io { path: PathBuf, source: io::Error },
}

/// A data directory that this process has locked exclusively until the value is dropped.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    bookies: u32,
    /// Holds the flock. The kernel releases it when the file is closed, even if the process is killed.
    _lock: File,
}

impl DataDir {
    /// Creates the directory if needed, locks it and checks its version. `bookies` is the number that the
    /// user requested. The VERSION file is durable before this returns, so the directory never holds data
    /// without it.
    pub(crate) fn open(path: &Path, bookies: Option<u32>) -> Result<Self, DataDirError> {
        make(path).map_err(|source| io_error(path, source))?;
        // This check must precede the creation of any file, so that a wrong directory is left untouched.
        if let Some(foreign_file) = foreign_file(path).map_err(|source| io_error(path, source))? {
            return Err(DataDirError::NotOurs { path: path.to_owned(), foreign_file });
        }
        let lock = lock_file(path).map_err(|source| io_error(path, source))?;
        match rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(rustix::io::Errno::WOULDBLOCK) => return Err(DataDirError::InUse(path.to_owned())),
            Err(error) => return Err(io_error(path, error.into())),
        }
        check_version(path)?;
        make(&path.join(METADATA_DIR)).map_err(|source| io_error(path, source))?;
        let found = bookies_in(path).map_err(|source| io_error(path, source))?;
        if bookies.is_some_and(|bookies| found > bookies) {
            return Err(DataDirError::MoreBookies { path: path.to_owned(), found });
        }
        Ok(Self { path: path.to_owned(), bookies: found, _lock: lock })
    }

    /// Records the standalone's format version, so that a release that does not support it refuses the directory.
    pub(crate) fn record(&self, version: FormatVersion) -> Result<(), DataDirError> {
        let recorded = fs::read_to_string(self.path.join(VERSION_FILE)).ok();
        if recorded.and_then(|text| text.trim().parse().ok()) >= Some(version.number()) {
            return Ok(());
        }
        write_version(&self.path, version).map_err(|source| io_error(&self.path, source))
    }

    /// Returns the number of bookies that the directory had when it was opened, according to its `bookie-N`
    /// subdirectories.
    pub(crate) fn bookies(&self) -> u32 {
        self.bookies
    }

    /// Returns the directory of the embedded metadata store.
    pub(crate) fn metadata(&self) -> PathBuf {
        self.path.join(METADATA_DIR)
    }

    /// Returns the journal directory of bookie `number`.
    pub(crate) fn journal(&self, number: u32) -> PathBuf {
        self.bookie(number).join("journal")
    }

    /// Returns the ledger directory of bookie `number`.
    pub(crate) fn ledgers(&self, number: u32) -> PathBuf {
        self.bookie(number).join("ledgers")
    }

    /// Returns whether anything exists at the path of bookie `number`'s directory, even if it is unusable.
    pub(crate) fn has_bookie(&self, number: u32) -> bool {
        fs::symlink_metadata(self.bookie(number))
            .map_or_else(|error| error.kind() != io::ErrorKind::NotFound, |_| true)
    }

    /// Returns the directory that contains all files of bookie `number`.
    pub(crate) fn bookie(&self, number: u32) -> PathBuf {
        self.path.join(format!("bookie-{number}"))
    }
}

fn make(path: &Path) -> io::Result<()> {
    RealStorage.create_dir_all(path)
}

fn lock_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).truncate(false).write(true).open(path.join(LOCK_FILE))
}

fn io_error(path: &Path, source: io::Error) -> DataDirError {
    match source.kind() {
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
            DataDirError::NoPermission(path.to_owned())
        }
        _ => DataDirError::Io { path: path.to_owned(), source },
    }
}

/// Returns the name of an unrelated file in a directory that holds no Magnetar data yet. Unrelated files are
/// allowed next to existing data. Hidden files are always allowed, because even a new home directory has
/// some.
fn foreign_file(path: &Path) -> io::Result<Option<String>> {
    let version =
        fs::read_to_string(path.join(VERSION_FILE)).ok().and_then(|text| text.trim().parse::<u32>().ok());
    let is_ours = match version {
        // A newer release may use any file names.
        Some(version) if version > FORMAT_VERSION => true,
        Some(_) => path.join(METADATA_DIR).exists() || bookies_in(path)? > 0,
        None => bookies_in(path)? > 0,
    };
    if is_ours {
        return Ok(None);
    }
    for item in fs::read_dir(path)? {
        let name = item?.file_name();
        let is_hidden = name.as_encoded_bytes().starts_with(b".");
        if !is_hidden && !EXPECTED.iter().any(|expected| name == *expected) {
            return Ok(Some(name.to_string_lossy().into_owned()));
        }
    }
    Ok(None)
}

/// Accepts every supported format version, writes the first one into a directory without data, and rejects every other
/// state.
fn check_version(path: &Path) -> Result<(), DataDirError> {
    let damaged = |reason: String| DataDirError::Damaged { path: path.to_owned(), reason };
    match fs::read_to_string(path.join(VERSION_FILE)) {
        Ok(text) => match text.trim().parse::<u32>() {
            Ok(found) if found > FORMAT_VERSION => Err(DataDirError::Newer { path: path.to_owned(), found }),
            Ok(1..) => Ok(()),
            Ok(found) => Err(damaged(format!("format version {found} was never written by a release"))),
            Err(_) => Err(damaged("its VERSION file holds no number".to_owned())),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let bookies = bookies_in(path).map_err(|source| io_error(path, source))?;
            if bookies > 0 || path.join(METADATA_DIR).exists() {
                return Err(damaged("its VERSION file is missing".to_owned()));
            }
            write_version(path, FormatVersion::FIRST).map_err(|source| io_error(path, source))
        }
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            Err(damaged("its VERSION file holds no number".to_owned()))
        }
        Err(source) => Err(io_error(path, source)),
    }
}

/// Writes the VERSION file atomically (write, sync, rename, sync the directory), so that after a crash it is
/// either complete or absent.
fn write_version(path: &Path, version: FormatVersion) -> io::Result<()> {
    let unfinished = path.join(UNFINISHED_VERSION_FILE);
    let mut file = File::create(&unfinished)?;
    writeln!(file, "{version}")?;
    file.sync_data()?;
    fs::rename(&unfinished, path.join(VERSION_FILE))?;
    File::open(path)?.sync_all()
}

/// Returns one more than the highest N of the `bookie-N` directories, or 0 if there are none.
fn bookies_in(path: &Path) -> io::Result<u32> {
    let mut bookies = 0;
    for item in fs::read_dir(path)? {
        let name = item?.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix("bookie-")?.parse::<u32>().ok());
        bookies = bookies.max(number.map_or(0, |number| number.saturating_add(1)));
    }
    Ok(bookies)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(path: &Path) -> String {
        DataDir::open(path, Some(3)).unwrap_err().to_string()
    }

    #[test]
    fn an_empty_directory_gets_the_version_and_can_be_opened_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("not/yet/there");
        let opened = DataDir::open(&path, Some(3)).unwrap();
        assert_eq!(fs::read_to_string(path.join("VERSION")).unwrap(), "1\n");
        fs::create_dir_all(opened.journal(2)).unwrap();
        drop(opened);
        DataDir::open(&path, Some(3)).unwrap();
    }

    #[test]
    fn a_directory_in_use_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let _held = DataDir::open(dir.path(), Some(3)).unwrap();
        assert!(refused(dir.path()).contains("in use by another process"));
    }

    #[test]
    fn a_newer_version_is_refused_and_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("VERSION"), "99\n").unwrap();
        assert!(refused(dir.path()).contains("format version 99 is newer than"));
        assert_eq!(fs::read_to_string(dir.path().join("VERSION")).unwrap(), "99\n");
    }

    #[test]
    fn damage_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        for (content, reason) in [("one", "holds no number"), ("0", "version 0"), ("", "holds no number")] {
            fs::write(dir.path().join("VERSION"), content).unwrap();
            assert!(refused(dir.path()).contains(reason), "{content:?}");
        }
        fs::write(dir.path().join("VERSION"), [0xff, 0xfe]).unwrap();
        assert!(refused(dir.path()).contains("holds no number"));
        fs::remove_file(dir.path().join("VERSION")).unwrap();
        fs::create_dir(dir.path().join("metadata")).unwrap();
        assert!(refused(dir.path()).contains("VERSION file is missing"));
    }

    #[test]
    fn a_directory_with_foreign_files_is_refused_and_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("thesis.tex"), "x").unwrap();
        assert!(refused(dir.path()).contains("not magnetar's (thesis.tex)"));
        // Many unrelated projects also have a VERSION file.
        fs::write(dir.path().join("VERSION"), "1.2.3").unwrap();
        assert!(refused(dir.path()).contains("not magnetar's (thesis.tex)"));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn a_fresh_disk_is_accepted_and_later_foreign_files_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("lost+found")).unwrap();
        fs::write(dir.path().join(".bashrc"), "x").unwrap();
        drop(DataDir::open(dir.path(), Some(3)).unwrap());
        fs::write(dir.path().join("notes.txt"), "x").unwrap();
        drop(DataDir::open(dir.path(), Some(3)).unwrap());
    }

    #[test]
    fn fewer_bookies_than_have_data_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        drop(DataDir::open(dir.path(), Some(4)).unwrap());
        fs::create_dir(dir.path().join("bookie-3")).unwrap();
        assert!(refused(dir.path()).contains("--bookies 4 or more"));
    }

    #[test]
    fn a_file_in_the_place_of_the_directory_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("data"), "x").unwrap();
        assert!(refused(&dir.path().join("data")).contains("--data-dir"));
    }

    #[test]
    fn missing_permission_has_its_own_error() {
        for kind in [io::ErrorKind::PermissionDenied, io::ErrorKind::ReadOnlyFilesystem] {
            let error = io_error(Path::new("/x"), io::Error::from(kind));
            assert!(error.to_string().contains("/x: no write permission"));
        }
    }
}
