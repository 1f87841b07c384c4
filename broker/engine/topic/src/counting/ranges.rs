//! Counts the messages in the ranges of entries that a subscription has not acknowledged.

use std::collections::VecDeque;

use magnetar_broker_log::cursor::Cursor;
use magnetar_broker_log::managed_ledger::{LedgerList, Tally};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use magnetar_proto_pulsar::stamp::{Count, Stamp};
use roaring::RoaringBitmap;

use super::scan::Scan;
use super::{COUNT_TIMEOUT, Counter, MessageCount, read};
use crate::error::TopicError;
use crate::transactions::PositionSet;

/// The stamps of entries that are at most this far apart are fetched in one read.
const NEAR_ENTRIES: u64 = 32;

/// The entries from one position up to another or to the end, without those that are acknowledged or aborted.
pub(crate) struct Selection<'a> {
    pub(crate) ledgers: &'a LedgerList,
    pub(crate) from: Position,
    /// The first position that is left out.
    pub(crate) until: Option<Position>,
    pub(crate) cursor: Option<&'a Cursor>,
    pub(crate) aborted: Option<&'a PositionSet>,
}

/// The selected entries of one ledger.
struct Part {
    id: LedgerId,
    /// Number of confirmed entries in the ledger.
    entries: u64,
    /// The contents of all those entries, if they are known.
    total: Option<Count>,
    tally: Option<Tally>,
    selected: RoaringBitmap,
}

impl Counter {
    /// Counts the selected messages. It reads one entry where a range begins or ends within a ledger that has batches or
    /// markers, so its cost does not depend on the length of the ranges.
    pub(crate) async fn count(&self, selection: Selection<'_>) -> MessageCount {
        let (parts, messages) = self.parts_of(&selection);
        let mut counted = MessageCount { messages, is_incomplete: false };
        let mut stamped = Vec::new();
        let mut unstamped = Vec::new();
        for part in parts {
            match part.count_without_reading() {
                Some(messages) => counted.messages += messages,
                None if part.has_counts() => stamped.push(part),
                None => unstamped.push(part),
            }
        }
        if stamped.is_empty() && unstamped.is_empty() {
            return counted;
        }
        let reading = async {
            for part in &stamped {
                counted.messages += self.count_stamped(part).await.ok()?;
            }
            if !unstamped.is_empty() {
                // Only the scan outlives the timeout, so the counts that wait for their turn do not pile up.
                let scan = self.scan().await;
                let scanning = tokio::spawn(self.clone().count_unstamped(scan, unstamped));
                counted.messages += scanning.await.ok()?.ok()?;
            }
            Some(())
        };
        let finished = tokio::select! {
            biased;
            finished = reading => finished,
            () = self.clock.sleep(COUNT_TIMEOUT) => None,
        };
        MessageCount { is_incomplete: finished.is_none(), ..counted }
    }

    /// Returns the whole entries that are selected, and the number of messages left in partly acknowledged batches.
    fn parts_of(&self, selection: &Selection<'_>) -> (Vec<Part>, u64) {
        let Selection { ledgers, until, cursor, aborted, .. } = *selection;
        let from =
            cursor.map_or(selection.from, |cursor| selection.from.max(cursor.mark_delete().next_position()));
        let mut open_batches = cursor.into_iter().flat_map(Cursor::open_batches).peekable();
        let mut in_open_batches = 0;
        let mut parts = Vec::new();
        for (id, info) in ledgers.iter().filter(|(id, _)| *id >= from.ledger_id) {
            let entries = ledgers.confirmed_count(id);
            let first = if id == from.ledger_id { from.entry_id.0 } else { 0 };
            let end = match until.filter(|until| until.ledger_id <= id) {
                Some(until) if until.ledger_id == id => until.entry_id.0.min(entries),
                Some(_) => break,
                None => entries,
            };
            if first >= end {
                continue;
            }
            let mut selected = RoaringBitmap::new();
            // A ledger is rolled over long before 2^32 entries.
            selected.insert_range(first as u32..end as u32);
            let acked = cursor.and_then(|cursor| cursor.acked_in(id));
            for left_out in acked.into_iter().chain(aborted.and_then(|aborted| aborted.of_ledger(id))) {
                selected -= left_out;
            }
            while let Some((batch, left)) = open_batches.next_if(|(batch, _)| batch.ledger_id <= id) {
                if batch.ledger_id == id && selected.remove(batch.entry_id.0 as u32) {
                    in_open_batches += u64::from(left);
                }
            }
            // The tally of the open ledger includes entries that are not confirmed yet.
            let of_closed = info.tally.filter(|_| info.entries() == Some(entries)).map(|tally| tally.count);
            let last = Position::new(id, EntryId(entries - 1));
            let of_open = self.confirmed.filter(|(position, _)| *position == last).map(|(_, count)| count);
            parts.push(Part { id, entries, total: of_closed.or(of_open), tally: info.tally, selected });
        }
        (parts, in_open_batches)
    }

