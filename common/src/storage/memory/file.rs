//! Implements one in-memory file, which tracks its durable bytes and can simulate a crash.

use super::faults::{Descriptor, Disk};
use crate::random::{Random, SeededRandom};
use crate::storage::{ALIGNMENT, File};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

/// Size of the unit in which a crash keeps or loses unsynced data.
pub(super) const SECTOR_BYTES: usize = 512;

/// The policy that decides whether a crash keeps each unsynced sector, length or name.
pub(super) enum CrashPolicy {
    Lost,
    Kept,
    Torn(SeededRandom),
}

impl CrashPolicy {
    pub(super) fn keeps(&mut self) -> bool {
        match self {
            CrashPolicy::Lost => false,
            CrashPolicy::Kept => true,
            CrashPolicy::Torn(random) => random.next_u64() & 1 == 1,
        }
    }
}

pub(super) struct MemoryFile {
    state: Mutex<FileState>,
    disk: Arc<Disk>,
}

#[derive(Default)]
struct FileState {
    bytes: Vec<u8>,
    synced: Vec<u8>,
    /// The byte ranges that the next sync makes durable. A failed sync clears them, like a kernel that marks
    /// pages clean after a write error. A retried sync then succeeds without persisting them.
    dirty: Vec<Range<usize>>,
    fail_syncs: bool,
    /// Whether the file was unlinked, after which its bytes do not count as used space.
    unlinked: bool,
    /// The number of the file's names beyond the first, or `None` if it never had a second name.
    links: Option<u64>,
}

impl FileState {
    /// Sets the file's length, and fills any new bytes with zeros.
    fn resize(&mut self, disk: &Disk, length: usize) -> io::Result<()> {
        let now = self.bytes.len();
        if length > now && !self.unlinked {
            disk.grow((length - now) as u64)?;
        }
        if length < now {
            if !self.unlinked {
                disk.shrink((now - length) as u64);
            }
            self.mark_dirty(length..now);
        }
        resize_with_zeros(&mut self.bytes, length);
        Ok(())
    }

    fn mark_dirty(&mut self, range: Range<usize>) {
        match self.dirty.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => self.dirty.push(range),
        }
    }

    fn sync(&mut self) {
        resize_with_zeros(&mut self.synced, self.bytes.len());
        for range in std::mem::take(&mut self.dirty) {
            let range = range.start.min(self.bytes.len())..range.end.min(self.bytes.len());
            self.synced[range.clone()].copy_from_slice(&self.bytes[range]);
        }
    }
}

fn range(offset: u64, length: usize) -> io::Result<Range<usize>> {
    let start = usize::try_from(offset).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
    let end = start.checked_add(length).ok_or(io::ErrorKind::InvalidInput)?;
    Ok(start..end)
}

impl MemoryFile {
    pub(super) fn new(disk: Arc<Disk>, fail_syncs: bool) -> Self {
        MemoryFile { state: Mutex::new(FileState { fail_syncs, ..FileState::default() }), disk }
    }

    fn lock(&self) -> MutexGuard<'_, FileState> {
        self.state.lock()
    }

    pub(super) fn bytes(&self) -> Vec<u8> {
        self.lock().bytes.clone()
    }

    pub(super) fn fail_syncs(&self) {
        self.lock().fail_syncs = true;
    }

    pub(super) fn link(&self) {
        *self.lock().links.get_or_insert(0) += 1;
    }

    pub(super) fn link_count(&self) -> u64 {
        1 + self.lock().links.unwrap_or(0)
    }

    pub(super) fn was_linked(&self) -> bool {
        self.lock().links.is_some()
    }

    /// Removes one of the file's names. The last one frees its disk space.
    pub(super) fn unlink(&self) {
        let mut state = self.lock();
        if let Some(links @ 1..) = &mut state.links {
            *links -= 1;
            return;
        }
        self.disk.shrink(state.bytes.len() as u64);
        state.unlinked = true;
    }

    /// Replaces the content, durably.
    pub(super) fn replace(&self, bytes: &[u8]) {
        let mut state = self.lock();
        self.disk.shrink(state.bytes.len() as u64);
        // Corruption that a test injects is applied even if the disk is full.
        let _ = self.disk.grow(bytes.len() as u64);
        state.bytes = bytes.to_vec();
        state.synced = bytes.to_vec();
        state.dirty.clear();
    }

    /// Returns a copy of the file on `disk`, with the contents that a crash would leave.
    pub(super) fn after_crash(&self, policy: &mut CrashPolicy, disk: Arc<Disk>) -> MemoryFile {
        let state = self.lock();
        let bytes = &state.bytes;
        let synced = &state.synced;
        let length_kept = bytes.len() == synced.len() || policy.keeps();
        let length = if length_kept { bytes.len() } else { synced.len() };
        let mut left = vec![0; length];
        for start in (0..length).step_by(SECTOR_BYTES) {
            let end = length.min(start + SECTOR_BYTES);
            let kept = bytes.get(start..end) == synced.get(start..end) || policy.keeps();
            let source = if kept { bytes } else { synced };
            // If the source is shorter than the surviving file, the rest of the sector reads as zeros.
            let source = source.get(start..end.min(source.len())).unwrap_or_default();
            left[start..start + source.len()].copy_from_slice(source);
        }
        // The new disk has no space limit, so this cannot fail.
        let _ = disk.grow(length as u64);
        let state = FileState { bytes: left.clone(), synced: left, ..FileState::default() };
        MemoryFile { state: Mutex::new(state), disk }
    }
}

