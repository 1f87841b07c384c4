//! Persists snapshots of a topic's transaction table in a cursor, and rebuilds the table after a load.
//!
//! The cursor's mark-delete position stays before the snapshot's position and before every open entry, so it keeps
//! the ledgers that the replay and the open transactions need.

use std::collections::BTreeMap;
use std::time::Duration;

use magnetar_broker_log::cursor::{Cursor, CursorStore, MarkDelete};
use magnetar_broker_message::Format;
use magnetar_broker_message::entry::parse;
use magnetar_proto_base::ids::Position;
use magnetar_proto_kafka_batch::batch::Header;
use magnetar_proto_pulsar::stamp::Stamp;
use magnetar_proto_pulsar::transaction_stamp::TransactionStamp;

use super::table::FirstEntry;
use super::{Fingerprint, Outcome, ProducerEpoch, Table, TransactionId, Transactions, snapshot};
use crate::actor::Topic;
use crate::error::TopicError;
use crate::index::Locator;
use crate::operation::Operation;
use crate::request::Name;
use crate::state::TopicState;
use crate::subscription::{Durability, PendingWrite};

pub(crate) const CURSOR: &str = "__magnetar_transactions";

/// The topic property that stores the end of the log before the first transaction, as `ledger:entry`. Only later
/// stamps are trusted, because earlier releases stored any stamp that a client sent.
///
/// The property is written under the topic's fencing, so it also tells a new owner that the cursor must exist.
pub(crate) const SINCE_PROPERTY: &str = "magnetar.transactions-since";

/// The topic property that says that a transaction has acknowledged messages. Backups need it.
pub(crate) const ACKS_PROPERTY: &str = "magnetar.transactional-acks";

/// Number of entries after which a snapshot is due; `SNAPSHOT_BYTES` is the limit in bytes. They bound the replay.
const SNAPSHOT_ENTRIES: u64 = 10_000;
const SNAPSHOT_BYTES: usize = 16 << 20;

/// Minimum delay between an entry and the snapshot that releases its ledger. A large snapshot waits one more
/// second for every `BYTES_PER_SECOND` bytes.
const SNAPSHOT_DELAY: Duration = Duration::from_secs(5);
const BYTES_PER_SECOND: usize = 16 << 10;

/// Maximum number of entries per read of the replay. `REPLAY_BYTES` limits their size.
const REPLAY_ENTRIES: usize = 4_000;
const REPLAY_BYTES: usize = 4 << 20;

/// Size of a snapshot at which the topic accepts no further transactions. It holds about 250 million aborted entries.
const SNAPSHOT_BYTES_MAX: usize = 32 << 20;

pub(super) struct Storage {
    cursor: Cursor,
    durability: Durability,
    /// The last entry that has been applied to the table.
    applied: Option<Position>,
    /// Number of entries since the last snapshot, and their bytes.
    entries: u64,
    bytes: usize,
    snapshot_at: Option<Duration>,
}

impl Storage {
    pub(super) fn deadline(&self) -> Option<Duration> {
        self.snapshot_at.into_iter().chain(self.durability.deadline()).min()
    }

    fn is_snapshot_due(&self, now: Duration) -> bool {
        // The second condition keeps snapshots from adding more than a quarter to the written bytes.
        let is_long = self.entries >= SNAPSHOT_ENTRIES || self.bytes >= SNAPSHOT_BYTES;
        (is_long && self.bytes >= 4 * self.cursor.attachment().len())
            || self.snapshot_at.is_some_and(|at| at <= now)
    }
}

impl Transactions {
    pub(super) fn has_storage(&self) -> bool {
        self.storage.is_some()
    }

    /// Returns whether the positions of the aborted entries have reached their limit.
    pub(super) fn is_full(&self) -> bool {
        self.storage.as_ref().is_some_and(|storage| storage.cursor.attachment().len() >= SNAPSHOT_BYTES_MAX)
    }

