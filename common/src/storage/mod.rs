//! Abstracts the file system behind one trait, so that tests can fail a sync or lose unsynced data.
//!
//! The bookie calls this module from threads that may block. It must never retry a sync. After a failed sync
//! the kernel may have dropped the pages that it could not write, and only the caller knows the consequences.

mod aligned;
mod async_writer;
mod linux_aio;
mod mapped;
mod memory;
mod pages;
mod real;
mod sparing;

pub use aligned::{ALIGNMENT, AlignedBuffer, align_up};
pub use async_writer::{AsyncWriter, Completions, WriteOutcome};
pub use mapped::map_sealed;
pub use memory::{MemoryStorage, Unsynced};
pub use pages::read_into_pages;
pub use real::RealStorage;
pub use sparing::SparingStorage;

use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::Arc;

/// The total and free space of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Total size of the file system, in bytes.
    pub total: u64,
    /// Bytes that an unprivileged process may still write. This is also 0 when the file system is almost out
    /// of inodes.
    pub free: u64,
}

/// The identity of a file or directory, which distinguishes it from another one that later has the same path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileId {
    /// The device number of the file system.
    pub device: u64,
    /// The inode number within that file system.
    pub inode: u64,
}

/// Returns whether an IO error means that the file system is full or the disk quota is exceeded.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// An exclusive lock on a data directory, which is released when dropped.
pub trait DirLock: Send + Sync {}

/// A file system. Every call blocks.
pub trait Storage: Send + Sync + 'static {
    /// Creates an empty file for reading and writing. Fails with `AlreadyExists` if the path exists.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>>;
    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>>;
    /// Creates a file like [`create`](Self::create), with direct IO (`O_DIRECT`) if the file system supports
    /// it. [`File::is_direct`] reports whether it does.
    ///
    /// In both cases the caller must align every offset, length and buffer to [`ALIGNMENT`]. Direct writes
    /// are not durable until they are synced.
    fn create_direct(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.create(path)
    }
    /// Opens an existing file for direct IO, with the same rules as [`create_direct`](Self::create_direct).
    fn open_direct(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.open(path)
    }
    /// Opens an existing file for reading, which also works on a read-only file system. Writes to the file
    /// may fail.
    fn open_read_only(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.open(path)
    }
    /// Opens one of many long-lived files that are only read occasionally. The implementation may close the
    /// descriptor between reads. The file stays readable after it is [removed](Self::remove) through this
    /// storage.
    fn open_for_long(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.open(path)
    }
    /// Opens a file like [`open_direct`](Self::open_direct), but fails instead of waiting for a free
    /// descriptor. Use it for reads that have a fallback.
    fn open_direct_at_once(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.open_direct(path)
    }
    /// Returns the sorted names of the entries in a directory.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Renames a file, replacing `to` atomically. The rename is durable only after
    /// [`sync_dir`](Self::sync_dir).
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Gives a file the second name `to`, which must not exist. The new name is durable only after
    /// [`sync_dir`](Self::sync_dir). Fails if the names are on different mounts, or if the file system has no
    /// hard links.
    fn link(&self, _from: &Path, _to: &Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns the number of names that the file at `path` has.
    fn link_count(&self, _path: &Path) -> io::Result<u64> {
        Ok(1)
    }

    /// Unlinks a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Returns whether a file or directory exists at `path`. If that cannot be determined, returns an error
    /// and never `false`.
    fn exists(&self, path: &Path) -> io::Result<bool>;
    /// Returns the identity of the file or directory at `path`, or an error if there is none. An
    /// implementation without identities returns the same value for all paths.
    fn identity(&self, path: &Path) -> io::Result<FileId> {
        if self.exists(path)? { Ok(FileId::default()) } else { Err(io::ErrorKind::NotFound.into()) }
    }
    /// Creates a directory and its parents.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;
    /// Makes creations, renames and removals in `dir` durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Returns the total and free space of the file system that holds `dir`.
    fn space(&self, dir: &Path) -> io::Result<Space>;
    /// Takes an exclusive lock on the file `path`, creating it if it is missing. Fails with `WouldBlock` if
    /// another process holds the lock.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn DirLock>>;
    /// Creates a writer for files that this storage has opened for direct IO. The real file system needs a tokio runtime.
    fn async_writer(&self) -> io::Result<(Box<dyn AsyncWriter>, Completions)> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// An open file. Reads and writes take an offset, so threads can share the file.
pub trait File: Send + Sync + 'static {
    /// Fills `buffer` with the bytes at `offset`. Fails with `UnexpectedEof` if the file is too short.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    /// Returns bytes of a sealed file without copying, if the file was opened for that (see [`map_sealed`]).
    /// If it returns `None`, the caller must read the bytes normally.
    fn view_sealed(&self, _offset: u64, _length: usize) -> Option<bytes::Bytes> {
        None
    }

    /// Writes all of `bytes` at `offset`, growing the file if needed.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Writes all of `bytes` at `offset` and makes them durable, along with the metadata needed to read them
    /// back (`RWF_DSYNC`). Earlier writes are not necessarily synced. After an error, the state of these
    /// bytes is unknown.
    fn write_durably_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(bytes, offset)?;
        self.sync_data()
    }
    /// Makes all written data durable (fdatasync). After an error, the state of the unsynced writes is
    /// unknown.
    fn sync_data(&self) -> io::Result<()>;
    /// Returns the file's length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Returns whether the file's length is zero.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Returns the disk space that the file occupies (`st_blocks`). This is less than its length if it has
    /// holes, and more if space was reserved. Delayed allocation may show only after a sync.
    fn allocated_bytes(&self) -> io::Result<u64> {
        self.len()
    }
    /// Returns the offset of the first never-written block at or after `offset`, whether or not it is
    /// preallocated. Returns the file's length if there is none, or if the file system does not report holes.
    fn first_hole(&self, _offset: u64) -> io::Result<u64> {
        self.len()
    }
    /// Reserves space so that the file is at least `length` bytes long; new bytes read as zero.
    fn allocate(&self, length: u64) -> io::Result<()>;
    /// Truncates the file to `length` bytes.
    fn truncate(&self, length: u64) -> io::Result<()>;
    /// Advises the kernel that reads are random, which disables readahead. This is only a hint and cannot
    /// fail.
    fn expect_random_reads(&self) {}
    /// Advises the kernel to prefetch these bytes into the page cache, without waiting for them. This is only
    /// a hint and cannot fail.
    fn expect_read(&self, _bytes: Range<u64>) {}
    /// Returns whether reads and writes bypass the page cache.
    fn is_direct(&self) -> bool {
        false
    }
    /// Returns whether the kernel has accepted `RWF_DSYNC` in a [`write_durably_at`](Self::write_durably_at) on this
    /// handle. Only then may an asynchronous write rely on that flag.
    fn has_accepted_sync_flag(&self) -> bool {
        false
    }
    /// Returns the file descriptor, for callers that do asynchronous IO or map the file. Returns `None` for
    /// an in-memory file.
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}
