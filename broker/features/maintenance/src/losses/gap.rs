//! Builds the gap markers that take the place of a topic's lost entries.
//!
//! Every protocol's readers pass such a marker. In a topic with offsets, the markers take up the offsets of the lost
//! messages, so that the surviving messages keep theirs.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use magnetar_broker_log::managed_ledger::LedgerList;
use magnetar_broker_message::entry::parse;
use magnetar_broker_message::marker;
use magnetar_ledger::{LedgerError, Reader};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use magnetar_proto_pulsar::stamp::{Count, Stamp};

/// Maximum size of one read while messages are counted.
const READ_BYTES: usize = 4 << 20;

/// The offsets that follow the lost end of an open ledger skip this many, which is more than one ledger can have used. A
/// consumer whose position is in the lost part would otherwise miss the new messages that got the same offsets.
const TAIL_OFFSETS: u64 = 1 << 30;
/// Number of markers that take up [`TAIL_OFFSETS`].
pub(super) const TAIL_MARKERS: u64 = TAIL_OFFSETS / marker::GAP_OFFSETS_MAX;

/// The markers for one range of lost entries.
#[derive(Debug)]
pub(super) struct Gap {
    entries: u64,
    /// Number of offsets that the markers take up together.
    offsets: u64,
    publish_ms: u64,
    /// The first offset, if the stamps of the ledger's entries have offsets.
    first_offset: Option<u64>,
    /// The contents of the ledger before the gap, if the stamps of its entries have counts.
    count: Option<Count>,
    /// The times for the markers' stamps.
    stamp: Stamp,
}

/// A surviving entry next to a gap.
struct Neighbour {
    publish_ms: u64,
    stamp: Stamp,
    offsets: Option<Range<u64>>,
    /// The contents of the ledger before the entry, and up to its end.
    counts: Option<Range<Count>>,
}

impl Gap {
    /// Plans the markers for the first range of `lost`, which lists all entries of the ledger that are still missing.
    pub(super) async fn plan(
        reader: &Reader,
        list: Option<&LedgerList>,
        lost: &[Range<u64>],
    ) -> Result<Gap, LedgerError> {
        let range = &lost[0];
        let entries = range.end - range.start;
        let before = neighbour(reader, range.start.checked_sub(1)).await?;
        let after = neighbour(reader, Some(range.end)).await?;
        let info = list.and_then(|list| list.get(reader.id()));
        let indexes = info.and_then(|info| info.indexes);
        // Searches by time need times that never decrease.
        let began_ms = list.map_or(0, |list| list.span(reader.id()).0);
        let publish_ms = before.as_ref().or(after.as_ref()).map_or(began_ms, |entry| entry.publish_ms);
        let stored_ms = before.as_ref().or(after.as_ref()).map_or(began_ms, |entry| entry.stamp.stored_ms);
        let time_max_ms = before.as_ref().and_then(|entry| entry.stamp.time_max_ms).or(Some(0));
        let stamp = Stamp { stored_ms, time_max_ms, ..Stamp::default() };
        let tally = info.and_then(|info| info.tally).filter(|tally| tally.is_stamped);
        let count_before = before.as_ref().and_then(|entry| Some(entry.counts.as_ref()?.end));
        let count_after = after.as_ref().and_then(|entry| Some(entry.counts.as_ref()?.start));
        let count_after = count_after.or(tally.map(|tally| tally.count));
        let count = count_before.or(count_after.map(|_| Count::default()));
        let mut gap = Gap { entries, offsets: entries, publish_ms, first_offset: None, count, stamp };
        let is_all_of_indexed =
            before.is_none() && after.is_none() && list.is_some_and(|list| list.next_index().is_some());
        let before = before.and_then(|entry| entry.offsets);
        let after = after.and_then(|entry| entry.offsets);
        let has_offsets = indexes
            .map_or(is_all_of_indexed || before.is_some() || after.is_some(), |indexes| indexes.is_stamped);
        if has_offsets {
            let end = after.map(|offsets| offsets.start).or(indexes.map(|indexes| indexes.end));
            let first = (before.map(|offsets| offsets.end))
                .or(indexes.map(|indexes| indexes.first))
                .or(list.and_then(|list| first_offset_of_open(list, reader.id())))
                .unwrap_or(end.unwrap_or(0).saturating_sub(entries));
            gap.offsets = end
                .map_or(TAIL_OFFSETS.min(entries * marker::GAP_OFFSETS_MAX), |end| end.saturating_sub(first))
                .max(entries);
            gap.first_offset = Some(first);
        } else if let Some((start, end)) = count.zip(count_after) {
            gap.offsets = (end - start).offsets().max(entries);
        } else if let Some(offsets) = indexes
            .map(|indexes| indexes.end - indexes.first)
            .or(info.and_then(|info| Some(info.tally?.count.offsets())))
        {
            gap.offsets = share_of_counted(reader, offsets, lost).await?;
        }
        Ok(gap)
    }