    /// Counts a durable entry of any kind towards the next snapshot. The table must already include it.
    pub(crate) fn note_applied(&mut self, position: Position, bytes: usize, now: Duration) {
        let Some(storage) = &mut self.storage else { return };
        storage.applied = Some(position);
        storage.entries += 1;
        storage.bytes += bytes;
        let size_delay = Duration::from_secs((storage.cursor.attachment().len() / BYTES_PER_SECOND) as u64);
        storage.snapshot_at.get_or_insert(now + SNAPSHOT_DELAY + size_delay);
    }

    pub(crate) fn cursor(&self) -> Option<&Cursor> {
        self.storage.as_ref().map(|storage| &storage.cursor)
    }

    pub(crate) fn durability_mut(&mut self) -> Option<&mut Durability> {
        self.storage.as_mut().map(|storage| &mut storage.durability)
    }

    /// Writes the cursor's final state. The caller takes a last snapshot first, so that the next load replays nothing.
    pub(crate) async fn close(self, closing_since: Duration) -> Result<(), TopicError> {
        match self.storage {
            Some(storage) => storage.durability.close(&storage.cursor, closing_since).await,
            None => Ok(()),
        }
    }
}

impl TopicState {
    /// Returns the position after which the transactions need the log, or `None` if they need none of it.
    pub(crate) fn transactions_mark(&self) -> Option<MarkDelete> {
        Some(self.transactions.as_ref()?.storage.as_ref()?.durability.durable_mark_delete())
    }

    /// Takes a snapshot of the transaction table into its cursor, without writing the cursor.
    pub(crate) fn snapshot_transactions(&mut self) {
        let stable = self.readable_up_to();
        let Some(Transactions { table, storage: Some(storage), .. }) = self.transactions.as_deref_mut()
        else {
            return;
        };
        storage.entries = 0;
        storage.bytes = 0;
        storage.snapshot_at = None;
        let Some(applied) = storage.applied else { return };
        storage.cursor.set_attachment(snapshot::encode(table, applied));
        if let Some(stable) = stable {
            storage.cursor.ack_cumulative(stable.min(applied), None, self.log.ledgers());
        }
    }

    pub(crate) fn write_transactions_snapshot(&mut self) -> PendingWrite {
        self.snapshot_transactions();
        let now = self.now();
        let durability = self.transactions.as_mut().and_then(|transactions| transactions.durability_mut());
        durability.map_or(PendingWrite::NONE, |durability| durability.write_now(now))
    }

    /// Marks the topic as one that transactions use. That must be durable before the first acknowledgement in one.
    pub(super) fn note_transactional_acks(&mut self) -> Result<(), TopicError> {
        let ml = self.log.stored_mut()?;
        if !crate::uses_transactions(ml.properties()) {
            ml.set_property_in_background(ACKS_PROPERTY, Some("1".to_owned()));
        }
        Ok(())
    }

    /// Returns the place at which a new cursor of the transactions starts.
    fn first_transactions_mark(&self) -> Result<MarkDelete, TopicError> {
        Ok(self.trusted_since()?.max(self.log.ledgers().earliest()))
    }

    /// Creates the cursor while the topic is loaded, because an earlier owner has failed after it stored the property.
    async fn replace_missing_cursor(&mut self) -> Result<(CursorStore, Cursor), TopicError> {
        let snapshot = Cursor::new(self.first_transactions_mark()?).snapshot();
        // This leaves no pending write of the record, for which nobody would poll the log.
        let checked = self.log.stored_mut()?.check_owner().await;
        checked.map_err(|error| self.on_owner_error(&error))?;
        let mut owner = self.owner()?;
        let added = owner.add_cursor(&self.env.config, CURSOR, snapshot, Default::default()).await;
        let added = added
            .map_err(|error| TopicError::NotReady(format!("could not create cursor {CURSOR}: {error}")))?;
        let (store, cursor, _) = added.cursor.restore(self.log.ledgers());
        Ok((store, cursor))
    }

