//! Reads and writes the store's file, an embedded database with one table of persistent keys and one table
//! for the file's format version.

use super::super::ops::{Value, Version};
use super::super::tree::{Change, Tree};
use bytes::Bytes;
use redb::{
    Database, DatabaseError, ReadableDatabase, ReadableTable, StorageError, TableDefinition, TableError,
};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The table that maps each persistent key to its version and value.
const VALUES: TableDefinition<'_, &str, (u64, &[u8])> = TableDefinition::new("values");
/// The table of metadata about the file itself, such as its format version.
const FILE_INFO: TableDefinition<'_, &str, u64> = TableDefinition::new("file");
const FORMAT_KEY: &str = "format";
/// The version of the file format that this release writes.
const FORMAT: u64 = 1;
/// Size of the database's page cache, in bytes. It only helps writes, because all data is read once at
/// startup.
const CACHE_BYTES: usize = 1 << 20;

/// An error from opening the embedded metadata store's file.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process has the file open.
    #[error("{} is in use by another process; stop that process, or choose another data directory", .0.display())]
    InUse(PathBuf),
    /// A newer release wrote the file in a format that this release cannot read.
    #[error(
        "{} has metadata format {found}, but this version supports only formats up to {FORMAT}; run the \
         newer version that wrote it", path.display()
    )]
    Newer {
        /// The path of the file.
        path: PathBuf,
        /// The format version of the file.
        found: u64,
    },
    /// The file or its directory cannot be read or written.
    #[error("cannot open {}: {source}; check that the directory exists, is writable and has free space", path.display())]
    Io {
        /// The path of the file.
        path: PathBuf,
        /// The underlying IO error.
        source: io::Error,
    },
    /// The file's content is corrupt.
    #[error("{} is damaged: {reason}; restore it from a backup", path.display())]
    Damaged {
        /// The path of the file.
        path: PathBuf,
        /// A description of the corruption.
        reason: String,
    },
}

impl OpenError {
    /// Classifies a database error. A resource shortage or a missing permission is not reported as damage, so
    /// that the user is not told to restore a backup.
    fn new(path: &Path, error: redb::Error) -> Self {
        let path = path.to_owned();
        match error {
            redb::Error::DatabaseAlreadyOpen => Self::InUse(path),
            redb::Error::Io(source) if source.kind() != io::ErrorKind::InvalidData => {
                Self::Io { path, source }
            }
            other => Self::Damaged { path, reason: other.to_string() },
        }
    }
}

/// The open file. It stays locked against other processes until dropped.
pub(super) struct Records {
    database: Database,
}

/// A function that opens the database at a path. With [`CreateMode::IfMissing`] it creates a missing file.
pub(super) type OpenDatabase =
    Arc<dyn Fn(&Path, CreateMode) -> Result<Database, DatabaseError> + Send + Sync>;

/// Whether opening the database creates a missing file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CreateMode {
    IfMissing,
    Never,
}

impl Records {
    /// Opens the file at `path` and reads all of it.
    pub(super) fn open(
        path: &Path,
        mode: CreateMode,
        database: &OpenDatabase,
    ) -> Result<(Self, Tree), OpenError> {
        let refused = |error| OpenError::new(path, error);
        let records = Self { database: database(path, mode).map_err(|error| refused(error.into()))? };
        let found = records.prepare().map_err(refused)?;
        if found > FORMAT {
            return Err(OpenError::Newer { path: path.to_owned(), found });
        }
        sync_parent(path).map_err(|source| OpenError::Io { path: path.to_owned(), source })?;
        let tree = records.read_all().map_err(refused)?;
        Ok((records, tree))
    }

    /// Initialises the tables of an empty file, and returns the file's format version.
    fn prepare(&self) -> Result<u64, redb::Error> {
        // Only a missing table means that the file is new. After any other error the file must not be
        // overwritten.
        match self.database.begin_read()?.open_table(FILE_INFO) {
            Ok(table) => {
                let format = table.get(FORMAT_KEY)?.map(|format| format.value());
                return format.ok_or_else(|| redb::Error::Corrupted("the file has no format version".into()));
            }
            Err(TableError::TableDoesNotExist(_)) => {}
            Err(error) => return Err(error.into()),
        }
        let transaction = self.database.begin_write()?;
        transaction.open_table(FILE_INFO)?.insert(FORMAT_KEY, FORMAT)?;
        transaction.open_table(VALUES)?;
        transaction.commit()?;
        Ok(FORMAT)
    }

