//! Reads a snapshot of a topic's stored entries outside the topic's task. Reading moves no cursor and does
//! not keep ledgers from being trimmed.

use bytes::Bytes;
use magnetar_broker_log::cursor::Cursor;
use magnetar_broker_log::managed_ledger::{LedgerList, MarkDelete, MlReader};
use magnetar_broker_message::Entry;
use magnetar_broker_message::Form;
use magnetar_broker_message::entry::parse;
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use std::sync::Arc;

use super::{Finder, after};
use crate::compaction::Compacted;
use crate::converter::Converter;
use crate::counting::{Counter, MessageCount, Selection};
use crate::error::TopicError;
use crate::transactions::PositionSet;

/// Maximum bytes per read. The limit is low because checksums are verified on a thread that also serves
/// messages.
const READ_BYTES: usize = 512 << 10;
const READ_ENTRIES: usize = 4_000;

/// Minimum uncompressed size from which the converter decompresses and caches an entry. Such an entry may
/// span many result pages, which then share one decompression. A search decompresses smaller entries itself.
const SHARED_BYTES_MIN: u32 = 1 << 20;

pub struct History {
    reader: MlReader,
    ledgers: LedgerList,
    readable_up_to: Option<Position>,
    aborted: Option<Arc<PositionSet>>,
    /// The entries of open transactions, if the snapshot reaches beyond the first of them.
    uncommitted: PositionSet,
    /// A copy of a subscription's cursor, if only that subscription's backlog is browsed.
    cursor: Option<Cursor>,
    converter: Converter,
    counter: Counter,
    /// The compacted ledger and its first position, if it is browsed and has entries from before the log.
    compacted: Option<(Compacted, Position)>,
    /// The compacted ledger, if the subscription's backlog may begin there. It is counted, and not browsed.
    compacted_backlog: Option<Compacted>,
}

impl History {
    pub(crate) fn new(
        reader: MlReader,
        ledgers: LedgerList,
        readable_up_to: Option<Position>,
        aborted: Option<Arc<PositionSet>>,
        cursor: Option<Cursor>,
        converter: Converter,
        counter: Counter,
    ) -> Self {
        History {
            reader,
            ledgers,
            readable_up_to,
            aborted,
            uncommitted: PositionSet::default(),
            cursor,
            converter,
            counter,
            compacted: None,
            compacted_backlog: None,
        }
    }

    /// Lets the counts of a subscription's backlog include the messages that remain only in the compacted ledger.
    pub(crate) fn counting_compacted(self, compacted: Option<Compacted>) -> Self {
        let mark = self.cursor.as_ref().map(Cursor::mark_delete);
        let mark = mark.filter(|mark| self.ledgers.is_before_all(mark.ledger_id));
        let compacted_backlog =
            compacted.filter(|compacted| mark.is_some_and(|mark| !mark.covers(compacted.horizon())));
        History { compacted_backlog, ..self }
    }

    /// Extends the snapshot to the end of the log. `uncommitted` holds the entries of the open transactions.
    pub(crate) fn with_uncommitted(self, uncommitted: PositionSet) -> Self {
        History { readable_up_to: self.ledgers.last_confirmed(), uncommitted, ..self }
    }

    /// Extends the snapshot by the entries that remain only in the compacted ledger.
    pub(crate) async fn with_compacted(mut self, compacted: Compacted) -> Result<Self, TopicError> {
        let read =
            compacted.read(Position::new(LedgerId(0), EntryId::ZERO), 1, 1).await.map_err(unreadable)?;
        if let Some(&(first, _)) = read.first()
            && first < self.first_in_log()
        {
            self.compacted = Some((compacted, first));
        }
        Ok(self)
    }

    fn first_in_log(&self) -> Position {
        self.ledgers.next_after(self.ledgers.earliest())
    }

    /// Returns the compacted ledger if this position is read from it.
    fn compacted_at(&self, position: Position) -> Option<&Compacted> {
        let (compacted, _) = self.compacted.as_ref()?;
        (position < self.first_in_log()).then_some(compacted)
    }

    /// Returns the position from which a read continues after this entry.
    pub fn next(&self, position: Position) -> Position {
        if self.compacted_at(position).is_some() {
            after(position)
        } else {
            self.ledgers.next_valid(position)
        }
    }

