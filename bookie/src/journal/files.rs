//! The segment files: the live ones in order, and the free ones, which are overwritten. Before the disk is full, space
//! is reserved for the next one.
//!
//! A free file is recycled by renaming it; the segment id in each record tells stale records. The directory is synced
//! when a file takes a live name, not when it loses one: a file that comes back under its old name after a crash lies
//! below the checkpoint's floor and is freed again.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use magnetar_common::storage::{ALIGNMENT, AlignedBuffer, File, Storage, is_full};

use super::active::{FILL_BYTES, failed_sync, grow_zeros};
use super::preallocation::Wanted;
use super::replay::Replayed;
use super::segment::{HEADER_BYTES, SegmentHeader, file_name, free_name};
use super::walk::has_no_trace;

/// Free files kept for reuse: a flush frees a few segments at a time, and more would only take space.
const FREE_FILES_MAX: usize = 4;

/// Free files that stay while space is short: for the next segment, and for a restart.
const FREE_FILES_MIN: usize = 2;

const NO_SPACE: &str = "no space for a journal segment: free some on the journal's disk";

/// Zeros written at a time to a file that is prepared: the journal waits for one such write at most.
pub(super) const ZEROS: usize = 64 << 10;

/// Space for a restart on a full disk to store fences: a header, and the zeros that come before small records.
const SHORT_SPARE_BYTES: u64 = 4 * FILL_BYTES + 2 * ALIGNMENT as u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Segment {
    pub(super) segment: u64,
    pub(super) first_sequence: u64,
}

struct State {
    /// Ascending in both fields; the last one is being written.
    live: VecDeque<Segment>,
    free: Vec<PathBuf>,
    next_free_number: u64,
    /// See [`Files::reserve`]: for the segment being written, and for the one after it.
    reserved: (bool, bool),
}

pub(crate) struct Files {
    storage: Arc<dyn Storage>,
    dir: PathBuf,
    /// Segments are written past the page cache.
    direct: bool,
    pub(super) segment_bytes: u64,
    state: Mutex<State>,
}

impl Files {
    pub(super) fn new(
        storage: Arc<dyn Storage>,
        dir: &Path,
        direct: bool,
        segment_bytes: u64,
        found: Replayed,
    ) -> Self {
        let Replayed { live, free, next_free_number, .. } = found;
        let state = State { live: live.into(), free, next_free_number, reserved: (false, false) };
        Files { storage, dir: dir.to_owned(), direct, segment_bytes, state: Mutex::new(state) }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nothing panics while holding the segment list")
    }

    /// Begins a segment, in a file that was [prepared](Self::prepare) for it or in one that is made now; returns the
    /// file and the offset of the first record. The header and the file's name are durable then. When there is no space
    /// for that (see [`is_full`]) no file is left, and the call may be repeated.
    pub(super) fn begin(
        &self,
        header: &SegmentHeader,
        prepared: Option<Arc<dyn File>>,
    ) -> io::Result<(Arc<dyn File>, u64)> {
        let is_prepared = prepared.is_some();
        let file = match prepared {
            Some(file) => file,
            None => self.make(header.segment)?,
        };
        let first_record = self.put_header(&*file, &header.encode()).inspect_err(|error| {
            if is_full(error) {
                // It holds no record. The next start removes it if this fails.
                let _ = self.storage.remove(&self.dir.join(file_name(header.segment)));
            }
        })?;
        if !is_prepared {
            self.storage.sync_dir(&self.dir).map_err(failed_sync)?;
        }
        let mut state = self.lock();
        state.reserved = (false, false);
        let next = Segment { segment: header.segment, first_sequence: header.first_sequence };
        let follows =
            |last: &Segment| last.segment < next.segment && last.first_sequence <= next.first_sequence;
        assert!(state.live.back().is_none_or(follows), "segments and their sequences only grow");
        state.live.push_back(next);
        Ok((file, first_record))
    }

    /// Writes a header or a mark durably; returns the offset behind it.
    fn put_header(&self, file: &dyn File, header: &[u8]) -> io::Result<u64> {
        let mut bytes = AlignedBuffer::with_capacity(HEADER_BYTES);
        bytes.extend_from_slice(header);
        if self.direct {
            bytes.pad();
        }
        file.write_durably_at(&bytes, 0)?;
        Ok(bytes.len() as u64)
    }

