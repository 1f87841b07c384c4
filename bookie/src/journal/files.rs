//! Manages the journal's files: the ordered list of live segments, and the free (spare) files that are
//! recycled as new segments. Space for the next segment is reserved before the disk fills up.
//!
//! A free file is recycled by renaming it, and the segment id in each record identifies stale records. The
//! directory is synced when a file gets a live name, but not when it loses one. If a crash restores the old
//! name, that segment is below the checkpoint's floor and is freed again. A file that has a second name has
//! become an entry log, and is never recycled.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use magnetar_common::storage::{ALIGNMENT, AlignedBuffer, File, Storage, is_full};

use super::active::{FILL_BYTES, failed_sync, grow_zeros};
use super::preallocation::PreallocationRequest;
use super::replay::Replayed;
use super::segment::{HEADER_BYTES, SegmentHeader, file_name, free_name};
use super::walk::has_no_records;

/// Maximum number of free files kept for reuse. A flush frees only a few segments at a time, so more files
/// would waste space.
const FREE_FILES_MAX: usize = 4;

/// Number of free files kept while disk space is low: one for the next segment and one for a restart.
const FREE_FILES_MIN: usize = 2;

const NO_SPACE: &str = "no space for a journal segment: free some space on the journal disk";

/// Size of each write of zeros when a segment file is prepared. The journal waits for at most one such write.
pub(super) const ZERO_WRITE_BYTES: usize = 64 << 10;

/// Size of the small spare file that lets a bookie restarted on a full disk still store fences. It fits a
/// segment header and the zero fill that precedes small records.
const SHORT_SPARE_BYTES: u64 = 4 * FILL_BYTES + 2 * ALIGNMENT as u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Segment {
    pub(super) segment: u64,
    pub(super) first_sequence: u64,
}

struct State {
    /// The live segments, in ascending order of both id and first sequence number. The last segment is being
    /// written.
    live: VecDeque<Segment>,
    free: Vec<PathBuf>,
    next_free_number: u64,
    /// Whether space is reserved for the active segment and for the next segment; see [`Files::reserve`].
    reserved: (bool, bool),
}

pub(crate) struct Files {
    storage: Arc<dyn Storage>,
    dir: PathBuf,
    /// Whether segments are written with direct I/O.
    direct: bool,
    pub(super) segment_bytes: u64,
    state: Mutex<State>,
    /// Held while [`Files::reserve`] grows files, which must not include a segment that is becoming an entry log.
    growing: Mutex<()>,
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
        Files {
            storage,
            dir: dir.to_owned(),
            direct,
            segment_bytes,
            state: Mutex::new(state),
            growing: Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("the segment list lock is not poisoned")
    }

