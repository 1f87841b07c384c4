//! Reads a compacted ledger.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use magnetar_broker_message::entry::parse;
use magnetar_ledger::{Client, LedgerError, Reader};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use magnetar_proto_pulsar::entry::split;
use magnetar_proto_pulsar::stamp::Stamp;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;

use super::entry::{self, CompactedEntry};
use super::summary::Summary;
use crate::error::TopicError;

/// Maximum number of read end positions that are cached, usually one per reader. A reader that continues from
/// one needs no binary search.
const ENDS_MAX: usize = 64;

/// Limits of one read that passes lost entries.
const GAP_READ_ENTRIES: u64 = 1_000;
const GAP_READ_BYTES: usize = 64 << 10;

/// Limits of one read while the ledger is counted.
const COUNT_READ_ENTRIES: usize = 4_000;
const COUNT_READ_BYTES: usize = 1 << 20;

/// Maximum batch size for which a bit set of the remaining messages is built. A larger batch can only have
/// got its `compacted_batch_indexes` from its producer, and the bit set could take 256 MiB.
const BIT_SET_MESSAGES_MAX: usize = 1 << 24;

/// A compacted ledger, which replaces the topic's entries up to its horizon. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Compacted(Arc<Inner>);

struct Inner {
    client: Client,
    password: Bytes,
    ledger: LedgerId,
    horizon: Position,
    summary: Summary,
    /// Position of the last expired entry. Reads skip all entries up to it.
    expired: Mutex<Option<Position>>,
    /// The ledger reader. `None` before the first read, and after a failed read so that the ledger is
    /// reopened.
    reader: Mutex<Option<Reader>>,
    /// The end positions of recent reads, each with the id of the next entry in the compacted ledger. The
    /// newest is at the back.
    ends: Mutex<VecDeque<(Position, u64)>>,
}

/// The last message in a compacted ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LastMessage {
    pub position: Position,
    /// Index of the message in its batch, or -1 if the entry is not a batch.
    pub batch_index: i32,
}

/// The prefix of a compacted ledger that has exceeded its retention.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CompactedExpiry {
    /// Position of the last expired entry, and the message index that follows that entry if it has one.
    pub(crate) last: Option<(Position, Option<u64>)>,
    /// Storage time of the first unexpired entry, in ms since 1970.
    pub(crate) next_ms: Option<u64>,
    pub(crate) expired_bytes: u64,
    /// The size of the whole ledger.
    pub(crate) bytes: u64,
}

impl Compacted {
    pub(crate) fn new(
        client: Client,
        password: Bytes,
        ledger: LedgerId,
        horizon: Position,
        summary: Summary,
    ) -> Self {
        Compacted(Arc::new(Inner {
            client,
            password,
            ledger,
            horizon,
            summary,
            expired: Mutex::default(),
            reader: Mutex::default(),
            ends: Mutex::default(),
        }))
    }

    pub(crate) fn ledger(&self) -> LedgerId {
        self.0.ledger
    }

    /// Returns the last topic position that this ledger replaces. Later entries are read from the log.
    pub(crate) fn horizon(&self) -> Position {
        self.0.horizon
    }

    pub(crate) fn summary(&self) -> Summary {
        self.0.summary
    }

    /// Returns whether the ledger was written while the topic was indexed, so that its entries have indexes.
    pub(crate) fn has_indexes(&self) -> bool {
        self.0.summary.end_index.is_some()
    }

    /// Returns the error for a reader by index while [`Self::has_indexes`] is false.
    pub(crate) fn lacks_indexes() -> TopicError {
        TopicError::NotReady("the topic's compacted messages are being given offsets; retry later".into())
    }

    /// Reads the whole ledger, and returns the number of offsets that its entries need.
    pub(crate) async fn count_offsets(&self) -> Result<u64, TopicError> {
        let mut offsets = 0;
        let mut first = 0;
        loop {
            let read = self.read_stored(first, COUNT_READ_ENTRIES, COUNT_READ_BYTES).await;
            let (entries, next) = read.map_err(|error| TopicError::Persistence(error.to_string()))?;
            if entries.is_empty() {
                return Ok(offsets);
            }
            for entry in entries {
                offsets += u64::from(parse(entry.position, entry.bytes).summary.num_messages);
            }
            first = next;
        }
    }