    /// A file under the live name of `segment`; the name is not durable yet.
    fn make(&self, segment: u64) -> io::Result<Arc<dyn File>> {
        let path = self.dir.join(file_name(segment));
        let recycled = self.lock().free.pop();
        match recycled {
            Some(free) => {
                self.storage.rename(&free, &path)?;
                self.open(&path)
            }
            None => self.create(&path),
        }
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        if self.direct { self.storage.create_direct(path) } else { self.storage.create(path) }
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        if self.direct { self.storage.open_direct(path) } else { self.storage.open(path) }
    }

    /// Prepares the file of the segment that begins next: space taken, marked, and under a live name that is durable.
    /// If that is wanted it is filled with zeros, until `is_urgent`, which is called between two writes and may block.
    /// `None`: there is no space for it now. Blocks.
    pub(super) fn prepare(
        &self,
        wanted: Wanted,
        is_urgent: &dyn Fn() -> bool,
    ) -> io::Result<Option<Arc<dyn File>>> {
        let recycled = self.lock().free.pop();
        let (from, opened) = match recycled {
            Some(free) => {
                let opened = self.open(&free);
                (free, opened)
            }
            None => {
                let path = self.next_free_path();
                let created = self.create(&path);
                (path, created)
            }
        };
        let ready = opened.and_then(|file| {
            self.write_ahead(&*file, wanted.filled, is_urgent)?;
            self.put_header(&*file, &SegmentHeader::encode_mark(wanted.instance, wanted.segment))?;
            Ok(file)
        });
        let file = match ready {
            Err(error) if is_full(&error) => {
                if self.storage.exists(&from)? {
                    self.lock().free.push(from);
                }
                return Ok(None);
            }
            ready => ready?,
        };
        self.storage.rename(&from, &self.dir.join(file_name(wanted.segment)))?;
        self.storage.sync_dir(&self.dir)?;
        Ok(Some(file))
    }

    /// Reserves a whole segment, and fills the part that was never written.
    fn write_ahead(&self, file: &dyn File, filled: bool, is_urgent: &dyn Fn() -> bool) -> io::Result<()> {
        let end = self.segment_bytes.next_multiple_of(ALIGNMENT as u64);
        let mut offset = file.first_hole(0)?.min(end) / ALIGNMENT as u64 * ALIGNMENT as u64;
        if offset == end {
            return Ok(());
        }
        file.allocate(end)?;
        let mut zeros = AlignedBuffer::default();
        while filled && offset < end {
            grow_zeros(&mut zeros, ZEROS);
            let length = (end - offset).min(ZEROS as u64);
            file.write_all_at(&zeros[..length as usize], offset)?;
            offset += length;
            if offset < end && is_urgent() {
                break;
            }
        }
        file.sync_data()
    }

    fn next_free_path(&self) -> PathBuf {
        let mut state = self.lock();
        state.next_free_number += 1;
        self.dir.join(free_name(state.next_free_number))
    }

    /// Reserves the rest of the segment being written, a whole one after it, and a short one with which a restart
    /// begins, so that the journal can go on for that long when others have filled the disk. The space stays reserved
    /// over a crash; most calls find it so. Blocks.
    pub(crate) fn reserve(&self) -> io::Result<()> {
        let (last, free, spare, (this, next)) = {
            let state = self.lock();
            (state.live.back().copied(), state.free.len(), state.free.last().cloned(), state.reserved)
        };
        // Headers and batches are padded to blocks.
        let segment_bytes = self.segment_bytes + 2 * ALIGNMENT as u64;
        if let Some(last) = last.filter(|_| !this) {
            self.allocate(&self.dir.join(file_name(last.segment)), segment_bytes)?;
        }
        match spare {
            _ if next => {}
            Some(spare) if free > 1 => self.allocate(&spare, segment_bytes)?,
            other => {
                if other.is_none() {
                    self.add_spare(segment_bytes.min(SHORT_SPARE_BYTES))?;
                }
                // The last free file is used first.
                self.add_spare(segment_bytes)?;
                self.storage.sync_dir(&self.dir)?;
            }
        }
        let mut state = self.lock();
        // If the next segment was begun meanwhile, the next call reserves again.
        if state.live.back().copied() == last {
            state.reserved = (true, true);
        }
        Ok(())
    }

    /// Removes free files, except those with which the journal goes on when the disk is full. Blocks.
    pub(crate) fn give_back_spares(&self) {
        while self.lock().free.len() > FREE_FILES_MIN && self.give_up_spare() {}
    }

