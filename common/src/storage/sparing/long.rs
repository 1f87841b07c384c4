//! A cache of descriptors: of very many files that are open for reading, only those read last have one.
//!
//! Lock order: a file's lock before that of the list. In the other direction only `try_lock`.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, MutexGuard};

use super::{Need, SparingStorage};
use crate::storage::File;

/// All of them.
pub(super) struct LongFiles {
    files_max: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Files with a descriptor that may be closed, in order of their turn. Some have been dropped.
    open: VecDeque<Weak<LongFile>>,
    named: HashMap<PathBuf, Weak<LongFile>>,
}

/// See the module.
pub(super) struct LongFile {
    this: Weak<LongFile>,
    storage: SparingStorage,
    path: PathBuf,
    descriptor: Mutex<Descriptor>,
    /// Read since its last turn: spared once.
    used: AtomicBool,
    random_reads: AtomicBool,
}

#[derive(Default)]
struct Descriptor {
    file: Option<Arc<dyn File>>,
    /// It has lost its name and cannot be opened again.
    is_last: bool,
}

impl LongFiles {
    pub(super) fn new(files_max: usize) -> Self {
        LongFiles { files_max, state: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Closes the descriptor of a file that was not read for long; false when there is none.
    pub(super) fn close_one(&self) -> bool {
        self.lock().close_one()
    }

    /// Prepares for the removal of `path`: a file that is open there stays readable.
    pub(super) fn keep_readable(&self, path: &Path) {
        let named = self.lock().named.remove(path);
        if let Some(file) = named.and_then(|file| file.upgrade()) {
            file.keep_open();
        }
    }

    fn opened(&self, file: &LongFile) {
        let mut state = self.lock();
        state.open.push_back(file.this.clone());
        while state.open.len() > self.files_max && state.close_one() {}
    }
}

impl State {
    fn close_one(&mut self) -> bool {
        // A file that was read since its last turn gets another one.
        for _ in 0..2 * self.open.len() {
            let Some(next) = self.open.pop_front() else { return false };
            let Some(file) = next.upgrade() else { continue };
            let used = file.used.swap(false, Ordering::Relaxed);
            let Some(mut descriptor) = file.descriptor.try_lock() else {
                self.open.push_back(next);
                continue;
            };
            if used && !descriptor.is_last {
                self.open.push_back(next);
            } else if !descriptor.is_last {
                descriptor.file = None;
                return true;
            }
        }
        false
    }
}

impl LongFile {
    pub(super) fn open(storage: &SparingStorage, path: &Path) -> io::Result<Arc<dyn File>> {
        let long = &storage.shared.long;
        let known = long.lock().named.get(path).and_then(Weak::upgrade);
        let file = known.unwrap_or_else(|| {
            Arc::new_cyclic(|this| LongFile {
                this: this.clone(),
                storage: storage.clone(),
                path: path.to_owned(),
                descriptor: Mutex::default(),
                used: AtomicBool::new(false),
                random_reads: AtomicBool::new(false),
            })
        });
        // So that a file that is not there is told now.
        file.file()?;
        long.lock().named.insert(path.to_owned(), file.this.clone());
        Ok(file)
    }

    fn lock(&self) -> MutexGuard<'_, Descriptor> {
        self.descriptor.lock()
    }

    fn open_again(&self, need: Need) -> io::Result<Arc<dyn File>> {
        let SparingStorage { below, shared } = &self.storage;
        let file = shared.patiently(need, || below.open_read_only(&self.path))?;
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
        let file = self.open_again(Need::Reading)?;
        descriptor.file = Some(file.clone());
        drop(descriptor);
        self.storage.shared.long.opened(self);
        Ok(file)
    }

    fn keep_open(&self) {
        let mut descriptor = self.lock();
        if descriptor.file.is_none() {
            // If this fails the next read reports it.
            descriptor.file = self.open_again(Need::Durability).ok();
        }
        descriptor.is_last = true;
    }
}

impl File for LongFile {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file()?.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        Err(only_read())
    }

    fn sync_data(&self) -> io::Result<()> {
        Err(only_read())
    }

    fn len(&self) -> io::Result<u64> {
        self.file()?.len()
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        self.file()?.allocated_bytes()
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        Err(only_read())
    }

    fn truncate(&self, _: u64) -> io::Result<()> {
        Err(only_read())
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

fn only_read() -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, "this file was opened to be read")
}