    /// Starts a segment, in the [prepared](Self::prepare) file if there is one, and otherwise in a recycled
    /// or new file. Returns the file and the offset of the first record. The header and the file name are
    /// durable when this returns. If the disk is full (see [`is_full`]), no file is left behind and the call
    /// may be retried.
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
                // The file holds no record, so it can be removed. If the removal fails, the next start frees
                // the file.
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
        assert!(
            state.live.back().is_none_or(follows),
            "segment ids and their first sequence numbers must only increase"
        );
        state.live.push_back(next);
        Ok((file, first_record))
    }

    /// Durably writes a segment header or a preallocation mark, and returns the offset at which it ends.
    fn put_header(&self, file: &dyn File, header: &[u8]) -> io::Result<u64> {
        let mut bytes = AlignedBuffer::with_capacity(HEADER_BYTES);
        bytes.extend_from_slice(header);
        if self.direct {
            bytes.pad();
        }
        file.write_durably_at(&bytes, 0)?;
        Ok(bytes.len() as u64)
    }

    /// Recycles or creates a file with the live name of `segment`. The name is not yet durable.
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

    /// Prepares the file for the next segment: allocates its space, writes the preallocation mark, and
    /// durably gives it a live name. If requested, also fills the file with zeros until `is_urgent` returns
    /// true; that callback runs between writes and may block. Returns `None` if the disk is full. Blocks on
    /// disk I/O.
    pub(super) fn prepare(
        &self,
        request: PreallocationRequest,
        is_urgent: &dyn Fn() -> bool,
    ) -> io::Result<Option<Arc<dyn File>>> {
        let recycled = {
            let free = &mut self.lock().free;
            if free.len() > usize::from(request.keeps_last_spare) { free.pop() } else { None }
        };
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
            self.write_ahead(&*file, request.filled, is_urgent)?;
            self.put_header(&*file, &SegmentHeader::encode_mark(request.instance, request.segment))?;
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
        self.storage.rename(&from, &self.dir.join(file_name(request.segment)))?;
        self.storage.sync_dir(&self.dir)?;
        Ok(Some(file))
    }

    /// Allocates space for a whole segment and, if `filled` is set, writes zeros to the part that was never
    /// written.
    fn write_ahead(&self, file: &dyn File, filled: bool, is_urgent: &dyn Fn() -> bool) -> io::Result<()> {
        let end = self.segment_bytes.next_multiple_of(ALIGNMENT as u64);
        let mut offset = file.first_hole(0)?.min(end) / ALIGNMENT as u64 * ALIGNMENT as u64;
        if offset == end {
            return Ok(());
        }
        file.allocate(end)?;
        let mut zeros = AlignedBuffer::default();
        while filled && offset < end {
            grow_zeros(&mut zeros, ZERO_WRITE_BYTES);
            let length = (end - offset).min(ZERO_WRITE_BYTES as u64);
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

    /// Reserves disk space for the rest of the active segment, for the whole next segment, and for a short
    /// segment that a restart can use. The journal can then continue even if other programs fill the disk.
    /// The reservation survives a crash, and most calls have nothing to do. Blocks on disk I/O.
    pub(crate) fn reserve(&self) -> io::Result<()> {
        let _growing = self.growing.lock().expect("the lock for growing files is not poisoned");
        let (last, free, spare, (this, next)) = {
            let state = self.lock();
            (state.live.back().copied(), state.free.len(), state.free.last().cloned(), state.reserved)
        };
        // Add two blocks, because headers and batches are padded to the block size.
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
                // Add the full-size spare last, because the last free file is used first.
                self.add_spare(segment_bytes)?;
                self.storage.sync_dir(&self.dir)?;
            }
        }
        let mut state = self.lock();
        // If a new segment was started during this call, leave the flags unset so that the next call reserves
        // space again.
        if state.live.back().copied() == last {
            state.reserved = (true, true);
        }
        Ok(())
    }

    /// Removes free files, except the [`FREE_FILES_MIN`] files that the journal needs on a full disk. Blocks
    /// on disk I/O.
    pub(crate) fn remove_excess_spares(&self) {
        while self.lock().free.len() > FREE_FILES_MIN && self.remove_spare() {}
    }

    /// Removes the free file that would be used last. Returns false if there is no free file. Blocks on disk
    /// I/O.
    pub(crate) fn remove_spare(&self) -> bool {
        let spare = {
            let mut state = self.lock();
            if state.free.is_empty() {
                return false;
            }
            state.reserved.1 = false;
            state.free.remove(0)
        };
        if let Err(error) = self.storage.remove(&spare) {
            tracing::warn!(
                %error,
                "could not remove a spare journal file; its space stays in use, and the next start \
                 recycles it"
            );
        }
        true
    }

    /// Creates a small spare file, so that the bookie can restart even if other programs fill the disk. Does
    /// nothing if a free file exists or the disk is already full. Blocks on disk I/O.
    pub(crate) fn keep_short_spare(&self) -> io::Result<()> {
        if !self.lock().free.is_empty() {
            return Ok(());
        }
        match self.add_spare(self.segment_bytes.min(SHORT_SPARE_BYTES)) {
            Err(error) if is_full(&error) => Ok(()),
            taken => taken.and_then(|()| self.storage.sync_dir(&self.dir)),
        }
    }

    /// Allocates `bytes` of space for a file. Does nothing if the file has been renamed concurrently.
    fn allocate(&self, path: &Path, bytes: u64) -> io::Result<()> {
        let file = match self.storage.open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            opened => opened?,
        };
        file.allocate(bytes)?;
        file.sync_data()
    }

    /// Creates a new free file with `bytes` of allocated but unwritten space.
    fn add_spare(&self, bytes: u64) -> io::Result<()> {
        let path = self.next_free_path();
        let file = self.storage.create(&path)?;
        file.allocate(bytes).and_then(|()| file.sync_data()).inspect_err(|_| {
            // If this removal fails, the next start finds the file and reuses it.
            let _ = self.storage.remove(&path);
        })?;
        self.lock().free.push(path);
        Ok(())
    }

    /// Frees the last segment if an earlier run started it but wrote no record to it, not even a damaged one.
    /// Used when starting on a full disk. Blocks on disk I/O.
    pub(super) fn free_unused_segment(&self, unused: Option<u64>) -> io::Result<()> {
        let full = || io::Error::new(io::ErrorKind::StorageFull, NO_SPACE);
        let segment = unused.ok_or_else(full)?;
        let from = self.dir.join(file_name(segment));
        if !has_no_records(self.storage.open(&from)?, segment)? {
            return Err(full());
        }
        let to = {
            let mut state = self.lock();
            let last = state.live.pop_back();
            assert!(
                last.is_some_and(|last| last.segment == segment),
                "the unused segment must be the last live segment"
            );
            state.next_free_number += 1;
            self.dir.join(free_name(state.next_free_number))
        };
        self.storage.rename(&from, &to)?;
        self.lock().free.push(to);
        Ok(())
    }

    /// Gives the file of a closed segment the second name `to`. Blocks on disk I/O.
    pub(crate) fn link(&self, segment: u64, to: &Path) -> io::Result<()> {
        let _not_growing = self.growing.lock().expect("the lock for growing files is not poisoned");
        let is_closed = self.lock().live.back().is_some_and(|last| last.segment > segment);
        assert!(is_closed, "the segment that is being written must not become an entry log");
        self.storage.link(&self.dir.join(file_name(segment)), to)
    }

    /// Removes the journal's names of the free files that are also entry logs, which a crash can leave behind.
    /// Blocks on disk I/O.
    pub(super) fn remove_linked_spares(&self) -> io::Result<()> {
        let found = std::mem::take(&mut self.lock().free);
        for path in found {
            if self.storage.link_count(&path)? > 1 {
                self.storage.remove(&path)?;
            } else {
                self.lock().free.push(path);
            }
        }
        Ok(())
    }

    /// Returns whether the file of any live segment is missing. Blocks on disk I/O.
    pub(crate) fn has_missing_segment(&self) -> bool {
        let live: Vec<u64> = self.lock().live.iter().map(|live| live.segment).collect();
        let is_missing = |segment: &u64| {
            // A file whose existence cannot be checked does not count as missing.
            matches!(self.storage.exists(&self.dir.join(file_name(*segment))), Ok(false))
        };
        live.iter().any(|segment| {
            // Check the list again, because a concurrently freed segment leaves the list before its file is
            // renamed.
            is_missing(segment) && self.lock().live.iter().any(|live| live.segment == *segment)
        })
    }

    /// Returns the id of the oldest segment that is needed to replay the records after `sequence`.
    pub(crate) fn floor(&self, sequence: u64) -> u64 {
        let state = self.lock();
        let needed = state.live.iter().rev().find(|s| s.first_sequence <= sequence + 1);
        needed.or(state.live.front()).map_or(0, |s| s.segment)
    }

    /// Frees every segment whose id is below `floor`. Call this only after a checkpoint with this floor is
    /// durable. Blocks on disk I/O.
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
                Some(to) if self.storage.link_count(&from)? == 1 => {
                    self.storage.rename(&from, &to)?;
                    self.lock().free.push(to);
                }
                _ => self.storage.remove(&from)?,
            }
        }
    }

    #[cfg(test)]
    pub(super) fn live_segments(&self) -> Vec<u64> {
        self.lock().live.iter().map(|s| s.segment).collect()
    }
}