    pub(crate) fn expired(&self) -> Option<Position> {
        *lock(&self.0.expired)
    }

    pub(super) fn expire(&self, last: Position) {
        *lock(&self.0.expired) = Some(last);
    }

    /// Finds the expired entries: those stored before `before_ms`, and those followed by at least
    /// `bytes_kept` bytes.
    pub(crate) async fn expiry(
        &self,
        before_ms: Option<u64>,
        bytes_kept: Option<u64>,
    ) -> Result<CompactedExpiry, TopicError> {
        let find = async {
            let reader = self.reader().await?;
            let length_of = async |count: u64| match count.checked_sub(1) {
                Some(last) => reader.length_at(EntryId(last)).await.inspect_err(|_| self.forget()),
                None => Ok(0),
            };
            let mut count = match before_ms {
                Some(before) => {
                    self.partition_point(|position, bytes| parse(position, bytes).time_ms() < before).await?
                }
                None => 0,
            };
            if let Some(bytes) = bytes_kept {
                // Invariant: the first `count` entries expire, and the first `high` do not all expire.
                let mut high = reader.last_entry().map_or(0, |last| last.0 + 1) + 1;
                while high - count > 1 {
                    let middle = count + (high - count) / 2;
                    if reader.length().saturating_sub(length_of(middle).await?) >= bytes {
                        count = middle;
                    } else {
                        high = middle;
                    }
                }
            }
            let last = self.last_before(count).await?;
            let end_index = |bytes: &Bytes| Some(Stamp::of(bytes)?.index? + 1);
            let next = self.read_entries(count, 1, 1).await?.pop();
            Ok::<_, LedgerError>(CompactedExpiry {
                last: last.map(|(_, entry)| (entry.position, end_index(&entry.bytes))),
                next_ms: next.map(|(position, bytes)| parse(position, bytes).time_ms()),
                expired_bytes: length_of(count).await?,
                bytes: reader.length(),
            })
        };
        find.await.map_err(|error| TopicError::Persistence(error.to_string()))
    }

    /// Reads entries in order, from the first at or after `from`, and returns them with their original topic
    /// positions. Stops after `max_entries` or once `max_bytes` is exceeded. Returns no entries at the end of
    /// the ledger. Cancel-safe.
    pub(crate) async fn read(
        &self,
        from: Position,
        max_entries: usize,
        max_bytes: usize,
    ) -> Result<Vec<(Position, Bytes)>, LedgerError> {
        let from = self.expired().map_or(from, |last| from.max(after(last)));
        let first = match self.continued(from) {
            Some(entry) => entry,
            None => self.first_at_or_after(from).await?,
        };
        self.read_entries(first, max_entries, max_bytes).await
    }

    /// Reads entries like [`Self::read`], from a message index on. It skips the entries that release 0.3.0 or an
    /// earlier one has left without an index.
    pub(crate) async fn read_from_index(
        &self,
        from: u64,
        max_entries: usize,
        max_bytes: usize,
    ) -> Result<Vec<(Position, Bytes)>, LedgerError> {
        let first =
            self.partition_point(|_, stored| Stamp::of(&stored).and_then(|stamp| stamp.index) < Some(from));
        self.read_entries(first.await?, max_entries, max_bytes).await
    }

    /// Reads entries with their original topic positions, from entry id `first` of the compacted ledger on.
    async fn read_entries(
        &self,
        first: u64,
        max_entries: usize,
        max_bytes: usize,
    ) -> Result<Vec<(Position, Bytes)>, LedgerError> {
        let (read, end) = self.read_stored(first, max_entries, max_bytes).await?;
        if let Some(last) = read.last() {
            self.remember(after(last.position), end);
        }
        Ok(read.into_iter().map(|stored| (stored.position, stored.bytes)).collect())
    }

