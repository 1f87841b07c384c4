//! Reports where the journal has written each entry, so that a flush can adopt a segment as an entry log
//! instead of writing its entries again.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use magnetar_proto_base::ids::{EntryId, LedgerId};
use parking_lot::Mutex;

/// The weight of the latest batch in the mean batch size is one in this number.
const MEAN_BATCHES: u64 = 8;

/// The durable journal record of one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Placement {
    pub(crate) ledger: LedgerId,
    pub(crate) entry: EntryId,
    pub(crate) sequence: u64,
    pub(crate) segment: u64,
    /// The record's offset in the segment file.
    pub(crate) offset: u64,
    /// The record's length, including its header.
    pub(crate) bytes: u64,
}

/// A segment to which the journal will never write again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClosedSegment {
    pub(crate) segment: u64,
    /// The file offset at which the last batch ends.
    pub(crate) bytes: u64,
    /// The sequence number after the segment's last record.
    pub(crate) end_sequence: u64,
}

/// The entries that were written and the segments that were closed, each in journal order.
#[derive(Debug, Default)]
pub(crate) struct Written {
    pub(crate) entries: Vec<Placement>,
    pub(crate) closed: Vec<ClosedSegment>,
}

/// Collects what the journal thread writes until a flush takes it. The write cache bounds its size, because
/// every flush takes everything. Nothing is collected until [`enable`](Self::enable) is called.
#[derive(Default)]
pub(crate) struct Placements {
    /// The mean batch size from which the load counts as bulk, or 0 while nothing is collected.
    bulk_batch_bytes: AtomicU64,
    /// The moving mean of the batch size. Only the journal thread changes it.
    mean_batch_bytes: AtomicU64,
    is_bulk: AtomicBool,
    written: Mutex<Written>,
}

impl Placements {
    pub(crate) fn enable(&self, bulk_batch_bytes: u64) {
        self.bulk_batch_bytes.store(bulk_batch_bytes.max(1), Ordering::Relaxed);
    }

    pub(crate) fn disable(&self) {
        self.bulk_batch_bytes.store(0, Ordering::Relaxed);
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.bulk_batch_bytes.load(Ordering::Relaxed) > 0
    }

    /// Returns whether recent batches were large enough for their segments to be adopted. Such a segment is
    /// not recycled, so zeroing its blocks in advance would write every byte twice.
    pub(crate) fn is_bulk(&self) -> bool {
        self.is_enabled() && self.is_bulk.load(Ordering::Relaxed)
    }

    /// Moves everything that was collected since the last call to the end of `into`.
    pub(crate) fn take(&self, into: &mut Written) {
        let Written { mut entries, mut closed } = std::mem::take(&mut *self.written.lock());
        into.entries.append(&mut entries);
        into.closed.append(&mut closed);
    }

    /// Records a durable batch of `bytes`, and drains its `entries`.
    pub(super) fn add_batch(&self, bytes: u64, entries: &mut Vec<Placement>) {
        let mean = self.mean_batch_bytes.load(Ordering::Relaxed);
        let mean = (mean * (MEAN_BATCHES - 1) + bytes) / MEAN_BATCHES;
        self.mean_batch_bytes.store(mean, Ordering::Relaxed);
        self.is_bulk.store(mean >= self.bulk_batch_bytes.load(Ordering::Relaxed), Ordering::Relaxed);
        if !entries.is_empty() {
            self.written.lock().entries.append(entries);
        }
    }

    pub(super) fn add_closed(&self, segment: ClosedSegment) {
        if self.is_enabled() {
            self.written.lock().closed.push(segment);
        }
    }
}
