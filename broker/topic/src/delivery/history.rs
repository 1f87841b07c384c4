//! What a topic has stored at one moment, read beside its task: no cursor moves, and no ledger is kept for it.

use bytes::Bytes;
use magnetar_broker_log::cursor::Cursor;
use magnetar_broker_log::managed_ledger::{LedgerList, MarkDelete, MlReader};
use magnetar_broker_message::Entry;
use magnetar_proto::ids::Position;

use super::Finder;
use crate::error::TopicError;

/// Read at a time. Their checksums are verified on a thread that serves messages.
const READ_BYTES: usize = 512 << 10;
const READ_ENTRIES: usize = 4_000;

pub struct History {
    reader: MlReader,
    ledgers: LedgerList,
    readable_up_to: Option<Position>,
    /// Of the subscription whose backlog alone is of interest.
    cursor: Option<Cursor>,
}

impl History {
    pub(crate) fn new(
        reader: MlReader,
        ledgers: LedgerList,
        readable_up_to: Option<Position>,
        cursor: Option<Cursor>,
    ) -> Self {
        History { reader, ledgers, readable_up_to, cursor }
    }

    pub fn ledgers(&self) -> &LedgerList {
        &self.ledgers
    }

    /// Nothing before it is of interest.
    pub fn first(&self) -> Position {
        self.ledgers.next_after(self.cursor.as_ref().map_or(self.ledgers.earliest(), Cursor::mark_delete))
    }

    /// Entries at or after a position.
    pub fn left_from(&self, position: Position) -> u64 {
        self.ledgers
            .count_after(MarkDelete { ledger_id: position.ledger_id, entry: position.entry_id.prev() })
    }

    /// Whether the subscription has acknowledged all of an entry.
    pub fn is_acked(&self, position: Position) -> bool {
        self.cursor.as_ref().is_some_and(|cursor| cursor.is_acked(position))
    }

    /// Tells of each message of an entry, by its index, whether the subscription has acknowledged it.
    pub fn acknowledged(&self, position: Position) -> impl Fn(u32) -> bool + use<> {
        let unacked = self.cursor.as_ref().and_then(|cursor| match cursor.is_acked(position) {
            true => Some(Vec::new()),
            false => cursor.ack_set_of(position),
        });
        move |index| {
            unacked.as_ref().is_some_and(|set| {
                set.get(index as usize / 64).is_none_or(|word| word >> (index % 64) & 1 == 0)
            })
        }
    }

    /// Some entries from a position on, as they are stored; none at the end. Cancel-safe.
    pub async fn read(&self, from: Position, bytes_max: usize) -> Result<Vec<(Position, Bytes)>, TopicError> {
        let Some(last) = self.readable_up_to else { return Ok(Vec::new()) };
        let read = self.reader.read(from, READ_ENTRIES, bytes_max.min(READ_BYTES), last).await;
        read.map_err(|error| TopicError::Persistence(error.to_string()))
    }

    pub async fn entry(&self, position: Position) -> Result<Option<Entry>, TopicError> {
        if !self.ledgers.holds(position) || Some(position) > self.readable_up_to {
            return Ok(None);
        }
        Ok(self.finder().read_at_or_after(position).await?.filter(|entry| entry.position == position))
    }

    /// The first entry published at or after `unix_ms`, or else the place behind the last one.
    pub async fn since(&self, unix_ms: u64) -> Result<Position, TopicError> {
        Ok(self.finder().find_by_time(unix_ms).await?.unwrap_or(self.end()))
    }

    /// Returns the position behind the last readable entry.
    pub fn end(&self) -> Position {
        self.readable_up_to.map_or_else(|| self.ledgers.earliest(), MarkDelete::after).next_position()
    }

    fn finder(&self) -> Finder<'_> {
        Finder::beside(&self.ledgers, self.reader.clone())
    }
}