    fn read_all(&self) -> Result<Tree, redb::Error> {
        let mut tree = Tree::default();
        for row in self.database.begin_read()?.open_table(VALUES)?.iter()? {
            let (key, value) = row?;
            let (version, bytes) = value.value();
            let value =
                Value { bytes: Bytes::copy_from_slice(bytes), version: Version(version), lease: None };
            tree.insert(key.value().to_owned(), value);
        }
        Ok(tree)
    }

    /// Writes changes atomically and durably. Ephemeral keys are not stored, and a persistent key that
    /// becomes ephemeral is removed from the file. After an error, the changes may or may not be in the file.
    pub(super) fn write(&self, changes: &[Change]) -> Result<(), redb::Error> {
        let transaction = self.database.begin_write()?;
        {
            let mut table = transaction.open_table(VALUES)?;
            for Change { key, value } in changes {
                match value {
                    Some(value) if value.lease.is_none() => {
                        table.insert(key.as_str(), (value.version.0, value.bytes.as_ref()))?;
                    }
                    _ => drop(table.remove(key.as_str())?),
                }
            }
        }
        transaction.commit()?;
        Ok(())
    }
}

/// Opens or creates the database file. A file that is not a database is reported as corrupt, not as an IO
/// error.
pub(super) fn open_database(path: &Path, mode: CreateMode) -> Result<Database, DatabaseError> {
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE_BYTES);
    let opened = match mode {
        CreateMode::IfMissing => builder.create(path),
        CreateMode::Never => builder.open(path),
    };
    opened.map_err(|error| match error {
        DatabaseError::Storage(StorageError::Io(error)) if error.kind() == io::ErrorKind::InvalidData => {
            DatabaseError::Storage(StorageError::Corrupted(error.to_string()))
        }
        other => other,
    })
}

/// Returns the device and inode number of the file that is currently at `path`.
pub(super) fn identity(path: &Path) -> io::Result<(u64, u64)> {
    let found = std::fs::metadata(path)?;
    Ok((found.dev(), found.ino()))
}

/// Evicts a closed file from the page cache. After a failed sync, the cache may hold data that never reached
/// the disk and would be mistaken for durable data.
pub(super) fn evict_from_page_cache(path: &Path) {
    let forgotten = std::fs::File::open(path)
        .and_then(|file| Ok(rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?));
    if let Err(error) = forgotten {
        tracing::debug!(%error, "could not evict the metadata file from the page cache; reopening it anyway");
    }
}

/// Syncs the directory that contains `path`, so that a new file's name survives a power loss along with its
/// contents.
fn sync_parent(path: &Path) -> io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    std::fs::File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(path: &Path) -> Result<(Records, Tree), OpenError> {
        Records::open(path, CreateMode::IfMissing, &(Arc::new(open_database) as OpenDatabase))
    }

    #[test]
    fn a_file_in_use_and_a_newer_format_have_distinct_errors() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("metadata.redb");
        let (records, _) = open(&path).expect("a file");
        assert!(matches!(open(&path), Err(OpenError::InUse(_))));
        let transaction = records.database.begin_write().expect("write");
        transaction.open_table(FILE_INFO).expect("table").insert(FORMAT_KEY, FORMAT + 1).expect("insert");
        transaction.commit().expect("commit");
        drop(records);
        let error = open(&path).map(drop).expect_err("newer");
        assert!(matches!(error, OpenError::Newer { found: 2, .. }), "{error}");
    }

    #[test]
    fn a_missing_directory_is_not_reported_as_damage() {
        let error = open(Path::new("/nonexistent/dir/f")).map(drop).expect_err("no directory");
        assert!(matches!(error, OpenError::Io { .. }), "{error}");
    }

    #[test]
    fn a_foreign_file_is_reported_as_damaged_and_not_modified() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("f");
        let text = "not a database at all\n".repeat(1000);
        std::fs::write(&path, &text).expect("write");
        let error = open(&path).map(drop).expect_err("no database");
        assert!(matches!(error, OpenError::Damaged { .. }), "{error}");
        assert_eq!(std::fs::read_to_string(&path).expect("read"), text);
    }
}
