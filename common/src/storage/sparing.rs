//! Wraps a storage so that it waits for file descriptors instead of failing.
//!
//! Files share the process's descriptor limit with all connections. Reaching the limit is temporary and is
//! not a disk fault, so an operation that needs a descriptor waits for one. Meanwhile read-only files are
//! closed, to be reopened on their next read. A few descriptors are reserved for writes that must become
//! durable.

mod long;
#[cfg(test)]
mod tests;

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::io::Errno;

use self::long::{CachedFile, DescriptorCache};
use super::{AsyncWriter, Completions, DirLock, File, FileId, Space, Storage};
use crate::open_files;

/// Number of descriptors reserved for durable writes. This is twice what a journal segment, an entry log, a
/// checkpoint and their directories need.
const RESERVED_DESCRIPTORS: usize = 8;

/// Delay before retrying an open. Polling is needed, because other code closes files and connections without
/// notification.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Maximum number of cached descriptors of read-only files. More would not make reads noticeably faster.
const CACHED_DESCRIPTORS_MAX: usize = 4096;

/// A storage wrapper that waits for a free file descriptor instead of failing, and caches the descriptors of
/// read-only files. Clones share the same state.
#[derive(Clone)]
pub struct SparingStorage {
    below: Arc<dyn Storage>,
    shared: Arc<Shared>,
}

/// The purpose for which a file descriptor is needed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// A write that must become durable. It may use the reserved descriptors.
    Durability,
    /// A read, which must not use the reserved descriptors.
    Reading,
}

struct Shared {
    reserve: Mutex<Vec<fs::File>>,
    long: DescriptorCache,
}

impl SparingStorage {
    /// Wraps `below`, and sizes the descriptor cache from the process's current limit of open files.
    pub fn new(below: Arc<dyn Storage>) -> Self {
        Self::with_long_files(below, open_files::kept_for_reading().min(CACHED_DESCRIPTORS_MAX))
    }

    /// Wraps `below`, and keeps at most `long_files_max` descriptors open for files from
    /// [`Storage::open_for_long`].
    pub(crate) fn with_long_files(below: Arc<dyn Storage>, long_files_max: usize) -> Self {
        let shared = Shared { reserve: Mutex::default(), long: DescriptorCache::new(long_files_max) };
        shared.refill();
        SparingStorage { below, shared: Arc::new(shared) }
    }
}

impl Shared {
    /// Runs `open`, and retries it for as long as the process is out of file descriptors. Blocks.
    fn with_descriptor<R>(&self, purpose: Purpose, mut open: impl FnMut() -> io::Result<R>) -> io::Result<R> {
        let mut waited = false;
        loop {
            match open() {
                Err(error) if is_out_of_descriptors(&error) => {
                    if !std::mem::replace(&mut waited, true) {
                        tracing::warn!(
                            %error,
                            "out of file descriptors; waiting until one is free; {}, or reduce the number \
                             of client connections", open_files::ADVICE
                        );
                    }
                    if !self.release_descriptor(purpose) {
                        thread::park_timeout(RETRY_DELAY);
                    }
                }
                done => {
                    if purpose == Purpose::Durability {
                        self.refill();
                    }
                    return done;
                }
            }
        }
    }

    /// Closes a cached descriptor, or a reserved one if `purpose` allows it. Returns false if none can be
    /// closed.
    fn release_descriptor(&self, purpose: Purpose) -> bool {
        let take_reserve = || {
            let mut reserve = self.reserve.lock();
            purpose == Purpose::Durability && reserve.pop().is_some()
        };
        self.long.close_one() || take_reserve()
    }

    /// Refills the reserve of descriptors as far as the limit allows.
    fn refill(&self) {
        let mut reserve = self.reserve.lock();
        while reserve.len() < RESERVED_DESCRIPTORS {
            // The file is only a placeholder that occupies a descriptor.
            let Ok(any) = fs::File::open("/dev/null") else { return };
            reserve.push(any);
        }
    }
}

/// Returns whether the error means that the process or the system has too many open files.
fn is_out_of_descriptors(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

impl Storage for SparingStorage {
    fn async_writer(&self) -> io::Result<(Box<dyn AsyncWriter>, Completions)> {
        self.below.async_writer()
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.shared.with_descriptor(Purpose::Durability, || self.below.create(path))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.shared.with_descriptor(Purpose::Durability, || self.below.open(path))
    }

    fn create_direct(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.shared.with_descriptor(Purpose::Durability, || self.below.create_direct(path))
    }

    fn open_direct(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.shared.with_descriptor(Purpose::Durability, || self.below.open_direct(path))
    }

    fn open_read_only(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.shared.with_descriptor(Purpose::Reading, || self.below.open_read_only(path))
    }

    fn open_for_long(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        CachedFile::open(self, path)
    }

    fn open_direct_at_once(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.below.open_direct_at_once(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.shared.with_descriptor(Purpose::Durability, || self.below.list(dir))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.shared.long.keep_readable(to);
        self.below.rename(from, to)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.below.link(from, to)
    }

    fn link_count(&self, path: &Path) -> io::Result<u64> {
        self.below.link_count(path)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.shared.long.keep_readable(path);
        self.below.remove(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.below.exists(path)
    }

    fn identity(&self, path: &Path) -> io::Result<FileId> {
        self.below.identity(path)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.below.create_dir_all(dir)
    }

    /// Syncs a directory. Only opening the directory is retried; a failed sync never is.
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.shared.with_descriptor(Purpose::Durability, || self.below.sync_dir(dir))
    }

    fn space(&self, dir: &Path) -> io::Result<Space> {
        self.below.space(dir)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DirLock>> {
        self.shared.with_descriptor(Purpose::Durability, || self.below.lock(path))
    }
}