    /// Returns `aborted` or `uncommitted` if the entry's transaction keeps it from consumers.
    pub fn transaction_state(&self, position: Position) -> Option<&'static str> {
        if self.is_aborted(position) {
            Some("aborted")
        } else {
            self.uncommitted.contains(position).then_some("uncommitted")
        }
    }

    pub fn ledgers(&self) -> &LedgerList {
        &self.ledgers
    }

    /// Returns the first position to browse: the start of the backlog, or the start of the topic if there is
    /// no cursor.
    pub fn first(&self) -> Position {
        if let Some((_, first)) = self.compacted {
            return first;
        }
        self.ledgers.next_after(self.cursor.as_ref().map_or(self.ledgers.earliest(), Cursor::mark_delete))
    }

    /// Returns the number of entries at or after a position. The rest of the compacted ledger counts as one.
    pub fn left_from(&self, position: Position) -> u64 {
        if self.compacted_at(position).is_some() {
            return 1 + self.left_from(self.first_in_log());
        }
        self.ledgers
            .count_after(MarkDelete { ledger_id: position.ledger_id, entry: position.entry_id.prev() })
    }

    /// Counts the messages of the log from a position on, without those that are aborted or that the subscription has
    /// acknowledged. The messages of open transactions count. Cancel-safe.
    pub async fn count_from(&self, from: Position) -> MessageCount {
        self.count(from, None).await
    }

    /// Counts like [`Self::count_from`], from the start up to but excluding a position.
    pub async fn count_before(&self, until: Position) -> MessageCount {
        self.count(self.first(), Some(until)).await
    }

    /// Counts the messages of one entry whose batch indexes are selected, without those that are aborted or that the
    /// subscription has acknowledged. The number is unknown if the entry cannot be read yet.
    pub async fn count_in_entry(
        &self,
        position: Position,
        is_selected: impl Fn(u32) -> bool,
    ) -> MessageCount {
        if !self.ledgers.holds(position) || self.is_aborted(position) || self.is_acked(position) {
            return MessageCount::default();
        }
        let Ok(Some(entry)) = self.entry(position).await else {
            return MessageCount { messages: 0, is_incomplete: true };
        };
        let size = if entry.summary.marker_type.is_none() { entry.summary.num_messages } else { 0 };
        let is_acknowledged = self.acknowledged(position);
        let unread = (0..size).filter(|index| is_selected(*index) && !is_acknowledged(*index));
        MessageCount { messages: unread.count() as u64, is_incomplete: false }
    }

    #[magnetar_common::boxed]
    async fn count(&self, from: Position, until: Option<Position>) -> MessageCount {
        let aborted = self.aborted.as_deref();
        let cursor = self.cursor.as_ref();
        let mut counted =
            self.counter.count(Selection { ledgers: &self.ledgers, from, until, cursor, aborted }).await;
        let first = self.first_in_log();
        // A cursor that moves into the log, or to its end, passes all that only the compacted ledger has.
        if let Some((compacted, cursor)) = self.compacted_backlog.as_ref().zip(cursor)
            && from <= first
            && until.is_none_or(|until| until > first || until >= self.end())
        {
            let end = if self.ledgers.holds(first) { first } else { after(compacted.horizon()) };
            let before_log = self.counter.count_compacted(compacted, cursor, end).await;
            counted.messages += before_log.messages;
            counted.is_incomplete |= before_log.is_incomplete;
        }
        counted
    }

    /// Returns whether the entry belongs to an aborted transaction, so that no consumer receives it.
    pub fn is_aborted(&self, position: Position) -> bool {
        self.aborted.as_ref().is_some_and(|aborted| aborted.contains(position))
    }

    /// Returns whether the subscription has acknowledged the whole entry.
    pub fn is_acked(&self, position: Position) -> bool {
        self.cursor.as_ref().is_some_and(|cursor| cursor.is_acked(position))
    }

    /// Returns a function that maps a batch index of the entry to whether the subscription has acknowledged
    /// that message.
    pub fn acknowledged(&self, position: Position) -> impl Fn(u32) -> bool + use<> {
        let unacked = self.cursor.as_ref().and_then(|cursor| {
            if cursor.is_acked(position) { Some(Vec::new()) } else { cursor.ack_set_of(position) }
        });
        move |index| {
            unacked.as_ref().is_some_and(|set| {
                set.get(index as usize / 64).is_none_or(|word| word >> (index % 64) & 1 == 0)
            })
        }
    }

    /// Returns some entries from a position on, or none at the end. A corrupt entry is returned with its raw
    /// stored bytes. Cancel-safe.
    #[magnetar_common::boxed]
    pub async fn read(&self, mut from: Position, bytes_max: usize) -> Result<Vec<Entry>, TopicError> {
        if let Some(compacted) = self.compacted_at(from) {
            let mut read =
                compacted.read(from, READ_ENTRIES, bytes_max.min(READ_BYTES)).await.map_err(unreadable)?;
            from = self.first_in_log();
            read.retain(|(position, _)| *position < from);
            if !read.is_empty() {
                return Ok(read.into_iter().map(parse_or_keep).collect());
            }
        }
        let Some(last) = self.readable_up_to else { return Ok(Vec::new()) };
        let read = self.reader.read(from, READ_ENTRIES, bytes_max.min(READ_BYTES), last).await;
        Ok(read.map_err(unreadable)?.into_iter().map(parse_or_keep).collect())
    }

    /// Converts a prefix of the entries, at least one, to Pulsar's format.
    pub async fn convert(&self, entries: &[Entry]) -> Result<Vec<Entry>, TopicError> {
        let has_large = entries.iter().any(|entry| entry.summary.uncompressed_size >= SHARED_BYTES_MIN);
        self.converter
            .convert_for_request(entries, if has_large { Form::Uncompressed } else { Form::Pulsar })
            .await
    }

    #[magnetar_common::boxed]
    pub async fn entry(&self, position: Position) -> Result<Option<Entry>, TopicError> {
        if !self.ledgers.holds(position) || Some(position) > self.readable_up_to {
            return Ok(None);
        }
        Ok(self.finder().read_at_or_after(position).await?.filter(|entry| entry.position == position))
    }

    /// Returns the bytes of an entry in Pulsar's format, whichever protocol has stored it.
    #[magnetar_common::boxed]
    pub async fn converted_entry(&self, position: Position) -> Result<Option<Bytes>, TopicError> {
        let Some(entry) = self.entry(position).await? else { return Ok(None) };
        let mut converted = self.converter.convert_for_request(&[entry], Form::Pulsar).await?;
        Ok(converted.pop().map(|entry| entry.bytes))
    }

    /// Returns the last entry before a position.
    #[magnetar_common::boxed]
    pub async fn entry_before(&self, position: Position) -> Result<Option<Entry>, TopicError> {
        let previous = self.ledgers.previous(position).filter(|_| position > self.first_in_log());
        match (previous, &self.compacted) {
            (Some(previous), _) => self.entry(previous).await,
            (None, Some((compacted, _))) => {
                let read = compacted.before(position.min(self.first_in_log())).await;
                Ok(read.map_err(unreadable)?.map(parse_or_keep))
            }
            (None, None) => Ok(None),
        }
    }

    /// Returns the position of the first entry published at or after `unix_ms`, or [`Self::end`] if there is
    /// none.
    #[magnetar_common::boxed]
    pub async fn since(&self, unix_ms: u64) -> Result<Position, TopicError> {
        if let Some((compacted, _)) = &self.compacted
            && let Some(found) = compacted.find_by_time(unix_ms).await?
            && found < self.first_in_log()
        {
            return Ok(found);
        }
        Ok(self.finder().find_by_time(unix_ms).await?.unwrap_or(self.end()))
    }

    /// Returns the position after the last readable entry.
    pub fn end(&self) -> Position {
        self.readable_up_to.map_or_else(|| self.ledgers.earliest(), MarkDelete::after).next_position()
    }

    fn finder(&self) -> Finder<'_> {
        Finder::new(&self.ledgers, self.reader.clone())
    }
}

fn parse_or_keep((position, stored): (Position, Bytes)) -> Entry {
    match parse(position, stored.clone()) {
        damaged if damaged.bytes.is_empty() => Entry { bytes: stored, ..damaged },
        entry => entry,
    }
}

fn unreadable(error: impl std::error::Error) -> TopicError {
    TopicError::Persistence(error.to_string())
}