    /// Reads and decodes entries with all their stored fields, including expired entries. Also returns the id after the
    /// last entry that was read. Empty entries stand for lost ones, and are skipped.
    pub(super) async fn read_stored(
        &self,
        first: u64,
        max_entries: usize,
        max_bytes: usize,
    ) -> Result<(Vec<CompactedEntry>, u64), LedgerError> {
        let reader = self.reader().await?;
        let end = reader.last_entry().map_or(0, |last| last.0 + 1);
        let mut entries = Vec::new();
        let mut next = first;
        let mut wanted = max_entries as u64;
        let mut bytes_wanted = max_bytes;
        while entries.is_empty() && next < end {
            let last = end.min(next.saturating_add(wanted)) - 1;
            let read = reader.read(EntryId(next), EntryId(last), bytes_wanted).await;
            for (id, stored) in read.inspect_err(|_| self.forget())? {
                if entries.len() < max_entries {
                    next = id.0 + 1;
                    entries.extend((!stored.is_empty()).then(|| self.decode(id, stored)).transpose()?);
                }
            }
            wanted = wanted.max(GAP_READ_ENTRIES);
            bytes_wanted = bytes_wanted.max(GAP_READ_BYTES);
        }
        Ok((entries, next))
    }

    /// Returns the last entry before a topic position, unless it has expired.
    pub(crate) async fn before(&self, position: Position) -> Result<Option<(Position, Bytes)>, LedgerError> {
        let end = match self.continued(position) {
            Some(entry) => entry,
            None => self.first_at_or_after(position).await?,
        };
        let Some((id, entry)) = self.last_before(end).await? else { return Ok(None) };
        self.remember(entry.position, id.0);
        Ok((Some(entry.position) > self.expired()).then_some((entry.position, entry.bytes)))
    }

    /// Returns the last entry before the id `end` that is not lost, with its id.
    async fn last_before(&self, end: u64) -> Result<Option<(EntryId, CompactedEntry)>, LedgerError> {
        let reader = self.reader().await?;
        for id in (0..end).rev().map(EntryId) {
            let read = reader.read(id, id, 1).await.inspect_err(|_| self.forget())?;
            if let Some((_, stored)) = read.into_iter().find(|(_, stored)| !stored.is_empty()) {
                return self.decode(id, stored).map(|entry| Some((id, entry)));
            }
        }
        Ok(None)
    }

    /// Returns the position of the first message published at or after `unix_ms`.
    pub(crate) async fn find_by_time(&self, unix_ms: u64) -> Result<Option<Position>, TopicError> {
        let expired = self.expired();
        let is_before = |position: Position, bytes: Bytes| {
            Some(position) <= expired || parse(position, bytes).summary.publish_time < unix_ms
        };
        let found = async {
            let first = self.partition_point(is_before).await?;
            self.read_entries(first, 1, 1).await
        };
        let found = found.await.map_err(|error| TopicError::Persistence(error.to_string()))?;
        Ok(found.first().map(|(position, _)| *position))
    }

    /// Returns the last message, or `None` if all messages were compacted away or have expired.
    pub(crate) async fn last(&self) -> Result<Option<LastMessage>, TopicError> {
        let unreadable = |error: LedgerError| TopicError::Persistence(error.to_string());
        let reader = self.reader().await.map_err(unreadable)?;
        let Some(entry) = reader.last_entry() else { return Ok(None) };
        let read = self.last_before(entry.0 + 1).await.map_err(unreadable)?;
        let last = read.filter(|(_, entry)| Some(entry.position) > self.expired());
        Ok(last.map(|(_, entry)| LastMessage {
            position: entry.position,
            batch_index: last_index(&entry.bytes),
        }))
    }

    /// Returns the compacted ledger's entry id of the first entry at or after a topic position.
    async fn first_at_or_after(&self, from: Position) -> Result<u64, LedgerError> {
        self.partition_point(|position, _| position < from).await
    }

