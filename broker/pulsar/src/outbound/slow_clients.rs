//! How much memory slow clients may take, all connections of a broker together.
//!
//! One that reads slowly costs a megabyte, which keeps a network busy; thousands of them would cost more than there is. So once many
//! queues are full the others take less.

use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, AtomicUsize, Ordering};

use magnetar_common::memory;

use super::{HIGH_WATER_BYTES, LOW_WATER_BYTES};

/// No queue is full below this, however many there are: a few thousand of them cost less than [`FULL_BYTES_MAX`].
pub(crate) const CROWDED_BYTES: usize = 16 * 1024;

/// Short queues, and most changes of long ones, touch nothing that connections share.
const STEP_BYTES: usize = 128 * 1024;

/// In queues that are full to the high-water mark.
const FULL_BYTES_MAX: usize = 256 * 1024 * 1024;

/// Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct SlowClients {
    /// Connections whose queue is full.
    full: Arc<AtomicUsize>,
    full_max: usize,
    /// Bytes in all queues, each rounded down to a [`STEP_BYTES`]: queues that fill side by side are all full only at the end.
    queued: Arc<AtomicIsize>,
}

impl Default for SlowClients {
    fn default() -> Self {
        Self::new(memory::fitting(FULL_BYTES_MAX))
    }
}

impl SlowClients {
    /// Lets as many queues be full as these bytes are enough for.
    pub(crate) fn new(queued: usize) -> Self {
        let full_max = queued / HIGH_WATER_BYTES;
        Self { full: Arc::default(), queued: Arc::default(), full_max }
    }

    /// Above how many bytes a queue is full now, and below how many it is not any more.
    pub(crate) fn marks(&self) -> (usize, usize) {
        // For a moment it is below zero where a writer is counted before its sender.
        let queued = usize::try_from(self.queued.load(Ordering::Relaxed)).unwrap_or(0);
        let full = self.full.load(Ordering::Relaxed).max(queued / HIGH_WATER_BYTES);
        match full < self.full_max {
            true => (HIGH_WATER_BYTES, LOW_WATER_BYTES),
            false => (CROWDED_BYTES, CROWDED_BYTES / 2),
        }
    }

    /// A queue has grown or shrunk.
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
