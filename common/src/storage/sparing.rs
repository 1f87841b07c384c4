//! Storage that waits for file descriptors instead of failing.
//!
//! A process shares its limit of open files with all its connections. Running out of it is no fault of a
//! disk, and passes. So an operation that needs a descriptor waits for one. Meanwhile files that are only
//! read are closed, to be opened again when they are read, and some descriptors are reserved for what must
//! become durable.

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

use self::long::{LongFile, LongFiles};
use super::{DirLock, File, FileId, Space, Storage};
use crate::open_files;

/// Held for what must become durable: a journal segment, an entry log and a checkpoint with their directories, twice.
const RESERVE: usize = 8;

/// Before another try: others close files and connections without telling.
const PAUSE: Duration = Duration::from_millis(20);

/// More open files would not be noticeably faster.
const LONG_FILES_MAX: usize = 4096;

/// See the module. Clones share it.
#[derive(Clone)]
pub struct SparingStorage {
    below: Arc<dyn Storage>,
    shared: Arc<Shared>,
}

/// What a descriptor is wanted for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    /// To write: the reserve is for this.
    Durability,
    /// To read.
    Reading,
}

struct Shared {
    reserve: Mutex<Vec<fs::File>>,
    long: LongFiles,
}

impl SparingStorage {
    /// Over `below`, within the limits of this process as they are now.
    pub fn new(below: Arc<dyn Storage>) -> Self {
        Self::with_long_files(below, open_files::kept_for_reading().min(LONG_FILES_MAX))
    }

    /// With at most `long_files_max` files open of those that are [opened for long](Storage::open_for_long).
    pub fn with_long_files(below: Arc<dyn Storage>, long_files_max: usize) -> Self {
        let shared = Shared { reserve: Mutex::default(), long: LongFiles::new(long_files_max) };
        shared.refill();
        SparingStorage { below, shared: Arc::new(shared) }
    }
}

impl Shared {
    /// Does what needs a descriptor, as soon as there is one. Blocks.
    fn patiently<R>(&self, need: Need, mut open: impl FnMut() -> io::Result<R>) -> io::Result<R> {
        let mut waited = false;
        loop {
            match open() {
                Err(error) if is_out_of_descriptors(&error) => {
                    if !std::mem::replace(&mut waited, true) {
                        tracing::warn!(
                            %error,
                            "waiting for a free file descriptor; {}, or let fewer clients connect", open_files::ADVICE
                        );
                    }
                    if !self.let_go(need) {
                        thread::park_timeout(PAUSE);
                    }
                }
                done => {
                    if need == Need::Durability {
                        self.refill();
                    }
                    return done;
                }
            }
        }
    }

    /// Closes something that is not needed now; false when there is nothing.
    fn let_go(&self, need: Need) -> bool {
        let take_reserve = || {
            let mut reserve = self.reserve.lock();
            need == Need::Durability && reserve.pop().is_some()
        };
        self.long.close_one() || take_reserve()
    }

    /// Takes back what was let go, as far as possible.
    fn refill(&self) {
        let mut reserve = self.reserve.lock();
        while reserve.len() < RESERVE {
            // It stands for a descriptor and nothing else.
            let Ok(any) = fs::File::open("/dev/null") else { return };
            reserve.push(any);
        }
    }
}

/// Whether a file could not be opened only because too many are.
fn is_out_of_descriptors(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

impl Storage for SparingStorage {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.shared.patiently(Need::Durability, || self.below.create(path))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.shared.patiently(Need::Durability, || self.below.open(path))
    }

    fn create_direct(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.shared.patiently(Need::Durability, || self.below.create_direct(path))
    }

    fn open_direct(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.shared.patiently(Need::Durability, || self.below.open_direct(path))
    }

    fn open_read_only(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.shared.patiently(Need::Reading, || self.below.open_read_only(path))
    }

    fn open_for_long(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        LongFile::open(self, path)
    }

    fn open_direct_at_once(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.below.open_direct_at_once(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.shared.patiently(Need::Durability, || self.below.list(dir))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.shared.long.keep_readable(to);
        self.below.rename(from, to)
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

    /// Only the opening is ever tried again: a sync that failed is not.
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.shared.patiently(Need::Durability, || self.below.sync_dir(dir))
    }

    fn space(&self, dir: &Path) -> io::Result<Space> {
        self.below.space(dir)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DirLock>> {
        self.shared.patiently(Need::Durability, || self.below.lock(path))
    }
}
