//! Metrics of garbage collection and compaction.

use super::summaries::Scrape;
use super::{Counter, Operation};

#[derive(Default)]
pub(crate) struct Gc {
    /// The duration of garbage collection rounds.
    pub(crate) round: Operation,
    /// The duration of entry log rewrites.
    pub(crate) compaction: Operation,
    pub(crate) minor_compactions: Counter,
    pub(crate) major_compactions: Counter,
    pub(crate) deleted_ledgers: Counter,
    /// Bytes reclaimed by deleting entry logs that had no live entries.
    pub(crate) reclaimed_deletion_bytes: Counter,
    /// Bytes reclaimed by compaction: the size of the rewritten logs minus the size of the new logs.
    pub(crate) reclaimed_compaction_bytes: Counter,
    /// Number of entry logs whose files could not be deleted.
    pub(crate) failed_to_delete: Counter,
}

impl Gc {
    pub(super) fn write(&self, scrape: &mut Scrape) {
        scrape.operation(
            "bookie_gc_THREAD_RUNTIME",
            "Duration of garbage collection rounds (ms)",
            &[],
            &self.round,
        );
        scrape.operation(
            "bookie_gc_COMPACT_RUNTIME",
            "Duration of entry log compactions (ms)",
            &[],
            &self.compaction,
        );
        let mut counter = |name, help, value: &Counter| scrape.text.counter(name, help, &[], value.get());
        counter(
            "bookie_gc_MINOR_COMPACTION_TOTAL",
            "Number of completed compactions; every compaction counts as minor",
            &self.minor_compactions,
        );
        counter(
            "bookie_gc_MAJOR_COMPACTION_TOTAL",
            "Number of major compactions; always 0 and exported for BookKeeper dashboards",
            &self.major_compactions,
        );
        counter(
            "bookie_gc_DELETED_LEDGER_TOTAL",
            "Number of deleted ledgers dropped by garbage collection",
            &self.deleted_ledgers,
        );
        counter(
            "bookie_gc_RECLAIMED_DELETION_SPACE_BYTES",
            "Bytes reclaimed by deleting entry logs without live entries",
            &self.reclaimed_deletion_bytes,
        );
        counter(
            "bookie_gc_RECLAIMED_COMPACTION_SPACE_BYTES",
            "Bytes reclaimed by compacting entry logs, net of the copied entries",
            &self.reclaimed_compaction_bytes,
        );
        counter(
            "bookie_gc_RECLAIM_FAILED_TO_DELETE",
            "Number of entry logs that could not be deleted",
            &self.failed_to_delete,
        );
    }
}
