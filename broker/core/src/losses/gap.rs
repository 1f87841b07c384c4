//! Builds the gap markers that take the place of a topic's lost entries.
//!
//! Every protocol's readers pass such a marker. In a topic with offsets, the markers take up the offsets of the lost
//! messages, so that the surviving messages keep theirs.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use magnetar_broker_log::managed_ledger::{Indexes, LedgerList};
use magnetar_broker_message::entry::parse;
use magnetar_broker_message::marker;
use magnetar_ledger::{LedgerError, Reader};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use magnetar_proto_pulsar::stamp::Stamp;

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
    /// The first offset and a template for the stamps, if the ledger's entries are stamped.
    stamped: Option<(u64, Stamp)>,
}

/// A surviving entry next to a gap.
struct Neighbour {
    publish_ms: u64,
    stamped: Option<(Range<u64>, Stamp)>,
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
        let mut gap = Gap { entries, offsets: entries, publish_ms, stamped: None };
        let is_all_of_indexed =
            before.is_none() && after.is_none() && list.is_some_and(|list| list.next_index().is_some());
        let before = before.and_then(|entry| entry.stamped);
        let after = after.and_then(|entry| entry.stamped);
        if let Some(indexes) = indexes.filter(|indexes| !indexes.is_stamped) {
            gap.offsets = share_of_counted(reader, indexes, lost).await?;
        } else if indexes.is_some() || is_all_of_indexed || before.is_some() || after.is_some() {
            let end = after.as_ref().map(|(offsets, _)| offsets.start).or(indexes.map(|indexes| indexes.end));
            let first = (before.as_ref().map(|(offsets, _)| offsets.end))
                .or(indexes.map(|indexes| indexes.first))
                .or(list.and_then(|list| first_offset_of_open(list, reader.id())))
                .unwrap_or(end.unwrap_or(0).saturating_sub(entries));
            gap.offsets = end
                .map_or(TAIL_OFFSETS.min(entries * marker::GAP_OFFSETS_MAX), |end| end.saturating_sub(first))
                .max(entries);
            let stamp = Stamp {
                stored_ms: before.as_ref().or(after.as_ref()).map_or(began_ms, |(_, stamp)| stamp.stored_ms),
                time_max_ms: before.and_then(|(_, stamp)| stamp.time_max_ms).or(Some(0)),
                ..Stamp::default()
            };
            gap.stamped = Some((first, stamp));
        }
        Ok(gap)
    }

    /// Returns the marker for the gap's entry with this number, counted from 0.
    pub(super) fn marker(&self, number: u64) -> Bytes {
        let offsets_before =
            |number: u64| (u128::from(self.offsets) * u128::from(number) / u128::from(self.entries)) as u64;
        let end = offsets_before(number + 1);
        let marker = marker::build_gap((end - offsets_before(number)) as u32, self.publish_ms);
        let Some((first, stamp)) = &self.stamped else { return marker };
        let mut stamped = BytesMut::new();
        Stamp { index: Some(first + end - 1), ..stamp.clone() }.write(&mut stamped);
        stamped.extend_from_slice(&marker);
        stamped.freeze()
    }
}

async fn neighbour(reader: &Reader, entry: Option<u64>) -> Result<Option<Neighbour>, LedgerError> {
    let Some(entry) = entry.map(EntryId).filter(|entry| Some(*entry) <= reader.last_entry()) else {
        return Ok(None);
    };
    let Some((_, stored)) = reader.read(entry, entry, 1).await?.pop() else { return Ok(None) };
    let stamp = Stamp::of(&stored);
    let summary = parse(Position::new(reader.id(), entry), stored).summary;
    let stamped = stamp.and_then(|stamp| {
        let first = stamp.first_index(summary.num_messages)?;
        Some((first..first + u64::from(summary.num_messages), stamp))
    });
    Ok(Some(Neighbour { publish_ms: summary.publish_time, stamped }))
}

/// Returns the first offset of a ledger whose own offsets are not recorded yet, if those of all earlier ledgers are.
fn first_offset_of_open(list: &LedgerList, ledger: LedgerId) -> Option<u64> {
    let is_known = list.iter().all(|(id, info)| id >= ledger || info.indexes.is_some());
    list.next_index().filter(|_| is_known)
}

/// Returns the number of offsets for the first range of `lost`, in a ledger whose entries do not store their offsets. All
/// lost ranges together get the offsets that the surviving entries leave.
async fn share_of_counted(
    reader: &Reader,
    indexes: Indexes,
    lost: &[Range<u64>],
) -> Result<u64, LedgerError> {
    let end = reader.last_entry().map_or(0, |last| last.0 + 1);
    let mut offsets = indexes.end - indexes.first;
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
