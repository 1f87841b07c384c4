//! Reads the durable entries of one ledger by message index, outside the topic's task.

use std::sync::Arc;

use bytes::Bytes;
use magnetar_broker_log::managed_ledger::{Indexes, LedgerList, ManagedLedger, MlReader};
use magnetar_broker_message::Entry;
use magnetar_broker_message::entry::parse;
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use magnetar_proto_pulsar::stamp::Stamp;

use crate::delivery::{CatchUp, ReadRange};
use crate::error::TopicError;

/// Maximum number of entries per read. `READ_BYTES` limits their size.
pub(super) const READ_ENTRIES: usize = 4_000;
pub(super) const READ_BYTES: usize = 1 << 20;

/// An entry's position, and the index of its first message.
#[derive(Clone, Copy, Debug)]
pub(super) struct IndexedPosition {
    pub(super) position: Position,
    pub(super) index: u64,
}

impl IndexedPosition {
    /// Returns the position and first index of the next entry in the same ledger.
    pub(super) fn after(entry: &Entry) -> IndexedPosition {
        IndexedPosition {
            position: Position { entry_id: entry.position.entry_id.next(), ..entry.position },
            index: entry.end_index(),
        }
    }
}

#[derive(Clone)]
pub(super) struct LedgerView {
    pub(super) id: LedgerId,
    /// Number of durable entries in the ledger, at least one.
    entries: u64,
    /// The index of the ledger's first message, if its stamps have counts but no indexes.
    counted_from: Option<u64>,
    /// Whether each entry's index follows from its stamp. Otherwise an index is found by reading from the start.
    pub(super) has_stamps: bool,
    reader: MlReader,
    /// The consumer's part in the topic's shared reads, or `None` if its reads are not shared.
    pub(super) catch_up: Option<Arc<CatchUp>>,
}

impl LedgerView {
    /// Returns a reader for ledger `id`, or `None` if the ledger has no durable entry.
    pub(super) fn of(ml: &ManagedLedger, id: LedgerId) -> Option<LedgerView> {
        LedgerView::within(ml.ledgers(), ml.reader(), id)
    }

    /// Returns a reader like [`Self::of`], from a snapshot of the ledger list. The reader also returns
    /// expired entries, because the index has its own start.
    pub(super) fn within(list: &LedgerList, reader: MlReader, id: LedgerId) -> Option<LedgerView> {
        let entries = list.confirmed_count(id);
        let info = list.get(id).filter(|_| entries > 0)?;
        let has_counts = info.tally.is_some_and(|tally| tally.is_stamped);
        let counted_from =
            info.indexes.filter(|indexes| has_counts && !indexes.is_stamped).map(|indexes| indexes.first);
        let has_stamps = counted_from.is_some() || info.indexes.is_some_and(|indexes| indexes.is_stamped);
        Some(LedgerView {
            id,
            entries,
            counted_from,
            has_stamps,
            reader: reader.with_expired(),
            catch_up: None,
        })
    }

    /// Returns the newest ledger that starts at or before `index`, with its index range.
    pub(super) fn at(ml: &ManagedLedger, index: u64) -> Option<(LedgerView, Indexes)> {
        let mut indexed = ml.ledgers().iter().rev().filter_map(|(id, info)| Some((id, info.indexes?)));
        let (id, indexes) = indexed.find(|(_, indexes)| indexes.first <= index)?;
        Some((LedgerView::of(ml, id)?, indexes))
    }

    pub(super) fn position(&self, entry: u64) -> Position {
        Position::new(self.id, EntryId(entry))
    }

    pub(super) fn last(&self) -> Position {
        self.position(self.entries - 1)
    }

