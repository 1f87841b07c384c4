//! Defines the re-replication metrics, using BookKeeper's names where the meaning is the same.
//!
//! Only the elected auditor updates the auditor metrics, so queries should sum them over all bookies.

use std::sync::atomic::{AtomicU64, Ordering};

use magnetar_common::telemetry::text::Text;

/// An atomic counter or gauge value that can be read at any time.
#[derive(Debug, Default)]
pub(crate) struct Count(AtomicU64);

impl Count {
    pub(crate) fn add(&self, by: u64) {
        self.0.fetch_add(by, Ordering::Relaxed);
    }

    pub(crate) fn set(&self, to: u64) {
        self.0.store(to, Ordering::Relaxed);
    }

    /// Returns the current value.
    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The re-replication metrics of one process.
#[derive(Debug, Default)]
pub struct Metrics {
    pub(crate) is_auditor: Count,
    pub(crate) under_replicated: Count,
    pub(crate) rebalance_bytes_left: Count,
    pub(crate) rebalance_bytes_moved: Count,
    pub(crate) audits: Count,
    pub(crate) audits_failed: Count,
    pub(crate) audits_delayed: Count,
    pub(crate) ledgers_marked: Count,
    pub(crate) ledgers_checked: Count,
    pub(crate) ledgers_unreadable_record: Count,
    pub(crate) integrity_ledgers_checked: Count,
    pub(crate) integrity_ledgers_incomplete: Count,
    pub(crate) rereplicated: Count,
    pub(crate) rereplication_failed: Count,
    pub(crate) ledgers_replicated: Count,
    pub(crate) ledgers_recovered: Count,
    pub(crate) entries_read: Count,
    pub(crate) bytes_read: Count,
    pub(crate) entries_written: Count,
    pub(crate) bytes_written: Count,
    pub(crate) entries_unreadable: Count,
    pub(crate) deferred: Count,
    pub(crate) entries_repaired: Count,
    pub(crate) waiting: Count,
}

impl Metrics {
    /// Renders all metrics in the Prometheus text format, version 0.0.4.
    pub fn render(&self) -> String {
        let gauges = [
            (
                "auditor_is_leader",
                "1 if this process is the cluster's elected auditor, otherwise 0",
                &self.is_auditor,
            ),
            (
                "auditor_NUM_UNDER_REPLICATED_LEDGERS",
                "Ledgers marked as under-replicated at the auditor's last count",
                &self.under_replicated,
            ),
            (
                "auditor_rebalance_bytes_left",
                "Bytes that the automatic rebalance may still move, or 0 while it moves none",
                &self.rebalance_bytes_left,
            ),
            (
                "replication_worker_ledgers_waiting",
                "Under-replicated ledgers that this worker is waiting to retry",
                &self.waiting,
            ),
        ];
        let counters = [
            (
                "auditor_rebalance_bytes_moved",
                "Bytes that the automatic rebalance has moved",
                &self.rebalance_bytes_moved,
            ),
            ("auditor_NUM_BOOKIE_AUDITS", "Scans of all ledgers by this auditor", &self.audits),
            (
                "auditor_NUM_BOOKIE_AUDITS_FAILED",
                "Auditor scans that failed and will be retried",
                &self.audits_failed,
            ),
            (
                "auditor_NUM_BOOKIE_AUDITS_DELAYED",
                "Times that a bookie became unavailable and its audit was postponed by the lost-bookie delay",
                &self.audits_delayed,
            ),
            (
                "auditor_NUM_LEDGERS_MARKED",
                "Ledgers that this auditor marked as under-replicated",
                &self.ledgers_marked,
            ),
            (
                "auditor_NUM_LEDGERS_CHECKED",
                "Ledger metadata records that this auditor scanned",
                &self.ledgers_checked,
            ),
            (
                "auditor_NUM_LEDGERS_UNREADABLE_METADATA",
                "Ledger metadata records that this auditor could not decode",
                &self.ledgers_unreadable_record,
            ),
            (
                "bookie_integrity_LEDGERS_CHECKED",
                "Ledgers whose entries on this bookie were compared with their metadata by the integrity \
                 check",
                &self.integrity_ledgers_checked,
            ),
            (
                "bookie_integrity_LEDGERS_LACKING",
                "Ledgers for which the integrity check found entries missing on this bookie",
                &self.integrity_ledgers_incomplete,
            ),
            (
                "replication_worker_NUM_FULL_OR_PARTIAL_LEDGERS_REPLICATED",
                "Ledgers that this worker restored to full replication",
                &self.ledgers_replicated,
            ),
            (
                "replication_worker_NUM_LEDGERS_RECOVERED",
                "Open ledgers that this worker fenced and closed because they used a lost or draining bookie",
                &self.ledgers_recovered,
            ),
            ("replication_worker_NUM_ENTRIES_READ", "Entries read for re-replication", &self.entries_read),
            ("replication_worker_NUM_BYTES_READ", "Bytes read for re-replication", &self.bytes_read),
            (
                "replication_worker_NUM_ENTRIES_WRITTEN",
                "Entries written by re-replication",
                &self.entries_written,
            ),
            ("replication_worker_NUM_BYTES_WRITTEN", "Bytes written by re-replication", &self.bytes_written),
            (
                "replication_worker_NUM_ENTRIES_UNABLE_TO_READ_FOR_REPLICATION",
                "Entries that re-replication could not read from any bookie",
                &self.entries_unreadable,
            ),
            (
                "bookie_integrity_ENTRIES_MENDED",
                "Corrupt or missing entries that this worker restored on their bookie",
                &self.entries_repaired,
            ),
            (
                "replication_worker_NUM_DEFER_LEDGER_LOCK_RELEASE_OF_FAILED_LEDGER",
                "Ledger repairs that failed and were postponed",
                &self.deferred,
            ),
        ];
        let mut text = Text::default();
        for (name, help, value) in gauges {
            text.gauge(name, help, &[], value.get());
        }
        for (name, help, value) in counters {
            text.counter(name, help, &[], value.get());
        }
        let name = "replication_worker_rereplicate";
        text.start_summary(name, "Attempts to re-replicate a ledger, by outcome");
        text.sample(name, "_count", &[("success", "true")], self.rereplicated.get());
        text.sample(name, "_count", &[("success", "false")], self.rereplication_failed.get());
        text.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_metric_is_rendered_with_its_type() {
        let metrics = Metrics::default();
        metrics.entries_written.add(7);
        metrics.rereplication_failed.add(1);
        let text = metrics.render();
        for line in [
            "# TYPE replication_worker_NUM_ENTRIES_WRITTEN counter",
            "replication_worker_NUM_ENTRIES_WRITTEN 7",
            "replication_worker_rereplicate_count{success=\"false\"} 1",
            "auditor_NUM_UNDER_REPLICATED_LEDGERS 0",
        ] {
            assert!(text.lines().any(|rendered| rendered == line), "{line}");
        }
    }
}
