//! Reads consecutive entries from an entry log, by first finding their extent and then reading it in one I/O.
//!
//! Extents of at least [`DIRECT_BYTES_MIN`] are read with direct I/O. Smaller extents go through the page
//! cache, with its read-ahead disabled. These figures were measured with fio 3.33 on a 2-core virtual machine
//! (Linux 6.18, ext4 on virtio), reading 2 GiB with a cold cache and a busy disk:
//!
//! | sequential, 1 MiB | MB/s | CPU-s per GB |
//! |---|---|---|
//! | pread, `O_DIRECT`, 1 / 4 in flight | 340–370 / 560–690 | 0.14 / 0.11 |
//! | pread, page cache, with / without its read-ahead | 66–80 / 113–119 | 1.9–2.4 / 1.0–1.4 |
//! | mmap | 24–74 | 2.1–2.3 |
//!
//! Memory maps are not used because they are slowest, a page fault blocks its thread, and a disk error would
//! kill the process with SIGBUS. Reading a single cold entry costs the same with or without direct I/O (p50
//! 95–116 µs for 4 KiB), but the page cache keeps hot entries in memory.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use magnetar_common::storage::{ALIGNMENT, align_up};

use super::adopted::{self, GAP_BYTES_MAX};
use super::format::{SLOT_BYTES, decode_entry};
use super::reader::{Log, Unreadable};
use crate::body::Body;
use crate::cache::BufferPool;

/// Maximum number of slots read at once. Together with a read's byte limit, this bounds the disk I/O of one
/// read.
const SLOTS_MAX: u64 = 4096;

/// The step size of slot prefetching. Each time a sequential reader crosses a multiple of this many slot
/// bytes, the slots up to two or three steps ahead are prefetched into the page cache. Otherwise, slot reads
/// would queue behind the large extent reads.
const SLOTS_AHEAD_BYTES: u64 = 32 << 10;

/// Minimum size of a read that uses direct I/O. For smaller reads, the extra system call costs more than it
/// saves.
const DIRECT_BYTES_MIN: u64 = 64 << 10;

/// Size of each piece of a read that yields to the journal. A journal sync waits for at most one such piece.
const PIECE_BYTES: usize = 64 << 10;

/// The byte range of consecutive entries in an entry log.
pub(crate) struct Extent {
    start: u64,
    /// The byte range of each entry's record, in ascending order. Never empty. In an adopted log, other bytes
    /// can lie between two records.
    records: Vec<Range<u64>>,
    /// The size of the entries' shared tails, which are read separately.
    tail_bytes: u64,
}

impl Extent {
    pub(crate) fn count(&self) -> u64 {
        self.records.len() as u64
    }

    /// Returns the number of bytes that [`Log::load`] allocates for this extent.
    pub(crate) fn memory(&self) -> usize {
        let (start, end) = self.aligned();
        BufferPool::capacity((end - start) as usize)
            + self.records.len() * size_of::<Bytes>()
            + self.tail_bytes as usize
    }

    fn end(&self) -> u64 {
        self.records.last().expect("an extent has at least one entry").end
    }

    fn aligned(&self) -> (u64, u64) {
        (self.start - self.start % ALIGNMENT as u64, align_up(self.end()))
    }
}

