//! Defines the gauges, whose values are collected on each scrape.

use std::path::PathBuf;

use magnetar_common::telemetry::text::Text;

use crate::engine::ScrubCounts;

/// The bookie's registration status, as clients see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServerStatus {
    Writable,
    ReadOnly,
    /// The bookie is starting, is stopping or has failed.
    Unregistered,
}

/// A snapshot of the bookie's gauge values.
pub(crate) struct Gauges {
    pub(crate) status: ServerStatus,
    pub(crate) ledgers: u64,
    /// Number of live entries in entry logs plus entries in the write cache.
    pub(crate) entries: u64,
    pub(crate) write_cache_bytes: u64,
    pub(crate) write_cache_entries: u64,
    pub(crate) read_cache_bytes: u64,
    /// The scrubbing counters.
    pub(crate) scrubbed: ScrubCounts,
    pub(crate) logs: u64,
    pub(crate) log_bytes: u64,
    /// Number of ledgers of which entries may be lost and are not yet restored.
    pub(crate) damaged_ledgers: u64,
    pub(crate) failed_dirs: u64,
    /// Number of entry logs that the checkpoint lists but that cannot be opened.
    pub(crate) damaged_logs: u64,
    /// Number of journal records that are accepted but not yet durable.
    pub(crate) journal_queue: u64,
    /// Number of journal bytes that a restart would replay.
    pub(crate) journal_bytes: u64,
    pub(crate) dirs: Vec<DirGauges>,
}

/// The gauge values of one ledger directory.
pub(crate) struct DirGauges {
    pub(crate) path: PathBuf,
    pub(crate) writable: bool,
    /// The free and total bytes of the directory's disk, or `None` if they cannot be read.
    pub(crate) space: Option<(u64, u64)>,
}

impl DirGauges {
    /// Returns the percentage of the disk that is in use.
    fn usage(&self) -> Option<f64> {
        let (free, total) = self.space.filter(|(_, total)| *total > 0)?;
        Some(100.0 - 100.0 * free as f64 / total as f64)
    }
}

impl Gauges {
    pub(super) fn write(&self, text: &mut Text) {
        let status = match self.status {
            ServerStatus::Writable => 1,
            ServerStatus::ReadOnly => 0,
            ServerStatus::Unregistered => -1,
        };
        let help = "Status of the bookie: 1 writable, 0 read-only, -1 not registered";
        text.gauge("bookie_SERVER_STATUS", help, &[], status);
        let mut gauge = |name, help, value: u64| text.gauge(name, help, &[], value);
        gauge("bookie_ledgers_count", "Number of ledgers on this bookie", self.ledgers);
        gauge(
            "bookie_entries_count",
            "Number of live entries in entry logs plus entries in the write cache",
            self.entries,
        );
        gauge("bookie_write_cache_size", "Bytes of the write cache in use", self.write_cache_bytes);
        gauge("bookie_write_cache_count", "Number of entries in the write cache", self.write_cache_entries);
        gauge("bookie_read_cache_size", "Bytes of the read cache in use", self.read_cache_bytes);
        gauge("bookie_gc_ACTIVE_ENTRY_LOG_TOTAL", "Number of entry logs", self.logs);
        gauge(
            "bookie_gc_ACTIVE_ENTRY_LOG_SPACE_BYTES",
            "Total size of all entry logs in bytes",
            self.log_bytes,
        );
        gauge("bookie_gc_ACTIVE_LEDGER_TOTAL", "Number of ledgers on this bookie", self.ledgers);
        gauge(
            "magnetar_bookie_damaged_logs",
            "Number of entry logs that cannot be opened",
            self.damaged_logs,
        );
        gauge(
            "magnetar_bookie_damaged_ledgers",
            "Number of ledgers whose lost or damaged entries are not yet restored on this bookie",
            self.damaged_ledgers,
        );
        gauge(
            "magnetar_bookie_failed_dirs",
            "Number of ledger directories that have failed",
            self.failed_dirs,
        );
        gauge(
            "magnetar_bookie_journal_bytes",
            "Bytes of the journal that a restart would replay",
            self.journal_bytes,
        );
        let mut count = |name, help, value: u64| text.counter(name, help, &[], value);
        let ScrubCounts { scrubbed_entries, scrubbed_bytes, scrub_passes, damaged_entries } = self.scrubbed;
        let help = "Number of stored entries verified by background scrubbing";
        count("magnetar_bookie_scrubbed_entries", help, scrubbed_entries);
        let help = "Bytes of stored entries verified by background scrubbing";
        count("magnetar_bookie_scrubbed_bytes", help, scrubbed_bytes);
        count(
            "magnetar_bookie_scrub_passes",
            "Number of completed scrubbing passes over all entry logs",
            scrub_passes,
        );
        count(
            "magnetar_bookie_damaged_entries",
            "Number of stored entries that scrubbing or a read found damaged",
            damaged_entries,
        );
        let queue = "Number of journal records accepted but not yet durable";
        text.gauge("bookie_journal_JOURNAL_QUEUE_SIZE", queue, &[("journalIndex", "0")], self.journal_queue);
        let writable = self.dirs.iter().filter(|dir| dir.writable).count();
        text.gauge(
            "bookie_ledger_writable_dirs",
            "Number of ledger directories that are usable and have enough free space",
            &[],
            writable,
        );
        text.gauge("bookie_ledger_num_dirs", "Number of configured ledger directories", &[], self.dirs.len());
        for dir in &self.dirs {
            if let Some(usage) = dir.usage() {
                text.gauge(
                    &usage_name(dir),
                    "Percentage of the ledger directory's disk that is in use",
                    &[],
                    usage,
                );
            }
        }
    }
}

/// Returns the metric name for a directory's disk usage. As in BookKeeper, the name contains the path, with
/// invalid characters replaced by underscores.
fn usage_name(dir: &DirGauges) -> String {
    let path = dir.path.to_string_lossy();
    let path = path.replace(|letter: char| !letter.is_ascii_alphanumeric() && letter != ':', "_");
    format!("bookie_ledger_dir_{path}_usage")
}
