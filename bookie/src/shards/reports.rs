//! Adds up the figures and listings of all shards for operators.

use std::io;

use magnetar_proto_base::ids::{EntryId, LedgerId};

use super::{Shard, Shards};
use crate::engine::{Page, ScrubCounts, SpaceReport};
use crate::metrics::{Gauges, ServerStatus};

impl Shards {
    /// Returns the current gauge values. Blocks while querying the file system for free space.
    pub(crate) fn gauges(&self, status: ServerStatus) -> Gauges {
        let mut total = self.0[0].gauges(status);
        for shard in &self.0[1..] {
            let gauges = shard.gauges(status);
            total.ledgers += gauges.ledgers;
            total.entries += gauges.entries;
            total.write_cache_bytes += gauges.write_cache_bytes;
            total.write_cache_entries += gauges.write_cache_entries;
            total.read_cache_bytes += gauges.read_cache_bytes;
            total.logs += gauges.logs;
            total.log_bytes += gauges.log_bytes;
            total.damaged_ledgers += gauges.damaged_ledgers;
            total.damaged_logs += gauges.damaged_logs;
            total.journal_queue += gauges.journal_queue;
            total.journal_bytes += gauges.journal_bytes;
            // Each shard has a folder on every disk.
            total.failed_dirs = total.failed_dirs.max(gauges.failed_dirs);
            for (dir, other) in total.dirs.iter_mut().zip(gauges.dirs) {
                dir.writable &= other.writable;
            }
        }
        if self.0.len() > 1 {
            total.scrubbed = self.scrub_counts();
            for dir in &mut total.dirs {
                dir.path.pop();
            }
        }
        total
    }

    pub(crate) fn scrub_counts(&self) -> ScrubCounts {
        let mut total = ScrubCounts { scrub_passes: u64::MAX, ..ScrubCounts::default() };
        for shard in self.all() {
            let counts = shard.findings.counts();
            total.scrubbed_entries += counts.scrubbed_entries;
            total.scrubbed_bytes += counts.scrubbed_bytes;
            total.damaged_entries += counts.damaged_entries;
            total.scrub_passes = total.scrub_passes.min(counts.scrub_passes);
        }
        total
    }

    /// Returns the bytes and entries in the write caches, and the journal bytes that no checkpoint covers.
    pub(crate) fn unflushed(&self) -> (u64, u64, u64) {
        let all = self.0.iter().map(|shard| shard.unflushed());
        all.fold((0, 0, 0), |sum, own| (sum.0 + own.0, sum.1 + own.1, sum.2 + own.2))
    }

    /// Returns at most `max` damaged entries, each with the id of the entry log in its ledger's shard.
    pub(crate) fn bad_copies(&self, max: usize) -> Vec<(LedgerId, EntryId, u64)> {
        let mut found = Vec::new();
        for shard in self.all() {
            found.extend(shard.bad_copies(max - found.len()));
        }
        found
    }

    /// Returns a page of a listing that goes through the shards in order. `list` returns a page of one shard.
    pub(crate) fn page<Item>(
        &self,
        from: u64,
        max: usize,
        list: impl Fn(&Shard, u64, usize) -> Page<Item>,
    ) -> Page<Item> {
        let count = self.0.len() as u64;
        let mut page = Page { items: Vec::new(), next: Some(from) };
        while let Some(from) = page.next.filter(|_| page.items.len() < max) {
            let number = from % count;
            let own = list(&self.0[number as usize], from / count, max - page.items.len());
            page.items.extend(own.items);
            page.next = match own.next {
                Some(next) => Some(next * count + number),
                None => Some(number + 1).filter(|next| *next < count),
            };
        }
        page
    }

    /// Returns the disk usage of every file in the data directories. Blocks on disk I/O.
    pub(crate) fn explain(&self) -> io::Result<SpaceReport> {
        let mut total = SpaceReport::default();
        for shard in self.all() {
            let report = shard.explain()?;
            total.live_bytes += report.live_bytes;
            total.dead_bytes += report.dead_bytes;
            total.index_bytes += report.index_bytes;
            total.unreadable_log_bytes += report.unreadable_log_bytes;
            total.unnamed_log_bytes += report.unnamed_log_bytes;
            total.journal_live_bytes += report.journal_live_bytes;
            total.journal_free_bytes += report.journal_free_bytes;
            total.checkpoint_bytes += report.checkpoint_bytes;
            total.identity_bytes += report.identity_bytes;
            total.rounding_bytes += report.rounding_bytes;
            total.logs.extend(report.logs);
            total.ledgers.extend(report.ledgers);
        }
        total.logs.sort_by_key(|log| log.log);
        total.ledgers.sort_by_key(|ledger| (u64::MAX - ledger.live_bytes, ledger.ledger));
        Ok(total)
    }
}
