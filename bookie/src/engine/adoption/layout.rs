//! Decides whether journal segments are worth keeping as entry logs, and which ledgers' entries must be
//! copied all the same. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use magnetar_proto_base::ids::LedgerId;

use crate::engine::Limits;
use crate::entry_log::adopted::GAP_BYTES_MAX;
use crate::entry_log::format::ENTRY_HEADER_BYTES;
use crate::journal::{Placement, record};

/// The least share of a segment, in percent, that must be read in place. It is above the default threshold
/// of compaction, which would otherwise rewrite the log at once.
const IN_PLACE_PERCENT_MIN: u64 = 85;

/// A reader of a ledger may read one byte of other records for this many bytes of its own.
const OWN_BYTES_PER_GAP_BYTE: u64 = 4;

/// The limits that decide about adoption. They shrink with the segments, so that tests and the simulation
/// reach them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Thresholds {
    /// The least mean size of the journal's batches. A batch that is written to new blocks needs a file
    /// system commit, so smaller batches are faster in recycled segments.
    pub(super) batch_bytes_min: u64,
    /// The least mean size of the reads that a ledger needs if it stays in place.
    read_bytes_min: u64,
    /// The least number of bytes that an adoption must save.
    saved_bytes_min: u64,
}

impl Thresholds {
    pub(super) fn of(limits: &Limits) -> Self {
        Thresholds {
            batch_bytes_min: (limits.segment_bytes / 256).min(32 << 10),
            read_bytes_min: (limits.segment_bytes / 256).min(256 << 10),
            saved_bytes_min: limits.segment_bytes.min(limits.write_cache_bytes as u64) / 8,
        }
    }
}

/// The cost of reading one ledger's entries in place, from first to last.
struct ReadCost {
    last: Placement,
    /// The number of reads after the first.
    seeks: u64,
    /// The length that the entries' records would have in a sorted log.
    bytes: u64,
    gap_bytes: u64,
}

impl ReadCost {
    fn new(first: Placement) -> Self {
        ReadCost { last: first, seeks: 0, bytes: sorted_bytes(&first), gap_bytes: 0 }
    }

    fn add(&mut self, next: Placement, gap_bytes_max: u64) {
        let last = std::mem::replace(&mut self.last, next);
        self.bytes += sorted_bytes(&next);
        // A sorted log also needs another read after a missing entry, as on a bookie that has a stripe.
        if next.entry > last.entry.next() || next.segment != last.segment {
            return;
        }
        let gap = next.offset - (last.offset + last.bytes);
        if next.entry == last.entry.next() && gap <= gap_bytes_max {
            self.gap_bytes += gap;
        } else {
            self.seeks += 1;
        }
    }
}

fn sorted_bytes(placement: &Placement) -> u64 {
    placement.bytes - (record::HEADER_BYTES - ENTRY_HEADER_BYTES) as u64
}

/// Returns the ledgers that must be copied, or `None` if the segments are not worth adopting. `entries` must
/// be in journal order, and `file_bytes` is the space that their segments take.
pub(super) fn scattered_ledgers(
    entries: &[Placement],
    file_bytes: u64,
    thresholds: Thresholds,
) -> Option<BTreeSet<LedgerId>> {
    let gap_bytes_max = GAP_BYTES_MAX.min(thresholds.read_bytes_min);
    let mut costs: BTreeMap<LedgerId, ReadCost> = BTreeMap::new();
    for entry in entries {
        let cost = costs.entry(entry.ledger).and_modify(|cost| cost.add(*entry, gap_bytes_max));
        cost.or_insert_with(|| ReadCost::new(*entry));
    }
    let is_scattered = |_: &LedgerId, cost: &mut ReadCost| {
        cost.seeks * thresholds.read_bytes_min + cost.gap_bytes * OWN_BYTES_PER_GAP_BYTE > cost.bytes
    };
    let scattered = BTreeSet::from_iter(costs.extract_if(.., is_scattered).map(|(ledger, _)| ledger));
    let in_place: u64 = costs.values().map(|cost| cost.bytes).sum();
    let is_worthwhile =
        in_place >= thresholds.saved_bytes_min.max(1) && in_place * 100 >= file_bytes * IN_PLACE_PERCENT_MIN;
    is_worthwhile.then_some(scattered)
}

/// Returns the space that `entries`, which must be in journal order, span in their segments.
pub(super) fn spanned_bytes(entries: &[Placement]) -> u64 {
    let span = |some: &[Placement]| some.last().map_or(0, |last| last.offset + last.bytes - some[0].offset);
    entries.chunk_by(|one, next| one.segment == next.segment).map(span).sum()
}

#[cfg(test)]
mod tests {
    use magnetar_proto_base::ids::EntryId;

    use super::*;

    const THRESHOLDS: Thresholds =
        Thresholds { batch_bytes_min: 32 << 10, read_bytes_min: 256 << 10, saved_bytes_min: 1 << 20 };

    /// Lays out `rounds` repetitions of `pattern`, whose items are a ledger and the size of its next entry.
    /// Ledger 0 stands for padding.
    fn scattered(pattern: &[(u64, u64)], rounds: usize) -> Option<Vec<u64>> {
        let mut counts: BTreeMap<u64, u64> = BTreeMap::new();
        let mut entries = Vec::new();
        let mut offset = 0;
        for (ledger, bytes) in pattern.repeat(rounds) {
            let entry = EntryId(*counts.entry(ledger).and_modify(|count| *count += 1).or_default());
            let placement =
                Placement { ledger: LedgerId(ledger), entry, sequence: 0, segment: 1, offset, bytes };
            entries.extend((ledger > 0).then_some(placement));
            offset += bytes;
        }
        let found = scattered_ledgers(&entries, spanned_bytes(&entries), THRESHOLDS)?;
        Some(found.into_iter().map(|ledger| ledger.0).collect())
    }

    #[test]
    fn ledgers_that_are_written_in_long_stretches_stay_in_place() {
        assert_eq!(scattered(&[(1, 1_000)], 5_000), Some(vec![]));
        assert_eq!(scattered(&[(1, 100_000), (0, 2_000)], 50), Some(vec![]));
        assert_eq!(scattered(&[(1, 300_000), (2, 300_000), (3, 300_000)], 10), Some(vec![]));
        assert_eq!(scattered(&Vec::from_iter((1..2_000).map(|ledger| (ledger, 1_000))), 1), Some(vec![]));
    }

    #[test]
    fn a_slow_ledger_between_the_entries_of_a_busy_one_is_copied() {
        assert_eq!(scattered(&[(1, 100_000), (2, 200)], 50), Some(vec![2]));
        assert_eq!(scattered(&[(1, 10_000), (2, 200)], 500), Some(vec![2]));
    }

    #[test]
    fn a_segment_that_is_interleaved_mostly_padding_or_short_is_not_adopted() {
        assert_eq!(scattered(&[(1, 1_000), (2, 1_000)], 5_000), None);
        assert_eq!(scattered(&Vec::from_iter((1..1_000).map(|ledger| (ledger, 1_000))), 30), None);
        assert_eq!(scattered(&[(1, 10_000), (0, 2_288)], 500), None);
        assert_eq!(scattered(&[(1, 1_000)], 500), None);
    }
}
