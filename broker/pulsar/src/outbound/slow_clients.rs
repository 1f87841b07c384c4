//! Limits the memory that the send queues of slow clients use, across all connections of a broker.
//!
//! A slow client's queue holds a megabyte, which keeps a network busy, but thousands of such queues would
//! exhaust the memory. Once many queues are full, the high-water mark is therefore lowered for the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, AtomicUsize, Ordering};

use magnetar_common::memory;

use super::{HIGH_WATER_BYTES, LOW_WATER_BYTES};

/// The high-water mark of a send queue while many queues are full. A few thousand queues of this size use
/// less than [`FULL_BYTES_MAX`].
pub(crate) const REDUCED_HIGH_WATER_BYTES: usize = 16 * 1024;

/// Granularity of the shared count of queued bytes. Short queues, and most changes to long ones, therefore do
/// not touch the shared counter.
const STEP_BYTES: usize = 128 * 1024;

/// Maximum total size of the send queues that are filled to the normal high-water mark.
const FULL_BYTES_MAX: usize = 256 * 1024 * 1024;

/// The broker-wide accounting of full send queues. Clones share the same counters.
#[derive(Clone, Debug)]
pub(crate) struct SlowClients {
    /// Number of connections whose send queue is full.
    full: Arc<AtomicUsize>,
    full_max: usize,
    /// Number of bytes in all send queues, each rounded down to a multiple of [`STEP_BYTES`]. The count of
    /// full queues alone would miss many queues that fill up at the same time.
    queued: Arc<AtomicIsize>,
}

impl Default for SlowClients {
    fn default() -> Self {
        Self::new(memory::fitting(FULL_BYTES_MAX))
    }
}

impl SlowClients {
    /// Creates a limit that allows as many full queues as fit in `queued` bytes.
    pub(crate) fn new(queued: usize) -> Self {
        let full_max = queued / HIGH_WATER_BYTES;
        Self { full: Arc::default(), queued: Arc::default(), full_max }
    }

    /// Returns the current high-water and low-water marks for a send queue, in bytes.
    pub(crate) fn water_marks(&self) -> (usize, usize) {
        // The counter is briefly negative if a writer's update is applied before the sender's.
        let queued = usize::try_from(self.queued.load(Ordering::Relaxed)).unwrap_or(0);
        let full = self.full.load(Ordering::Relaxed).max(queued / HIGH_WATER_BYTES);
        if full < self.full_max {
            (HIGH_WATER_BYTES, LOW_WATER_BYTES)
        } else {
            (REDUCED_HIGH_WATER_BYTES, REDUCED_HIGH_WATER_BYTES / 2)
        }
    }

    /// Updates the shared count after a queue's size changed from `before` to `after` bytes.
    pub(crate) fn on_queued(&self, before: usize, after: usize) {
        let change =
            (after - after % STEP_BYTES).cast_signed() - (before - before % STEP_BYTES).cast_signed();
        if change != 0 {
            self.queued.fetch_add(change, Ordering::Relaxed);
        }
    }

    pub(crate) fn one_more_is_full(&self) {
        self.full.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn one_less_is_full(&self) {
        self.full.fetch_sub(1, Ordering::Relaxed);
    }
}
