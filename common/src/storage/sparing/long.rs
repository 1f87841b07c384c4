//! Caches the descriptors of read-only files. Of the many files that are logically open, only the recently
//! read ones hold a descriptor.
//!
//! A file's lock must be taken before the cache's lock. In the other order, only `try_lock` is allowed.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, MutexGuard};

use super::{Purpose, SparingStorage};
use crate::storage::File;

/// The cache of descriptors for all long-lived read-only files.
pub(super) struct DescriptorCache {
    files_max: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The files whose descriptor may be closed, in eviction order. Some entries refer to files that have
    /// been dropped.
    open: VecDeque<Weak<CachedFile>>,
    named: HashMap<PathBuf, Weak<CachedFile>>,
}

/// A long-lived read-only file whose descriptor may be closed at any time, and is reopened on the next read.
pub(super) struct CachedFile {
    this: Weak<CachedFile>,
    storage: SparingStorage,
    path: PathBuf,
    descriptor: Mutex<Descriptor>,
    /// Whether the file was read since the last eviction pass. If so, the next pass skips it once.
    used: AtomicBool,
    random_reads: AtomicBool,
}

#[derive(Default)]
struct Descriptor {
    file: Option<Arc<dyn File>>,
    /// Whether the descriptor must stay open, because the file was unlinked and cannot be reopened.
    is_pinned: bool,
}

impl DescriptorCache {
    pub(super) fn new(files_max: usize) -> Self {
        DescriptorCache { files_max, state: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Closes the descriptor of a file that was not read recently. Returns false if none can be closed.
    pub(super) fn close_one(&self) -> bool {
        self.lock().close_one()
    }

    /// Pins the descriptor of the file at `path` before the path is removed, so that the file stays readable.
    pub(super) fn keep_readable(&self, path: &Path) {
        let named = self.lock().named.remove(path);
        if let Some(file) = named.and_then(|file| file.upgrade()) {
            file.keep_open();
        }
    }

    fn opened(&self, file: &CachedFile) {
        let mut state = self.lock();
        state.open.push_back(file.this.clone());
        while state.open.len() > self.files_max && state.close_one() {}
    }
}

impl State {
    fn close_one(&mut self) -> bool {
        // This is second-chance eviction: a file that was read since the last pass moves to the back of the
        // queue.
        for _ in 0..2 * self.open.len() {
            let Some(next) = self.open.pop_front() else { return false };
            let Some(file) = next.upgrade() else { continue };
            let used = file.used.swap(false, Ordering::Relaxed);
            let Some(mut descriptor) = file.descriptor.try_lock() else {
                self.open.push_back(next);
                continue;
            };
            if used && !descriptor.is_pinned {
                self.open.push_back(next);
            } else if !descriptor.is_pinned {
                descriptor.file = None;
                return true;
            }
        }
        false
    }
}

impl CachedFile {
    pub(super) fn open(storage: &SparingStorage, path: &Path) -> io::Result<Arc<dyn File>> {
        let long = &storage.shared.long;
        let known = long.lock().named.get(path).and_then(Weak::upgrade);
        let file = known.unwrap_or_else(|| {
            Arc::new_cyclic(|this| CachedFile {
                this: this.clone(),
                storage: storage.clone(),
                path: path.to_owned(),
                descriptor: Mutex::default(),
                used: AtomicBool::new(false),
                random_reads: AtomicBool::new(false),
            })
        });
        // The file is opened now, so that a missing file is reported to this caller.
        file.file()?;
        long.lock().named.insert(path.to_owned(), file.this.clone());
        Ok(file)
    }

    fn lock(&self) -> MutexGuard<'_, Descriptor> {
        self.descriptor.lock()
    }

    fn open_again(&self, purpose: Purpose) -> io::Result<Arc<dyn File>> {
        let SparingStorage { below, shared } = &self.storage;
        let file = shared.with_descriptor(purpose, || below.open_read_only(&self.path))?;
        if self.random_reads.load(Ordering::Relaxed) {
            file.expect_random_reads();
        }
        Ok(file)
    }

    fn file(&self) -> io::Result<Arc<dyn File>> {
        self.used.store(true, Ordering::Relaxed);
        let mut descriptor = self.lock();
        if let Some(file) = &descriptor.file {
            return Ok(file.clone());
        }
        let file = self.open_again(Purpose::Reading)?;
        descriptor.file = Some(file.clone());
        drop(descriptor);
        self.storage.shared.long.opened(self);
        Ok(file)
    }

    fn keep_open(&self) {
        let mut descriptor = self.lock();
        if descriptor.file.is_none() {
            // If the open fails, the next read reports the error.
            descriptor.file = self.open_again(Purpose::Durability).ok();
        }
        descriptor.is_pinned = true;
    }
}

impl File for CachedFile {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file()?.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        Err(read_only_error())
    }

    fn sync_data(&self) -> io::Result<()> {
        Err(read_only_error())
    }

    fn len(&self) -> io::Result<u64> {
        self.file()?.len()
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        self.file()?.allocated_bytes()
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        Err(read_only_error())
    }

    fn truncate(&self, _: u64) -> io::Result<()> {
        Err(read_only_error())
    }

    fn expect_random_reads(&self) {
        self.random_reads.store(true, Ordering::Relaxed);
        if let Some(file) = &self.lock().file {
            file.expect_random_reads();
        }
    }

    fn expect_read(&self, bytes: Range<u64>) {
        if let Ok(file) = self.file() {
            file.expect_read(bytes);
        }
    }
}

fn read_only_error() -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, "the file is open for reading only")
}