impl File for MemoryFile {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let range = range(offset, buffer.len())?;
        let state = self.lock();
        buffer.copy_from_slice(state.bytes.get(range).ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let failure = self.disk.write().err();
        // A failing write still writes the first half of its bytes.
        let written = if failure.is_some() { &bytes[..bytes.len() / 2] } else { bytes };
        let range = range(offset, written.len())?;
        let mut state = self.lock();
        if state.bytes.len() < range.end {
            state.resize(&self.disk, range.end)?;
        }
        state.bytes[range.clone()].copy_from_slice(written);
        state.mark_dirty(range);
        failure.map_or(Ok(()), Err)
    }

    fn sync_data(&self) -> io::Result<()> {
        let result = self.disk.sync();
        let mut state = self.lock();
        let result = if state.fail_syncs { Err(io::Error::other("injected EIO")) } else { result };
        match result {
            Ok(()) => state.sync(),
            Err(_) => state.dirty.clear(),
        }
        result
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.lock().bytes.len() as u64)
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        let end = range(length, 0)?.end;
        let mut state = self.lock();
        if state.bytes.len() < end { state.resize(&self.disk, end) } else { Ok(()) }
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        let end = range(length, 0)?.end;
        self.lock().resize(&self.disk, end)
    }
}

/// Works like `Vec::resize`, which writes one byte at a time at the optimisation level of the tests.
fn resize_with_zeros(bytes: &mut Vec<u8>, length: usize) {
    static ZEROS: [u8; 4096] = [0; 4096];
    bytes.truncate(length);
    bytes.reserve(length - bytes.len());
    while bytes.len() < length {
        let count = ZEROS.len().min(length - bytes.len());
        bytes.extend_from_slice(&ZEROS[..count]);
    }
}

/// An open handle to an in-memory file, which holds a simulated descriptor.
pub(super) struct OpenFile {
    file: Arc<MemoryFile>,
    _descriptor: Descriptor,
}

impl OpenFile {
    pub(super) fn new(file: Arc<MemoryFile>, _descriptor: Descriptor) -> Self {
        OpenFile { file, _descriptor }
    }
}

impl File for OpenFile {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        self.file.allocate(length)
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        self.file.truncate(length)
    }
}

/// A handle for direct IO that rejects every unaligned access, as the strictest disk would.
pub(super) struct DirectFile(pub(super) OpenFile);

impl DirectFile {
    fn check(memory: &[u8], offset: u64) -> io::Result<()> {
        let aligned = |n: usize| n.is_multiple_of(ALIGNMENT);
        if aligned(memory.as_ptr().addr()) && aligned(memory.len()) && offset.is_multiple_of(ALIGNMENT as u64)
        {
            return Ok(());
        }
        Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "direct IO requires an aligned offset, length and buffer",
        ))
    }
}

impl File for DirectFile {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        Self::check(buffer, offset)?;
        self.0.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        Self::check(bytes, offset)?;
        self.0.write_all_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        self.0.allocate(length)
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        self.0.truncate(length)
    }

    fn is_direct(&self) -> bool {
        true
    }
}
