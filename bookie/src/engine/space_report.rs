//! Reports the disk usage of the data directories. Every file, and every byte of an entry log, is counted in
//! exactly one category.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::path::Path;

use magnetar_proto_base::ids::LedgerId;

use super::Engine;
use crate::checkpoint;
use crate::entry_log::format;
use crate::index::{Ledger, Part};
use crate::journal::segment;

/// Disk usage by category. The categories add up to the space that the file system has allocated for the
/// files. The report is collected while the bookie runs, so an entry log that is being written may be counted
/// only in part.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SpaceReport {
    /// Bytes in the records of live entries.
    pub(crate) live_bytes: u64,
    /// Bytes in the records, slots and index rows of deleted or overwritten entries. Compaction can reclaim
    /// this space.
    pub(crate) dead_bytes: u64,
    /// Bytes in entry log headers and footers, and in the slots and index rows of live entries.
    pub(crate) index_bytes: u64,
    /// Bytes in entry logs that the checkpoint lists but that cannot be opened.
    pub(crate) unreadable_log_bytes: u64,
    /// Bytes in entry logs that are being written or that a crash left behind. The next start removes the
    /// leftover logs.
    pub(crate) unnamed_log_bytes: u64,
    /// Bytes in journal segments that a restart would replay.
    pub(crate) journal_live_bytes: u64,
    /// Bytes in spare journal segments that are kept for reuse.
    pub(crate) journal_free_bytes: u64,
    /// Bytes in checkpoint files.
    pub(crate) checkpoint_bytes: u64,
    /// Bytes in identity files and lock files.
    pub(crate) identity_bytes: u64,
    /// The allocated size of the entry logs minus their length, caused by the file system's block size.
    /// Negative if the file system saves space, for example by compression.
    pub(crate) rounding_bytes: i64,
    /// The usage of each entry log, sorted by log id.
    pub(crate) logs: Vec<LogReport>,
    /// The usage of each ledger, largest first.
    pub(crate) ledgers: Vec<LedgerReport>,
}

/// Disk usage of one entry log. The three byte counts add up to the file's length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogReport {
    /// The id of the entry log.
    pub(crate) log: u64,
    /// Bytes in the records of live entries.
    pub(crate) live_bytes: u64,
    /// Bytes in the records, slots and index rows of deleted or overwritten entries.
    pub(crate) dead_bytes: u64,
    /// Bytes in the header and footer, and in the slots and index rows of live entries.
    pub(crate) index_bytes: u64,
}

/// Disk usage of one ledger's entries in entry logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LedgerReport {
    /// The id of the ledger.
    pub(crate) ledger: LedgerId,
    /// Bytes in the records of the ledger's entries, including the tails that they share with other ledgers.
    pub(crate) live_bytes: u64,
    /// Number of the ledger's entries in entry logs.
    pub(crate) entries: u64,
}

impl SpaceReport {
    /// Returns the sum of all categories.
    pub(crate) fn total_bytes(&self) -> u64 {
        let counted = self.live_bytes
            + self.dead_bytes
            + self.index_bytes
            + self.unreadable_log_bytes
            + self.unnamed_log_bytes
            + self.journal_live_bytes
            + self.journal_free_bytes
            + self.checkpoint_bytes
            + self.identity_bytes;
        counted.saturating_add_signed(self.rounding_bytes)
    }
}

impl<T: Send + 'static> Engine<T> {
    /// Returns the disk usage of every file in the data directories. Reads no entries, but blocks on disk
    /// I/O.
    pub(crate) fn explain(&self) -> io::Result<SpaceReport> {
        let mut report = SpaceReport { ledgers: self.explain_ledgers(), ..SpaceReport::default() };
        let (mut logs, unreadable) = self.explain_logs();
        let dirs: BTreeSet<&Path> = self.disk.dirs().collect();
        for dir in dirs {
            for name in self.disk.storage.list(dir)? {
                let Some(allocated) = self.measure(&dir.join(&name))? else { continue };
                match format::parse_file_name(&name) {
                    Some(log) => match logs.remove(&log) {
                        Some(log) => report.add_log(log, allocated),
                        None if unreadable.contains(&log) => report.unreadable_log_bytes += allocated,
                        None => report.unnamed_log_bytes += allocated,
                    },
                    None => *report.counter_for(&name) += allocated,
                }
            }
        }
        report.logs.sort_unstable_by_key(|log| log.log);
        Ok(report)
    }

    /// Returns the allocated size of a file, or `None` if the path does not exist or is a directory.
    fn measure(&self, path: &Path) -> io::Result<Option<u64>> {
        let file = match self.disk.storage.open(path) {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::IsADirectory) => {
                return Ok(None);
            }
            opened => opened?,
        };
        Ok(Some(file.allocated_bytes()?))
    }

    /// Returns the usage of each open entry log, and the ids of the logs that could not be opened.
    fn explain_logs(&self) -> (HashMap<u64, LogReport>, BTreeSet<u64>) {
        let state = self.lock();
        let logs = state.logs.values().map(|open| {
            let log = open.log.id;
            // The index counts a shared tail for each of its entries.
            let live_bytes = state.ledgers.usage_of(open.log.id).bytes.min(open.log.bytes);
            let dead_bytes = state.log_space(&open.log).dead;
            let index_bytes = open.log.bytes.saturating_sub(live_bytes + dead_bytes);
            (log, LogReport { log, live_bytes, dead_bytes, index_bytes })
        });
        (logs.collect(), state.damaged_logs.iter().map(|row| row.log).collect())
    }

    fn explain_ledgers(&self) -> Vec<LedgerReport> {
        let has_entries = |ledger: &Ledger| !ledger.runs().parts().is_empty();
        let mut ledgers = self.collect_ledgers(|ledger| has_entries(ledger).then(|| explain_ledger(ledger)));
        ledgers.sort_unstable_by_key(|ledger| (u64::MAX - ledger.live_bytes, ledger.ledger));
        ledgers
    }
}

fn explain_ledger(ledger: &Ledger) -> LedgerReport {
    let parts = ledger.runs().parts();
    LedgerReport {
        ledger: ledger.id(),
        live_bytes: parts.iter().map(Part::bytes).sum(),
        entries: parts.iter().map(|part| u64::from(part.count())).sum(),
    }
}

impl SpaceReport {
    fn add_log(&mut self, log: LogReport, allocated: u64) {
        self.live_bytes += log.live_bytes;
        self.dead_bytes += log.dead_bytes;
        self.index_bytes += log.index_bytes;
        self.rounding_bytes += allocated as i64 - (log.live_bytes + log.dead_bytes + log.index_bytes) as i64;
        self.logs.push(log);
    }

    /// Returns the counter to which a file's size is added, for any file other than a sealed entry log.
    fn counter_for(&mut self, name: &str) -> &mut u64 {
        if format::is_temporary_name(name) {
            &mut self.unnamed_log_bytes
        } else if segment::parse_file_name(name).is_some() {
            &mut self.journal_live_bytes
        } else if segment::parse_free_name(name).is_some() {
            &mut self.journal_free_bytes
        } else if checkpoint::is_file_name(name) {
            &mut self.checkpoint_bytes
        } else {
            &mut self.identity_bytes
        }
    }
}
