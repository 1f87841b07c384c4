//! Metrics of caches, entry logs and checkpoints.

use super::summaries::Scrape;
use super::{Counter, Operation, Sizes};

#[derive(Default)]
pub(crate) struct Storage {
    /// Number of entry lookups that hit the write cache.
    pub(crate) write_cache_hits: Counter,
    /// Number of entry lookups that missed the write cache.
    pub(crate) write_cache_misses: Counter,
    /// Numbers of entry log reads that hit and that missed the read cache, which includes read-ahead data.
    pub(crate) read_cache_hits: Counter,
    pub(crate) read_cache_misses: Counter,
    /// The wait time and the number of batches of adds that were throttled because the write cache was full.
    pub(crate) throttled: Operation,
    pub(crate) throttled_requests: Counter,
    /// The latency of entry log reads, each of one entry or of several consecutive entries.
    pub(crate) read_log: Operation,
    /// The duration of whole flushes, from taking the write cache's entries until the checkpoint is durable.
    pub(crate) flush: Operation,
    /// The duration of the flush step that writes the entry log.
    pub(crate) flush_log: Operation,
    /// The sizes of the entry logs written by flushes, in bytes.
    pub(crate) flush_bytes: Sizes,
    /// Total size of the journal segments that became entry logs without being copied.
    pub(crate) adopted_bytes: Counter,
    /// The duration of checkpoint writes.
    pub(crate) checkpoint: Operation,
    /// Total bytes of checkpoint data written to all directories.
    pub(crate) checkpoint_bytes: Counter,
}

impl Storage {
    pub(super) fn write(&self, scrape: &mut Scrape) {
        let hits = "Number of entry reads served from the write cache";
        scrape.text.counter("bookie_write_cache_hits", hits, &[], self.write_cache_hits.get());
        let misses = "Number of entry reads that missed the write cache";
        scrape.text.counter("bookie_write_cache_misses", misses, &[], self.write_cache_misses.get());
        let hits = "Number of entry log reads served from the read cache";
        scrape.text.counter("bookie_read_cache_hits", hits, &[], self.read_cache_hits.get());
        let misses = "Number of entry log reads that missed the read cache";
        scrape.text.counter("bookie_read_cache_misses", misses, &[], self.read_cache_misses.get());
        let requests = "Number of batches of adds that were throttled because the write cache was full";
        scrape.text.counter("bookie_throttled_write_requests", requests, &[], self.throttled_requests.get());
        scrape.operation(
            "bookie_throttled_write",
            "Time that throttled adds waited for write cache capacity (ms)",
            &[],
            &self.throttled,
        );
        scrape.operation("bookie_read_entrylog_time", "Latency of entry log reads (ms)", &[], &self.read_log);
        scrape.operation(
            "bookie_flush",
            "Duration of write cache flushes, including the checkpoint (ms)",
            &[],
            &self.flush,
        );
        scrape.operation(
            "bookie_flush_entrylog",
            "Duration of writing the entry log during a flush (ms)",
            &[],
            &self.flush_log,
        );
        scrape.sizes(
            "bookie_flush_size",
            "Size of the entry logs written by flushes, in bytes",
            &[],
            &self.flush_bytes,
        );
        let help = "Bytes of journal segments that became entry logs without being written again";
        scrape.text.counter("magnetar_bookie_adopted_bytes", help, &[], self.adopted_bytes.get());
        let help = "Duration of checkpoint writes (ms)";
        scrape.operation("magnetar_bookie_checkpoint", help, &[], &self.checkpoint);
        let help = "Bytes of checkpoint data written to all directories";
        scrape.text.counter("magnetar_bookie_checkpoint_bytes", help, &[], self.checkpoint_bytes.get());
    }
}