    async fn count_stamped(&self, part: &Part) -> Result<u64, TopicError> {
        let mut wanted = VecDeque::from_iter(part.unknown_edges().into_iter().map(|edge| edge - 1));
        let mut counts = Vec::new();
        while let Some(&first) = wanted.front() {
            let mut last = first;
            for &entry in &wanted {
                if entry > last + NEAR_ENTRIES {
                    break;
                }
                last = entry;
            }
            for (position, stored) in
                read(&self.reader, Position::new(part.id, EntryId(first)), EntryId(last)).await?
            {
                if wanted.pop_front_if(|entry| *entry == position.entry_id.0).is_some() {
                    let count = Stamp::of(&stored).and_then(|stamp| stamp.count());
                    counts.push(
                        count.ok_or_else(|| {
                            TopicError::Persistence(format!("entry {position} has no count"))
                        })?,
                    );
                }
            }
        }
        Ok(part.count_with(counts))
    }

    async fn count_unstamped(self, mut scan: Scan, parts: Vec<Part>) -> Result<u64, TopicError> {
        let mut messages = 0;
        for mut part in parts {
            if part.tally.is_none() {
                part.tally = Some(scan.tally(part.id, part.entries).await?);
                part.total = part.tally.map(|tally| tally.count);
            }
            messages += match part.count_without_reading() {
                Some(messages) => messages,
                None if part.has_counts() => self.count_stamped(&part).await?,
                None => part.count_with(scan.counts_before(part.id, &part.unknown_edges()).await?),
            };
        }
        Ok(messages)
    }
}

impl Part {
    fn has_counts(&self) -> bool {
        self.tally.is_some_and(|tally| tally.is_stamped)
    }

    fn count_without_reading(&self) -> Option<u64> {
        let selected = self.selected.len();
        if selected == 0 || self.total == Some(Count { messages: self.entries, others: 0 }) {
            return Some(selected);
        }
        self.total.filter(|_| selected == self.entries).map(|total| total.messages)
    }

    /// Returns the first entry of each selected range and the entry after it, in order.
    fn edges(&self) -> Vec<u64> {
        let mut edges = Vec::new();
        let mut entries = self.selected.iter();
        while let Some(range) = entries.next_range() {
            // The bitmap splits a range at the border of a container.
            if edges.pop_if(|end| *end == u64::from(*range.start())).is_none() {
                edges.push(u64::from(*range.start()));
            }
            edges.push(u64::from(*range.end()) + 1);
        }
        edges
    }

    fn count_before(&self, edge: u64) -> Option<Count> {
        if edge == 0 { Some(Count::default()) } else { self.total.filter(|_| edge == self.entries) }
    }

    fn unknown_edges(&self) -> Vec<u64> {
        Vec::from_iter(self.edges().into_iter().filter(|edge| self.count_before(*edge).is_none()))
    }

    /// Counts the selected messages, given the contents of the ledger before each of [`Self::unknown_edges`].
    fn count_with(&self, counts: Vec<Count>) -> u64 {
        let mut counts = counts.into_iter();
        let before =
            self.edges().into_iter().filter_map(|edge| self.count_before(edge).or_else(|| counts.next()));
        let before = Vec::from_iter(before);
        before.chunks_exact(2).map(|range| (range[1] - range[0]).messages).sum()
    }
}
