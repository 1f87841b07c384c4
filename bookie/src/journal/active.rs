//! The segment being written: where the next batch goes, and how its blocks are prepared.
//!
//! A durable write to blocks that were written before is about twice as fast as one that changes the file's length or
//! extents. Recycled segments have such blocks; a new file is filled with zeros, a stretch at a time, just before they
//! are needed.

use std::io;
use std::sync::Arc;

use magnetar_common::storage::{ALIGNMENT, AlignedBuffer, File, is_full};

/// Zeros written ahead of small batches: less than a millisecond each time, and it saves a commit of metadata for each
/// batch that goes there.
pub(super) const FILL_BYTES: u64 = 256 << 10;

/// A batch of at least this size goes to blocks that are only reserved: it would otherwise be written twice, to save
/// one commit.
const LARGE_BATCH_BYTES: u64 = 128 << 10;

/// Space is reserved in steps for large batches, so that a young journal is small on disk.
const ALLOCATE_STEP_BYTES: u64 = 8 << 20;

pub(super) struct Active {
    pub(super) segment: u64,
    file: Arc<dyn File>,
    first_record: u64,
    /// Where the next batch goes. `first_record <= position`.
    position: u64,
    /// Blocks before this were written before.
    written: u64,
    /// Blocks before this are reserved. `written <= allocated`.
    allocated: u64,
    /// The length at which the segment is full.
    segment_bytes: u64,
    zeros: AlignedBuffer,
}

impl Active {
    /// A segment whose header is durable and whose first batch goes to `first_record`.
    pub(super) fn new(
        segment: u64,
        file: Arc<dyn File>,
        first_record: u64,
        segment_bytes: u64,
    ) -> io::Result<Self> {
        let length = file.len()?;
        let written = file.first_hole(first_record)?.clamp(first_record, length.max(first_record));
        Ok(Active {
            segment,
            file,
            first_record,
            position: first_record,
            written,
            allocated: length,
            segment_bytes,
            zeros: AlignedBuffer::default(),
        })
    }

    /// Whether a batch of `bytes` must go to the next segment. One that is larger than a segment gets its own.
    pub(super) fn is_full(&self, bytes: u64) -> bool {
        !self.is_empty() && self.position + bytes > self.segment_bytes
    }

    /// Whether it holds no record yet.
    pub(super) fn is_empty(&self) -> bool {
        self.position == self.first_record
    }

    /// Whether the next segment's file should be made.
    pub(super) fn is_half_full(&self) -> bool {
        self.position > self.segment_bytes / 2
    }

    /// Whether a batch of `bytes` goes to blocks that are only reserved.
    pub(super) fn is_large(bytes: u64) -> bool {
        bytes >= LARGE_BATCH_BYTES
    }

    /// Prepares the blocks for a batch of `bytes`; returns the file and the batch's offset. When there is no space for
    /// it (see [`is_full`]) nothing has changed, and the call may be repeated.
    pub(super) fn advance(&mut self, bytes: u64) -> io::Result<(Arc<dyn File>, u64)> {
        let offset = self.position;
        let end = offset + bytes;
        if end > self.written {
            if !Self::is_large(bytes) {
                self.fill(end)?;
            } else if end > self.allocated {
                let wanted = end.max((self.allocated + ALLOCATE_STEP_BYTES).min(self.segment_bytes));
                self.file.allocate(wanted)?;
                self.allocated = wanted;
            }
            self.written = self.written.max(end);
        }
        self.position = end;
        Ok((self.file.clone(), offset))
    }

    /// Writes zeros from the position on, to `end` at least, durably.
    fn fill(&mut self, end: u64) -> io::Result<()> {
        let wanted = (self.position + FILL_BYTES).min(self.segment_bytes).max(end) - self.position;
        let length = wanted.next_multiple_of(ALIGNMENT as u64) as usize;
        grow_zeros(&mut self.zeros, length);
        self.file.write_all_at(&self.zeros[..length], self.position)?;
        self.file.sync_data().map_err(failed_sync)?;
        self.written = self.position + length as u64;
        self.allocated = self.allocated.max(self.written);
        Ok(())
    }
}

/// Makes an error of a sync that failed for want of space one that is not tried again.
pub(super) fn failed_sync(error: io::Error) -> io::Error {
    if is_full(&error) { io::Error::other(error) } else { error }
}

/// Makes at least `length` zeros of a buffer of zeros.
pub(super) fn grow_zeros(zeros: &mut AlignedBuffer, length: usize) {
    if zeros.len() < length {
        zeros.reserve(length);
        while zeros.len() < length {
            zeros.extend_from_slice(&[0; ALIGNMENT]);
        }
    }
}

#[cfg(test)]
mod tests {
    use magnetar_common::storage::{RealStorage, Storage};

    use super::*;

    const BLOCK: u64 = ALIGNMENT as u64;
    const SEGMENT: u64 = 4 << 20;

    /// Blocks behind a large batch that are only reserved were once taken for written, and each small batch that went
    /// there paid for a commit of the file system.
    #[test]
    fn of_a_recycled_segment_only_what_was_never_written_is_filled() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealStorage.create(&dir.path().join("segment")).unwrap();
        let mut active = Active::new(1, file.clone(), BLOCK, SEGMENT).unwrap();
        let large = LARGE_BATCH_BYTES + BLOCK;
        let (_, offset) = active.advance(large).unwrap();
        file.write_all_at(&vec![7; (BLOCK + large) as usize], 0).unwrap();
        file.sync_data().unwrap();
        assert_eq!((offset, active.allocated), (BLOCK, SEGMENT));

        let recycled = || Active::new(2, file.clone(), BLOCK, SEGMENT).unwrap();
        assert_eq!(recycled().written, BLOCK + large, "the rest is reserved");
        let mut active = recycled();
        while active.position < SEGMENT {
            active.advance(BLOCK).unwrap();
        }
        assert_eq!(recycled().written, SEGMENT);
    }
}
