//! Collects the engine's current gauge values for metrics and the control service.

use std::sync::Arc;

use super::Engine;
use crate::metrics::{DirGauges, Gauges, Metrics, ServerStatus};

impl<T: Send + 'static> Engine<T> {
    /// Returns the bookie's metrics registry.
    pub(crate) fn metrics(&self) -> &Arc<Metrics> {
        &self.metrics
    }

    /// Returns the amount of unflushed data: bytes in the write cache, entries in the write cache, and
    /// journal bytes that no checkpoint covers.
    pub(crate) fn unflushed(&self) -> (u64, u64, u64) {
        let state = self.lock();
        let (bytes, entries) = state.cache.size();
        (bytes, entries, state.journal_bytes)
    }

    /// Returns the current gauge values. Blocks while querying the file system for free space.
    pub(crate) fn gauges(&self, status: ServerStatus) -> Gauges {
        // Each directory reports an equal part of the capacity, so that the parts add up to the whole.
        let parts = self.disk.ledger_dirs.len() as u64;
        let reported = |disk| {
            let space = self.reported_space(disk, parts);
            (space.free, space.total)
        };
        let dirs = self.disk.ledger_dirs.iter().enumerate().map(|(at, path)| DirGauges {
            path: path.clone(),
            writable: self.dirs.has_space(at),
            space: self.disk.storage.space(path).ok().map(reported),
        });
        let dirs = dirs.collect();
        let failed_dirs = (self.disk.ledger_dirs.len() - self.dirs.usable().len()) as u64;
        let durable = self.journal.queue.durable();
        let state = self.lock();
        let (write_cache_bytes, write_cache_entries) = state.cache.size();
        let logs =
            state.logs.values().map(|open| (open.log.bytes, state.ledgers.usage_of(open.log.id).entries));
        let (log_bytes, entries) = logs.fold((0, 0), |sum, log| (sum.0 + log.0, sum.1 + log.1));
        Gauges {
            status,
            ledgers: state.ledgers.len() as u64,
            entries: entries + write_cache_entries,
            write_cache_bytes,
            write_cache_entries,
            read_cache_bytes: self.reads.bytes() as u64,
            scrubbed: self.findings.counts(),
            logs: state.logs.len() as u64,
            log_bytes,
            damaged_ledgers: state.ledgers.damaged().len() as u64,
            failed_dirs,
            damaged_logs: state.damaged_logs.len() as u64,
            journal_queue: self.journal.queue.last_assigned() - durable,
            journal_bytes: state.journal_bytes,
            dirs,
        }
    }
}
