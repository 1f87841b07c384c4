//! Metrics of the journal.

use std::time::Duration;

use magnetar_common::telemetry::text::Labels;

use super::summaries::Scrape;
use super::{Counter, Operation, Sizes};

/// The label with which BookKeeper distinguishes its journals. This bookie has only one journal.
const LABELS: Labels<'static> = &[("journalIndex", "0")];

#[derive(Default)]
pub(crate) struct Journal {
    sync: Operation,
    creation: Operation,
    batch_entries: Sizes,
    batch_bytes: Sizes,
    write_bytes: Counter,
}

impl Journal {
    /// Records the write and sync of a batch of `records` records and `bytes` bytes. `durable` is false if
    /// the write or sync failed.
    pub(crate) fn synced(&self, records: u64, bytes: u64, elapsed: Duration, durable: bool) {
        if !durable {
            self.sync.failed(elapsed, 1);
        } else {
            self.sync.succeeded(elapsed, 1);
            self.batch_entries.record(records);
            self.batch_bytes.record(bytes);
            self.write_bytes.add(bytes);
        }
    }

    /// Records the latency and the outcome of starting a new journal segment.
    pub(crate) fn began_segment<T, E>(&self, elapsed: Duration, result: &Result<T, E>) {
        self.creation.ended(elapsed, result);
    }

    pub(super) fn write(&self, scrape: &mut Scrape) {
        scrape.operation(
            "bookie_journal_JOURNAL_SYNC",
            "Latency of writing and syncing one journal batch (ms)",
            LABELS,
            &self.sync,
        );
        scrape.operation(
            "bookie_journal_JOURNAL_CREATION_LATENCY",
            "Latency of starting a new journal segment (ms)",
            LABELS,
            &self.creation,
        );
        let entries = "Number of journal records per sync";
        scrape.sizes(
            "bookie_journal_JOURNAL_FORCE_WRITE_BATCH_ENTRIES",
            entries,
            LABELS,
            &self.batch_entries,
        );
        let bytes = "Number of journal bytes per sync";
        scrape.sizes("bookie_journal_JOURNAL_FORCE_WRITE_BATCH_BYTES", bytes, LABELS, &self.batch_bytes);
        let written = "Bytes written to the journal";
        scrape.text.counter("bookie_journal_JOURNAL_WRITE_BYTES", written, LABELS, self.write_bytes.get());
    }
}