impl Log {
    /// Returns the extent of up to `count` consecutive entries of one run, starting with the entry whose slot
    /// is at file offset `slot_at`. The extent stays within `max_bytes`, but always includes the first entry.
    /// Reads only slots, not entries. Blocks on disk I/O.
    pub(crate) fn extent(&self, slot_at: u64, count: u64, max_bytes: usize) -> Result<Extent, Unreadable> {
        let damaged = |offset| Unreadable::Damaged { offset };
        let wanted = count.clamp(1, SLOTS_MAX) as usize;
        let mut slots = vec![0; (wanted + 1) * SLOT_BYTES];
        if slot_at + slots.len() as u64 > self.runs_at {
            return Err(damaged(slot_at));
        }
        self.read_slots(&mut slots, slot_at)?;
        let entries_end = self.entries_end();
        let mut records: Vec<Range<u64>> = Vec::with_capacity(wanted);
        let mut tail_bytes = 0;
        for mut pair in slots.windows(2 * SLOT_BYTES).step_by(SLOT_BYTES) {
            let slot = pair.get_u64();
            let record = if self.is_adopted() {
                adopted::decode_slot(slot)
            } else {
                self.offset_in(slot)..self.offset_in(pair.get_u64())
            };
            let with_tail = tail_bytes + self.tail_bytes_in(slot);
            let continues = records.first().zip(records.last()).is_none_or(|(first, last)| {
                (last.end..=last.end + GAP_BYTES_MAX).contains(&record.start)
                    && record.end.saturating_sub(first.start).saturating_add(with_tail) <= max_bytes as u64
            });
            if record.is_empty() || record.end > entries_end || !continues {
                break;
            }
            records.push(record);
            tail_bytes = with_tail;
        }
        let start = records.first().ok_or(damaged(slot_at))?.start;
        let extent = Extent { start, records, tail_bytes };
        if extent.end() - start > u64::from(u32::MAX) {
            return Err(damaged(slot_at));
        }
        if wanted > 1 {
            let next = slot_at + (extent.records.len() * SLOT_BYTES) as u64;
            if let Some(slots) = slots_ahead(slot_at..next, self.runs_at) {
                self.prefetch_slots(slots);
            }
        }
        Ok(extent)
    }

    /// Reads the entries of an extent, using a pooled buffer for a large read. Stops before the first damaged
    /// entry, and returns an error if no entry could be read. For as long as `should_yield` returns true, the
    /// extent is read in small pieces. Blocks on disk I/O.
    pub(crate) fn load(
        &self,
        extent: &Extent,
        buffers: &Arc<BufferPool>,
        should_yield: &dyn Fn() -> bool,
    ) -> Result<Vec<Bytes>, Unreadable> {
        Ok(self.load_bodies(extent, buffers, should_yield)?.into_iter().map(Body::into_bytes).collect())
    }

    /// Works like [`Log::load`], but keeps the shared tails apart.
    pub(crate) fn load_bodies(
        &self,
        extent: &Extent,
        buffers: &Arc<BufferPool>,
        should_yield: &dyn Fn() -> bool,
    ) -> Result<Vec<Body>, Unreadable> {
        let bytes = self.bytes_of(extent, buffers, should_yield)?;
        let mut bodies = Vec::with_capacity(extent.records.len());
        for &Range { start: offset, end } in &extent.records {
            let record = bytes.slice((offset - extent.start) as usize..(end - extent.start) as usize);
            match self.decode(offset, &record) {
                Ok(body) => bodies.push(body),
                Err(_) if !bodies.is_empty() => break,
                Err(reason) => return Err(reason),
            }
        }
        Ok(bodies)
    }

    /// Verifies the record that was read at `offset`, and reads its shared tail if it has one.
    fn decode(&self, offset: u64, record: &Bytes) -> Result<Body, Unreadable> {
        if self.is_adopted() {
            return adopted::decode_entry(record).map(Body::from).map_err(|_| Unreadable::Damaged { offset });
        }
        let stored = decode_entry(self.id, offset, record).map_err(|_| Unreadable::Damaged { offset })?;
        stored.complete(&*self.file, self.id)
    }

    /// Finds an extent with [`Log::extent`] and reads its entries with [`Log::load`].
    pub(crate) fn read(&self, slot_at: u64, count: u64, max_bytes: usize) -> Result<Vec<Bytes>, Unreadable> {
        self.load(&self.extent(slot_at, count, max_bytes)?, &Arc::default(), &|| false)
    }