    /// Returns the id of the first entry for which `is_before` is false, by binary search. The predicate must
    /// be false for all later entries too.
    async fn partition_point(&self, is_before: impl Fn(Position, Bytes) -> bool) -> Result<u64, LedgerError> {
        let reader = self.reader().await?;
        let mut low = 0;
        let mut high = reader.last_entry().map_or(0, |last| last.0 + 1);
        // Invariant: `is_before` is true for the entries below `low`, and false from `high` on.
        while low < high {
            let middle = low + (high - low) / 2;
            let (mut read, next) = self.read_stored(middle, 1, 1).await?;
            if read.pop().is_some_and(|entry| is_before(entry.position, entry.bytes)) {
                low = next;
            } else {
                high = middle;
            }
        }
        Ok(low)
    }

    fn decode(&self, id: EntryId, stored: Bytes) -> Result<CompactedEntry, LedgerError> {
        entry::decode(stored).map_err(|reason| LedgerError::Unreadable {
            ledger: self.0.ledger,
            entry: id,
            reason: format!("not a valid entry of a compacted ledger: {reason}"),
        })
    }

    async fn reader(&self) -> Result<Reader, LedgerError> {
        if let Some(reader) = lock(&self.0.reader).clone() {
            return Ok(reader);
        }
        let reader = self.0.client.open(self.0.ledger, &self.0.password).await?;
        *lock(&self.0.reader) = Some(reader.clone());
        Ok(reader)
    }

    /// Drops the reader, so that the next read reloads the ledger's metadata. Re-replication may have moved
    /// entries to other bookies.
    fn forget(&self) {
        *lock(&self.0.reader) = None;
    }

    fn continued(&self, from: Position) -> Option<u64> {
        lock(&self.0.ends).iter().rev().find(|(position, _)| *position == from).map(|(_, entry)| *entry)
    }

    fn remember(&self, position: Position, entry: u64) {
        let mut ends = lock(&self.0.ends);
        if ends.iter().any(|(known, _)| *known == position) {
            return;
        }
        if ends.len() >= ENDS_MAX {
            ends.pop_front();
        }
        ends.push_back((position, entry));
    }
}

fn after(position: Position) -> Position {
    Position { entry_id: position.entry_id.next(), ..position }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

/// Returns the index of the last message of a batch that survived compaction, or -1 if the entry is not a
/// batch.
fn last_index(headers_and_payload: &Bytes) -> i32 {
    let Some(metadata) = batch(headers_and_payload) else { return -1 };
    let left = metadata.compacted_batch_indexes.iter().copied().max();
    left.unwrap_or(metadata.num_messages_in_batch() - 1)
}

/// Returns a bit set of the messages of a batch that survived compaction, or `None` if compaction left the
/// batch unchanged. Without this ack set, the C++ client and the clients built on it deliver removed messages
/// as empty ones.
pub(crate) fn surviving_messages(headers_and_payload: &Bytes) -> Option<Vec<u64>> {
    let metadata = batch(headers_and_payload).filter(|found| !found.compacted_batch_indexes.is_empty())?;
    let count = usize::try_from(metadata.num_messages_in_batch())
        .ok()
        .filter(|count| *count <= BIT_SET_MESSAGES_MAX)?;
    let mut left = vec![0; count.div_ceil(64)];
    for index in metadata.compacted_batch_indexes {
        let index = usize::try_from(index).ok()?;
        *left.get_mut(index / 64)? |= 1 << (index % 64);
    }
    Some(left)
}

/// The two fields of `MessageMetadata` that describe a partly compacted batch. Decoding the other fields
/// could take fifty times their size in memory.
#[derive(Message)]
struct BatchMetadata {
    #[prost(int32, optional, tag = "11")]
    num_messages_in_batch: Option<i32>,
    #[prost(int32, repeated, packed = "false", tag = "31")]
    compacted_batch_indexes: Vec<i32>,
}

fn batch(headers_and_payload: &Bytes) -> Option<BatchMetadata> {
    let parts = split(headers_and_payload).ok()?;
    let metadata = BatchMetadata::decode(parts.metadata).ok()?;
    metadata.num_messages_in_batch.is_some().then_some(metadata)
}
