//! Injects faults into the in-memory disk: a failing sync or write, a full disk, or a limit of open files.

use std::io;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use rustix::io::Errno;

/// The capacity that [`MemoryStorage`](super::MemoryStorage) reports unless a test limits it.
const TOTAL_BYTES: u64 = 1 << 40;

/// The simulated disk, which counts operations and injects faults. No other lock is taken while its lock is
/// held.
#[derive(Default)]
pub(super) struct Disk {
    state: Mutex<DiskState>,
}

#[derive(Default)]
struct DiskState {
    /// Sum of the lengths of all files that have not been unlinked.
    used: u64,
    /// The disk's capacity in bytes, or `None` for [`TOTAL_BYTES`].
    capacity: Option<u64>,
    /// Number of requests that were rejected for lack of space.
    refused: u64,
    syncs: u64,
    writes: u64,
    fail_sync: Option<u64>,
    fail_write: Option<(u64, io::ErrorKind)>,
    open_files: u64,
    /// Maximum number of open files, or `None` for no limit.
    open_files_max: Option<u64>,
}

/// A simulated file descriptor, which counts as an open file until it is dropped.
pub(super) struct Descriptor(Arc<Disk>);

impl Drop for Descriptor {
    fn drop(&mut self) {
        self.0.lock().open_files -= 1;
    }
}

impl Disk {
    fn lock(&self) -> MutexGuard<'_, DiskState> {
        self.state.lock()
    }

    pub(super) fn syncs(&self) -> u64 {
        self.lock().syncs
    }

    pub(super) fn writes(&self) -> u64 {
        self.lock().writes
    }

    pub(super) fn fail_nth_sync(&self, n: u64) {
        let mut state = self.lock();
        state.fail_sync = Some(state.syncs + n);
    }

    pub(super) fn fail_nth_write(&self, n: u64, kind: io::ErrorKind) {
        let mut state = self.lock();
        state.fail_write = Some((state.writes + n, kind));
    }

    pub(super) fn set_free(&self, bytes: u64) {
        let mut state = self.lock();
        state.capacity = Some(state.used.saturating_add(bytes));
    }

    pub(super) fn limit_open_files(&self, files_max: u64) {
        self.lock().open_files_max = Some(files_max);
    }

    pub(super) fn open_files(&self) -> u64 {
        self.lock().open_files
    }

    /// Opens one more file, if the limit allows it.
    pub(super) fn open_file(self: Arc<Self>) -> io::Result<Descriptor> {
        let mut state = self.lock();
        if state.open_files_max.is_some_and(|files_max| state.open_files >= files_max) {
            return Err(Errno::MFILE.into());
        }
        state.open_files += 1;
        drop(state);
        Ok(Descriptor(self))
    }

    /// Returns the total and free space, in bytes.
    pub(super) fn space(&self) -> (u64, u64) {
        let state = self.lock();
        let total = state.capacity.unwrap_or(TOTAL_BYTES);
        (total, total.saturating_sub(state.used))
    }

    /// Counts a sync, and fails it if a fault was injected for it.
    pub(super) fn sync(&self) -> io::Result<()> {
        let mut state = self.lock();
        state.syncs += 1;
        if state.fail_sync == Some(state.syncs) { Err(io::Error::other("injected EIO")) } else { Ok(()) }
    }

    /// Counts a write, and fails it if a fault was injected for it.
    pub(super) fn write(&self) -> io::Result<()> {
        let mut state = self.lock();
        state.writes += 1;
        match state.fail_write {
            Some((n, kind)) if n == state.writes => Err(kind.into()),
            _ => Ok(()),
        }
    }

    /// Allocates `bytes` of disk space, or fails with `StorageFull`.
    pub(super) fn grow(&self, bytes: u64) -> io::Result<()> {
        let mut state = self.lock();
        let used = state.used.saturating_add(bytes);
        if bytes > 0 && used > state.capacity.unwrap_or(TOTAL_BYTES) {
            state.refused += 1;
            return Err(io::ErrorKind::StorageFull.into());
        }
        state.used = used;
        Ok(())
    }

    pub(super) fn refused(&self) -> u64 {
        self.lock().refused
    }

    /// Frees `bytes` of disk space.
    pub(super) fn shrink(&self, bytes: u64) {
        let mut state = self.lock();
        state.used = state.used.saturating_sub(bytes);
    }
}