    /// Reads one or more raw entries, starting exactly at `from`.
    pub(super) async fn read_stored(
        &self,
        from: Position,
        entries_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<(Position, Bytes)>, TopicError> {
        let up_to = self.last();
        let read = match &self.catch_up {
            Some(catch_up) => {
                catch_up.read(&self.reader, ReadRange { from, up_to, entries_max, bytes_max }).await
            }
            None => self.reader.read(from, entries_max, bytes_max, up_to).await,
        };
        let read = read.map_err(|error| TopicError::Persistence(error.to_string()))?;
        match read.first() {
            Some((first, _)) if *first == from => Ok(read),
            _ => Err(TopicError::Persistence(format!("entry {from} was deleted during the read"))),
        }
    }

    /// Reads and parses one or more entries, and sets the index of each.
    pub(super) async fn read(
        &self,
        mut from: IndexedPosition,
        entries_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, TopicError> {
        let stored = self.read_stored(from.position, entries_max, bytes_max).await?;
        let numbered = |(position, stored)| {
            let entry = Entry { index: from.index, ..parse(position, stored) };
            from = IndexedPosition::after(&entry);
            entry
        };
        Ok(stored.into_iter().map(numbered).collect())
    }

    /// Returns an entry's first index and its stamp, or `None` if this system has not stamped the entry.
    pub(super) async fn stamp(&self, position: Position) -> Result<Option<(u64, Stamp)>, TopicError> {
        let (_, stored) = self.read_stored(position, 1, 1).await?.swap_remove(0);
        let mut stamp = Stamp::of(&stored);
        if let Some((stamp, first)) = stamp.as_mut().zip(self.counted_from) {
            stamp.index = stamp.index_from(first);
        }
        let messages = parse(position, stored).summary.num_messages;
        Ok(stamp.and_then(|stamp| Some((stamp.first_index(messages)?, stamp))))
    }

    /// Binary-searches a stamped ledger for the first entry whose stamp satisfies `is_reached`, and returns
    /// the last entry if there is none. The predicate must also hold for all later entries.
    pub(super) async fn search(
        &self,
        is_reached: impl Fn(&Stamp) -> bool,
    ) -> Result<IndexedPosition, TopicError> {
        let mut low = 0;
        let mut high = self.entries - 1;
        loop {
            let middle = low + (high - low) / 2;
            let position = self.position(middle);
            let unstamped = || {
                TopicError::Persistence(format!("entry {position} of a stamped ledger has no index stamp"))
            };
            let (index, stamp) = self.stamp(position).await?.ok_or_else(unstamped)?;
            match is_reached(&stamp) {
                _ if low == high => return Ok(IndexedPosition { position, index }),
                true => high = middle,
                false => low = middle + 1,
            }
        }
    }

    /// Finds the entry that contains `index`. A ledger without stamps is scanned, from `known` if that is
    /// given and otherwise from its start.
    pub(super) async fn find(
        &self,
        index: u64,
        indexes: Indexes,
        known: Option<IndexedPosition>,
    ) -> Result<IndexedPosition, TopicError> {
        if self.has_stamps {
            return self.search(|stamp| stamp.index >= Some(index)).await;
        }
        let mut at = known.unwrap_or(IndexedPosition { position: self.position(0), index: indexes.first });
        loop {
            for entry in self.read(at, READ_ENTRIES, READ_BYTES).await? {
                if entry.end_index() > index {
                    return Ok(at);
                }
                at = IndexedPosition::after(&entry);
            }
        }
    }

    /// Reads from a known point through `last`, and returns the index that follows that entry.
    pub(super) async fn count_through(
        &self,
        mut at: IndexedPosition,
        last: Position,
    ) -> Result<u64, TopicError> {
        while at.position <= last {
            let left = (last.entry_id.0 - at.position.entry_id.0 + 1).min(READ_ENTRIES as u64);
            at = self.read(at, left as usize, READ_BYTES).await?.last().map_or(at, IndexedPosition::after);
        }
        Ok(at.index)
    }

    /// Returns the ledger's index range from the stamps of its first and last entries, or `None` if this
    /// system has not stamped them.
    pub(super) async fn stamped(&self) -> Result<Option<Indexes>, TopicError> {
        let Some((first, _)) = self.stamp(self.position(0)).await? else { return Ok(None) };
        Ok(self.stamp(self.last()).await?.and_then(|(_, last)| {
            Some(Indexes { first, end: last.index? + 1, time_max_ms: last.time_max_ms?, is_stamped: true })
        }))
    }
}