    /// Returns the marker for the gap's entry with this number, counted from 0.
    pub(super) fn marker(&self, number: u64) -> Bytes {
        let offsets_before =
            |number: u64| (u128::from(self.offsets) * u128::from(number) / u128::from(self.entries)) as u64;
        let end = offsets_before(number + 1);
        let marker = marker::build_gap((end - offsets_before(number)) as u32, self.publish_ms);
        if self.first_offset.is_none() && self.count.is_none() {
            return marker;
        }
        let stamp = Stamp {
            index: self.first_offset.map(|first| first + end - 1),
            messages: self.count.map(|count| count.messages),
            others: self.count.map_or(0, |count| count.others + end),
            ..self.stamp.clone()
        };
        let mut stamped = BytesMut::new();
        stamp.write(&mut stamped);
        stamped.extend_from_slice(&marker);
        stamped.freeze()
    }
}

async fn neighbour(reader: &Reader, entry: Option<u64>) -> Result<Option<Neighbour>, LedgerError> {
    let Some(entry) = entry.map(EntryId).filter(|entry| Some(*entry) <= reader.last_entry()) else {
        return Ok(None);
    };
    let Some((_, stored)) = reader.read(entry, entry, 1).await?.pop() else { return Ok(None) };
    let stamp = Stamp::of(&stored).unwrap_or_default();
    let summary = parse(Position::new(reader.id(), entry), stored).summary;
    let offsets =
        stamp.first_index(summary.num_messages).map(|first| first..first + u64::from(summary.num_messages));
    let counts = stamp.count().map(|count| count - Count::of(&summary)..count);
    Ok(Some(Neighbour { publish_ms: summary.publish_time, stamp, offsets, counts }))
}

/// Returns the first offset of a ledger whose own offsets are not recorded yet, if those of all earlier ledgers are.
fn first_offset_of_open(list: &LedgerList, ledger: LedgerId) -> Option<u64> {
    let is_known = list.iter().all(|(id, info)| id >= ledger || info.indexes.is_some());
    list.next_index().filter(|_| is_known)
}

/// Returns the number of offsets for the first range of `lost`, in a ledger that has `offsets` in all and whose
/// entries have no stamps. All lost ranges together get the offsets that the surviving entries leave.
async fn share_of_counted(
    reader: &Reader,
    mut offsets: u64,
    lost: &[Range<u64>],
) -> Result<u64, LedgerError> {
    let end = reader.last_entry().map_or(0, |last| last.0 + 1);
    let mut next = 0;
    for range in lost.iter().cloned().chain(std::iter::once(end..end)) {
        while next < range.start {
            for (entry, stored) in reader.read(EntryId(next), EntryId(range.start - 1), READ_BYTES).await? {
                let messages = parse(Position::new(reader.id(), entry), stored).summary.num_messages;
                offsets = offsets.saturating_sub(messages.into());
                next = entry.0 + 1;
            }
        }
        next = range.end;
    }
    let own_entries = lost[0].end - lost[0].start;
    let all_entries: u64 = lost.iter().map(|range| range.end - range.start).sum();
    let share = u128::from(offsets) * u128::from(own_entries) / u128::from(all_entries);
    Ok(own_entries.max(share as u64))
}