    fn attach_storage(&mut self, store: CursorStore, cursor: Cursor, applied: Option<Position>) {
        let is_behind = applied.is_some_and(|last| !cursor.mark_delete().covers(last));
        let snapshot_at = is_behind.then(|| self.now() + SNAPSHOT_DELAY);
        let durability = Durability::new(store, cursor.mark_delete());
        self.transactions().storage =
            Some(Storage { cursor, durability, applied, entries: 0, bytes: 0, snapshot_at });
    }

    fn trusted_since(&self) -> Result<MarkDelete, TopicError> {
        let text = self.log.stored()?.property(SINCE_PROPERTY).unwrap_or_default();
        let parsed = text
            .split_once(':')
            .and_then(|(ledger, entry)| MarkDelete::from_wire(ledger.parse().ok()?, entry.parse().ok()?));
        parsed.ok_or_else(|| {
            TopicError::Metadata(format!("the topic property {SINCE_PROPERTY} is invalid: {text:?}"))
        })
    }

    /// Rebuilds the transaction table from the snapshot in `found` and from the log. It must run before anything is
    /// delivered. Without a usable snapshot, the whole log since the first transaction is replayed.
    pub(crate) async fn recover_transactions(
        &mut self,
        found: Option<(CursorStore, Cursor)>,
    ) -> Result<(), TopicError> {
        if self.log.stored().ok().is_none_or(|ml| ml.property(SINCE_PROPERTY).is_none()) {
            // A cursor without the property is left over from a deleted topic of the same name.
            let Some((mut store, _)) = found else { return Ok(()) };
            return store.delete().await.map_err(|error| TopicError::Metadata(error.to_string()));
        }
        let (store, cursor) = match found {
            Some(found) => found,
            None => self.replace_missing_cursor().await?,
        };
        let mut mark = self.trusted_since()?;
        let table = &mut self.transactions.get_or_insert_default().table;
        if !cursor.attachment().is_empty() {
            match snapshot::restore(table, cursor.attachment()) {
                Ok(last) => mark = mark.max(last.into()),
                Err(error) => {
                    tracing::warn!(topic = %self.name, %error, "could not read the snapshot of the transactions; rebuilding it from the log")
                }
            }
        }
        let ml = self.log.stored()?;
        let list = ml.ledgers();
        let reader = ml.reader().with_expired();
        let mut from = list.next_after(mark);
        while let Some(last) = list.last_confirmed().filter(|last| from <= *last) {
            let read = reader.read(from, REPLAY_ENTRIES, REPLAY_BYTES, last).await.map_err(|error| {
                TopicError::NotReady(format!("could not read the log to recover its transactions: {error}"))
            })?;
            let Some((end, _)) = read.last() else { break };
            from = list.next_valid(*end);
            for (position, stored) in read {
                replay(table, position, stored);
            }
        }
        self.attach_storage(store, cursor, self.log.last_confirmed());
        self.update_stable_position();
        Ok(())
    }

    /// Returns a search for the first index of each open transaction that began before the topic was indexed.
    pub(crate) fn unlocated_transactions(&self) -> Option<FirstIndexSearch> {
        let firsts = self.transactions.as_ref()?.table.open.values().filter_map(|open| open.first.as_ref());
        let mut positions =
            Vec::from_iter(firsts.filter(|first| first.index.is_none()).map(|first| first.position));
        positions.sort_unstable();
        Some(FirstIndexSearch { locator: Locator::new(self.log.stored().ok()?)?, positions })
    }

    pub(crate) fn set_first_indexes(&mut self, found: BTreeMap<Position, u64>) {
        for first in self.transactions().table.open.values_mut().filter_map(|open| open.first.as_mut()) {
            first.index = first.index.or_else(|| found.get(&first.position).copied());
        }
        self.update_stable_position();
    }
}

pub(crate) struct FirstIndexSearch {
    locator: Locator,
    /// The first entries of the transactions, in ascending order.
    positions: Vec<Position>,
}