    /// Removes the free file that would be used last; false when there is none. Blocks.
    pub(crate) fn give_up_spare(&self) -> bool {
        let spare = {
            let mut state = self.lock();
            if state.free.is_empty() {
                return false;
            }
            state.reserved.1 = false;
            state.free.remove(0)
        };
        if let Err(error) = self.storage.remove(&spare) {
            tracing::warn!(%error, "cannot give back the space of a journal file; the next start finds it again");
        }
        true
    }

    /// Reserves a little space with which a restart can begin when others have filled the disk, unless it is full
    /// already. Blocks.
    pub(super) fn keep_short_spare(&self) -> io::Result<()> {
        if !self.lock().free.is_empty() {
            return Ok(());
        }
        match self.add_spare(self.segment_bytes.min(SHORT_SPARE_BYTES)) {
            Err(error) if is_full(&error) => Ok(()),
            taken => taken.and_then(|()| self.storage.sync_dir(&self.dir)),
        }
    }

    /// Reserves space for a file, unless it was renamed meanwhile.
    fn allocate(&self, path: &Path, bytes: u64) -> io::Result<()> {
        let file = match self.storage.open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            opened => opened?,
        };
        file.allocate(bytes)?;
        file.sync_data()
    }

    /// A free file that was never written.
    fn add_spare(&self, bytes: u64) -> io::Result<()> {
        let path = self.next_free_path();
        let file = self.storage.create(&path)?;
        file.allocate(bytes).and_then(|()| file.sync_data()).inspect_err(|_| {
            // What cannot be removed is found and used by the next start.
            let _ = self.storage.remove(&path);
        })?;
        self.lock().free.push(path);
        Ok(())
    }

    /// For a start on a full disk: frees the last segment if an earlier start began it and no record was written to it,
    /// whole or damaged. Blocks.
    pub(super) fn give_back_unused(&self, unused: Option<u64>) -> io::Result<()> {
        let full = || io::Error::new(io::ErrorKind::StorageFull, NO_SPACE);
        let segment = unused.ok_or_else(full)?;
        let from = self.dir.join(file_name(segment));
        if !has_no_trace(self.storage.open(&from)?, segment)? {
            return Err(full());
        }
        let to = {
            let mut state = self.lock();
            let last = state.live.pop_back();
            assert!(last.is_some_and(|last| last.segment == segment), "the unused segment is the last one");
            state.next_free_number += 1;
            self.dir.join(free_name(state.next_free_number))
        };
        self.storage.rename(&from, &to)?;
        self.lock().free.push(to);
        Ok(())
    }

    /// Whether the file of a live segment is gone. Blocks.
    pub(crate) fn has_lost_some(&self) -> bool {
        let live: Vec<u64> = self.lock().live.iter().map(|live| live.segment).collect();
        let is_missing = |segment: &u64| {
            // "Cannot tell" is not missing.
            matches!(self.storage.exists(&self.dir.join(file_name(*segment))), Ok(false))
        };
        live.iter().any(|segment| {
            // A segment that was freed meanwhile left the list before its file was renamed.
            is_missing(segment) && self.lock().live.iter().any(|live| live.segment == *segment)
        })
    }

    /// The lowest segment needed to replay everything after `sequence`.
    pub(crate) fn floor(&self, sequence: u64) -> u64 {
        let state = self.lock();
        let needed = state.live.iter().rev().find(|s| s.first_sequence <= sequence + 1);
        needed.or(state.live.front()).map_or(0, |s| s.segment)
    }

    /// Frees every segment below `floor`. Must be called only after a checkpoint that names this floor is durable.
    /// Blocks.
    pub(crate) fn free_below(&self, floor: u64) -> io::Result<()> {
        loop {
            let (from, to) = {
                let mut state = self.lock();
                match state.live.front() {
                    Some(first) if first.segment < floor && state.live.len() > 1 => {
                        let from = self.dir.join(file_name(first.segment));
                        state.live.pop_front();
                        let keep = state.free.len() < FREE_FILES_MAX;
                        state.next_free_number += u64::from(keep);
                        (from, keep.then(|| self.dir.join(free_name(state.next_free_number))))
                    }
                    _ => return Ok(()),
                }
            };
            match to {
                Some(to) => {
                    self.storage.rename(&from, &to)?;
                    self.lock().free.push(to);
                }
                None => self.storage.remove(&from)?,
            }
        }
    }

    #[cfg(test)]
    pub(super) fn live_segments(&self) -> Vec<u64> {
        self.lock().live.iter().map(|s| s.segment).collect()
    }
}