    fn bytes_of(
        &self,
        extent: &Extent,
        buffers: &Arc<BufferPool>,
        should_yield: &dyn Fn() -> bool,
    ) -> std::io::Result<Bytes> {
        let (start, end) = extent.aligned();
        if extent.end() - extent.start >= DIRECT_BYTES_MIN && end <= self.bytes {
            // Opening the file for direct I/O fails if the log has been deleted or too many files are open.
            // The read then falls back to the already open file.
            if let Ok(file) = self.storage.open_direct_at_once(&self.path) {
                let mut buffer = buffers.take((end - start) as usize);
                read_in_pieces(buffer.bytes_mut(), should_yield, |piece, offset| {
                    file.read_exact_at(piece, start + offset)
                })?;
                let within = (extent.start - start) as usize..(extent.end() - start) as usize;
                return Ok(Bytes::from_owner(buffer).slice(within));
            }
        }
        let mut bytes = vec![0; (extent.end() - extent.start) as usize];
        self.file.read_exact_at(&mut bytes, extent.start)?;
        Ok(bytes.into())
    }
}

/// Fills `buffer` by calling `read` with each piece and its offset. Once `should_yield` returns false, the rest is one piece.
fn read_in_pieces(
    buffer: &mut [u8],
    should_yield: &dyn Fn() -> bool,
    mut read: impl FnMut(&mut [u8], u64) -> std::io::Result<()>,
) -> std::io::Result<()> {
    let mut done = 0;
    while buffer.len() - done > PIECE_BYTES && should_yield() {
        read(&mut buffer[done..done + PIECE_BYTES], done as u64)?;
        done += PIECE_BYTES;
    }
    read(&mut buffer[done..], done as u64)
}

/// Returns the range of slot bytes to prefetch if `read` crosses a multiple of [`SLOTS_AHEAD_BYTES`]. The
/// previous prefetch has already covered the first half of that range.
fn slots_ahead(read: Range<u64>, end: u64) -> Option<Range<u64>> {
    let step = read.end / SLOTS_AHEAD_BYTES;
    let ahead = ((step + 1) * SLOTS_AHEAD_BYTES).min(end)..((step + 3) * SLOTS_AHEAD_BYTES).min(end);
    (read.start / SLOTS_AHEAD_BYTES < step && !ahead.is_empty()).then_some(ahead)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_uses_small_pieces_only_while_it_should_yield() {
        let file = Vec::from_iter((0..4 * PIECE_BYTES + ALIGNMENT).map(|at| (at % 251) as u8));
        for (yields, pieces) in [(0, 1), (2, 3), (9, 5)] {
            let mut buffer = vec![0; file.len()];
            let reads = std::cell::Cell::new(0);
            let read = |piece: &mut [u8], offset: u64| {
                assert!(offset.is_multiple_of(ALIGNMENT as u64) && piece.len().is_multiple_of(ALIGNMENT));
                piece.copy_from_slice(&file[offset as usize..][..piece.len()]);
                reads.set(reads.get() + 1);
                Ok(())
            };
            read_in_pieces(&mut buffer, &|| reads.get() < yields, read).unwrap();
            assert!(buffer == file);
            assert_eq!(reads.get(), pieces);
        }
    }

    #[test]
    fn slots_are_prefetched_periodically_ahead_of_the_reader() {
        const END: u64 = 10 * SLOTS_AHEAD_BYTES + 77;
        for step in [8, 1000 * 8, SLOTS_AHEAD_BYTES] {
            let mut read = 5000;
            let mut prefetched = Vec::new();
            while read + step < END {
                let whole = read..(read + SLOTS_AHEAD_BYTES).min(END);
                // The first slots are read before any prefetch.
                let first = prefetched.first().map_or(END, |slots: &Range<u64>| slots.start);
                let expected = |at: u64| at < first || prefetched.iter().any(|slots| slots.contains(&at));
                assert!(expected(whole.start) && expected(whole.end - 1), "{whole:?} of {prefetched:?}");
                prefetched.extend(slots_ahead(read..read + step, END));
                read += step;
            }
            assert!(prefetched.len() <= 11, "{prefetched:?}");
            assert_eq!(prefetched.last().map(|slots| slots.end), Some(END));
        }
    }
}
