//! Tracks the write position in the active journal segment, and prepares the blocks for each batch.
//!
//! A durable write to previously written blocks is about twice as fast as a write that changes the file's
//! length or extents. Recycled segments already have such blocks. A new file is filled with zeros in steps,
//! just ahead of the write position.

use std::io;
use std::sync::Arc;

use magnetar_common::storage::{ALIGNMENT, AlignedBuffer, File, is_full};

/// Number of zero bytes written ahead of small batches. Each fill takes under a millisecond and saves a file
/// system metadata commit for every batch written there.
pub(super) const FILL_BYTES: u64 = 256 << 10;

/// Minimum size of a batch that is written to allocated blocks without zeroing them first. Zeroing would
/// write that many bytes twice to save a single metadata commit.
const LARGE_BATCH_BYTES: u64 = 128 << 10;

/// The step in which file space is allocated for large batches, so that a new journal stays small on disk.
const ALLOCATE_STEP_BYTES: u64 = 8 << 20;

pub(super) struct ActiveSegment {
    pub(super) segment: u64,
    file: Arc<dyn File>,
    first_record: u64,
    /// File offset of the next batch. Invariant: `first_record <= position`.
    position: u64,
    /// File offset up to which the blocks have been written before, with records or zeros.
    written: u64,
    /// File offset up to which the blocks are allocated. Invariant: `written <= allocated`.
    allocated: u64,
    /// The size at which the segment is full.
    segment_bytes: u64,
    zeros: AlignedBuffer,
}

impl ActiveSegment {
    /// Creates the state for a segment whose header is durable and whose first batch starts at offset
    /// `first_record`.
    pub(super) fn new(
        segment: u64,
        file: Arc<dyn File>,
        first_record: u64,
        segment_bytes: u64,
    ) -> io::Result<Self> {
        let length = file.len()?;
        let written = file.first_hole(first_record)?.clamp(first_record, length.max(first_record));
        Ok(ActiveSegment {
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

    /// Returns whether a batch of `bytes` must go to the next segment. An empty segment accepts any batch,
    /// even one that is larger than the segment size.
    pub(super) fn is_full(&self, bytes: u64) -> bool {
        !self.is_empty() && self.position + bytes > self.segment_bytes
    }

    pub(super) fn position(&self) -> u64 {
        self.position
    }

    /// Returns the size of the largest batch for which [`advance`](Self::advance) needs no I/O and no new segment.
    pub(super) fn prepared_bytes(&self) -> usize {
        let bytes = self.written.min(self.segment_bytes).saturating_sub(self.position);
        bytes as usize / ALIGNMENT * ALIGNMENT
    }

    /// Returns whether no record has been written to this segment.
    pub(super) fn is_empty(&self) -> bool {
        self.position == self.first_record
    }

    /// Returns whether the segment is more than half full, which is when the next segment's file should be
    /// prepared.
    pub(super) fn is_half_full(&self) -> bool {
        self.position > self.segment_bytes / 2
    }

    /// Returns whether a batch of `bytes` is large enough to be written without zeroing its blocks first.
    pub(super) fn is_large(bytes: u64) -> bool {
        bytes >= LARGE_BATCH_BYTES
    }

    /// Prepares the blocks for a batch of `bytes` and advances the write position. Returns the file and the
    /// offset for the batch. If the disk is full (see [`is_full`]), nothing changes and the call may be
    /// retried. Under bulk load, no batch has its blocks zeroed first.
    pub(super) fn advance(&mut self, bytes: u64, is_bulk: bool) -> io::Result<(Arc<dyn File>, u64)> {
        let offset = self.position;
        let end = offset + bytes;
        // Only the padding of the last block may extend past the segment size.
        assert!(
            self.is_empty() || end.saturating_sub(self.segment_bytes) < ALIGNMENT as u64,
            "a batch must fit in its segment unless it is the segment's first batch"
        );
        if end > self.written {
            if !is_bulk && !Self::is_large(bytes) {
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

    /// Writes and syncs zeros from the current position to at least `end`.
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

/// Converts an out-of-space error from a sync into a generic error, because a failed sync must never be
/// retried.
pub(super) fn failed_sync(error: io::Error) -> io::Error {
    if is_full(&error) { io::Error::other(error) } else { error }
}

/// Grows a buffer of zeros to at least `length` bytes.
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

    /// Blocks that were allocated for a large batch but never written must not count as written. Otherwise
    /// every small batch written there would cause a file system metadata commit.
    #[test]
    fn only_the_unwritten_blocks_of_a_recycled_segment_are_zeroed() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealStorage.create(&dir.path().join("segment")).unwrap();
        let mut active = ActiveSegment::new(1, file.clone(), BLOCK, SEGMENT).unwrap();
        let large = LARGE_BATCH_BYTES + BLOCK;
        let (_, offset) = active.advance(large, false).unwrap();
        file.write_all_at(&vec![7; (BLOCK + large) as usize], 0).unwrap();
        file.sync_data().unwrap();
        assert_eq!((offset, active.allocated), (BLOCK, SEGMENT));

        let recycled = || ActiveSegment::new(2, file.clone(), BLOCK, SEGMENT).unwrap();
        assert_eq!(recycled().written, BLOCK + large, "the remaining blocks are allocated but not written");
        let mut active = recycled();
        while active.position < SEGMENT {
            active.advance(BLOCK, false).unwrap();
        }
        assert_eq!(recycled().written, SEGMENT);
    }
}