impl FirstIndexSearch {
    pub(crate) async fn run(self) -> Result<BTreeMap<Position, u64>, TopicError> {
        let mut found = BTreeMap::new();
        let mut known = None;
        for position in self.positions {
            let index = match position.entry_id.prev() {
                Some(entry_id) => {
                    known = Some(self.locator.locate(Position { entry_id, ..position }, known).await?);
                    known.map(|previous| previous.end_index)
                }
                None => {
                    self.locator.ledgers().get(position.ledger_id).and_then(|info| Some(info.indexes?.first))
                }
            };
            found.extend(index.map(|index| (position, index)));
        }
        Ok(found)
    }
}

impl Operation {
    /// Makes sure that entries of transactions can be stored and recovered.
    pub(super) async fn prepare_transaction_storage(&self) -> Result<(), TopicError> {
        let note = self.record(|Topic { state, .. }| {
            if state.transactions().has_storage() {
                return Ok(None);
            }
            let ml = state.log.stored_mut()?;
            if ml.property(SINCE_PROPERTY).is_none() {
                ml.set_property_in_background(SINCE_PROPERTY, Some(ml.latest().to_string()));
            }
            state.first_transactions_mark().map(Some)
        });
        let Some(mark) = note.await? else { return Ok(()) };
        let added = self.add_cursor(CURSOR, &Cursor::new(mark), Default::default()).await?;
        self.step(|Topic { state, .. }| {
            let (store, cursor, _) = added.cursor.restore(state.log.ledgers());
            state.attach_storage(store, cursor, state.log.last_confirmed());
            Ok(())
        })
        .await
    }
}

fn replay(table: &mut Table, position: Position, stored: bytes::Bytes) {
    let Some(stamp) = TransactionStamp::of(&stored) else { return };
    let id = TransactionId { coordinator: stamp.coordinator, number: stamp.number };
    if let Some(is_committed) = stamp.is_committed {
        let outcome = if is_committed { Outcome::Committed } else { Outcome::Aborted };
        return table.confirm_marker(id, outcome, Some(position));
    }
    let is_indexed = Stamp::of(&stored).is_some_and(|stamp| stamp.index.is_some());
    let entry = parse(position, stored);
    if !table.has_entries(id) {
        let header = Header::read(&entry.bytes).ok().filter(|_| entry.format == Format::Kafka);
        let producer = header.as_ref().and_then(ProducerEpoch::of);
        table.note_entry(id, FirstEntry { position, index: is_indexed.then_some(entry.index), producer });
    }
    if let Some(fingerprint) = Fingerprint::of(&entry.bytes, &entry.summary) {
        table.note_fingerprint(id, position, fingerprint);
    }
    table.confirm_entry(id, position);
}

impl ProducerEpoch {
    /// Returns the producer of a Kafka batch, if the batch names one.
    pub fn of(header: &Header) -> Option<ProducerEpoch> {
        header
            .sequence
            .map(|sequence| ProducerEpoch { producer_id: sequence.producer_id, epoch: sequence.epoch })
    }
}

impl Topic {
    pub(crate) fn snapshot_if_due(&mut self) {
        let now = self.state.now();
        let storage = self.state.transactions.as_ref().and_then(|transactions| transactions.storage.as_ref());
        let Some(is_due) = storage.map(|storage| storage.is_snapshot_due(now)) else { return };
        if is_due {
            // Readers may still find entries of deleted ledgers in the tail cache, or in what they have read ahead.
            let stored = self
                .state
                .log
                .ledgers()
                .next_after(MarkDelete::before(magnetar_proto_base::ids::LedgerId(0)));
            let in_memory = [self.subscriptions.lowest_read_position(), self.state.cache.first_position()];
            let needed = in_memory.into_iter().flatten().fold(stored, Position::min);
            self.state.transactions().table.drop_aborted_before(needed.ledger_id);
            self.state.snapshot_transactions();
        }
        let Some(Transactions { storage: Some(storage), .. }) = self.state.transactions.as_deref_mut() else {
            return;
        };
        if is_due {
            storage.durability.changed(None, now);
        }
        if storage.durability.deadline().is_some_and(|at| at <= now) {
            storage.durability.write_if_due(&storage.cursor, &Name::from(CURSOR), &self.state.events, now);
        }
    }
}
