//! [`CursorStore`]: makes a cursor durable. Snapshots go to the cursor's ledger, whose newest record is the
//! state. The cursor's head in the metadata store names that ledger.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use magnetar_common::metadata::{Expect, MetadataError, Op, Value, Version, version_of_put};
use magnetar_common::{layout, topic_name};
use magnetar_ledger::{Event, LedgerError, Reader, Writer};
use magnetar_proto::ids::{EntryId, LedgerId};
use parking_lot::Mutex;

use super::codec;
use super::error::CursorError;
use super::head::Head;
use super::parts::{self, Piece};
use super::snapshot::Snapshot;
use super::state::Cursor;
use crate::managed_ledger::{LedgerList, MlConfig, MlEnv, put_checked, transact_deleting};
use crate::trouble::Trouble;

/// After so many records a new ledger is begun: recovery reads only the last one, but bookies keep them all.
const MAX_RECORDS: u64 = 50_000;
/// Or after so many bytes.
const MAX_LEDGER_BYTES: u64 = 64 << 20;
/// Some millions of acknowledged ranges or partly acknowledged batches; a subscription with more has other troubles.
const MAX_RECORD_BYTES: usize = 128 << 20;
/// A state up to this size is stored in the head when the cursor is closed or taken over, or while there are
/// no bookies for a ledger. A larger one needs a ledger: the metadata store is not made for it. About the
/// thousand ranges that Pulsar stores there.
const MAX_INLINE_BYTES: usize = 32 << 10;

/// Pause after a ledger could not be opened. Meanwhile the state is stored in the head.
const LEDGER_RETRY_DELAY: Duration = Duration::from_secs(10);

static NO_LEDGER: Trouble = Trouble::new("open a ledger for a cursor");
static UNWRITTEN: Trouble = Trouble::new("write to a cursor's ledger");

/// Where a state was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Written {
    /// So many bytes, to bookies.
    Ledger(usize),
    /// To the metadata store, which cannot take many of these.
    Head,
}

/// A cursor as a listing shows it.
#[derive(Clone, Debug)]
pub struct StoredCursor {
    pub name: String,
    pub(super) head: Value,
}

impl StoredCursor {
    /// `child` is the end of its key.
    pub fn new(child: &str, head: Value) -> Result<Self, CursorError> {
        let reason = "its name is not encoded as it should be".to_owned();
        let name = topic_name::decode(child);
        let name = name.ok_or_else(|| CursorError::Corrupt { name: child.to_owned(), reason })?;
        Ok(StoredCursor { name, head })
    }

    /// Since when it has had no consumer, in ms since 1970; `None` if its owner did not close it.
    pub fn unused_since_ms(&self) -> Option<u64> {
        Head::decode(&self.head.bytes).ok()?.unused_since_ms
    }

    /// Its state without taking it over; `None` if that is in its ledger.
    pub fn state(&self, ledgers: &LedgerList) -> Result<Option<Cursor>, CursorError> {
        let corrupt = |reason| CursorError::Corrupt { name: self.name.clone(), reason };
        let head = Head::decode(&self.head.bytes).map_err(corrupt)?;
        let inline = head.snapshot.filter(|_| head.ledger.is_none());
        Ok(inline.map(|snapshot| Cursor::restore(&snapshot, ledgers)))
    }
}

/// The durable side of one cursor. Only one owner's store succeeds in writing: recovery fences the ledger and changes the
/// head, on which every new ledger of an older owner depends.
///
/// One operation at a time. An operation that is dropped early may or may not have happened, and the next one is sound.
pub struct CursorStore {
    env: MlEnv,
    config: MlConfig,
    managed_ledger: String,
    pub(super) name: String,
    key: String,
    /// Of the head.
    version: Version,
    /// The ledger that the head names.
    ledger: Option<LedgerId>,
    /// Its writer, if it takes records: most cursors have none. It is always that of `ledger`.
    writer: Exclusive<Option<Box<Writer>>>,
    /// No bookies took a new ledger: the next try is not before that.
    no_ledger_until: Duration,
    pub(super) properties: BTreeMap<String, String>,
    /// Since when the cursor has had no consumer; written with every head.
    unused_since_ms: Option<u64>,
    /// What its last owner wrote there.
    taken_unused_since_ms: Option<u64>,
    /// When that owner wrote the head, in ms since 1970.
    taken_written_ms: u64,
}

impl CursorStore {
    /// Creates a cursor; durable when this returns. No ledger is made before the first [`Self::persist`].
    pub async fn create(
        env: &MlEnv,
        config: &MlConfig,
        managed_ledger: &str,
        name: &str,
        snapshot: Snapshot,
        properties: BTreeMap<String, String>,
    ) -> Result<Self, CursorError> {
        let mut store = Self::at(env, config, managed_ledger, name);
        store.properties = properties;
        let head = store.head(None, snapshot);
        store.version = env.metadata.put(&store.key, head.encode(), Expect::Missing).await.map_err(
            |error| match error {
                MetadataError::Conflict { .. } => CursorError::Exists(name.to_owned()),
                error => error.into(),
            },
        )?;
        Ok(store)
    }

    /// Where its head lies: that names the topic as well.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// A managed ledger's durable cursors, in the order of their names as stored.
    pub async fn list(env: &MlEnv, managed_ledger: &str) -> Result<Vec<StoredCursor>, CursorError> {
        let prefix = format!("{}/", layout::managed_ledger(managed_ledger));
        let found = env.metadata.scan(&prefix, None, usize::MAX).await?;
        found.into_iter().map(|(key, head)| StoredCursor::new(&key[prefix.len()..], head)).collect()
    }

    /// Makes the snapshot durable, in place of all earlier ones: in the cursor's ledger or, while there are
    /// no bookies for one, in the head if it is small enough. So consumed ledgers can be deleted even if
    /// every disk is full.
    ///
    /// # Errors See [`CursorError::is_final`]. If it is not, this snapshot or an earlier one is durable, and
    /// the call may be repeated.
    pub async fn persist(&mut self, snapshot: Snapshot) -> Result<Written, CursorError> {
        let record = codec::encode(&snapshot);
        let bytes = record.len();
        if record.len() > MAX_RECORD_BYTES {
            return Err(CursorError::TooLarge { name: self.name.clone(), bytes: record.len() });
        }
        if let Some(writer) = self.writer.get_mut().as_mut().filter(|writer| !is_full(writer)) {
            match append(writer, record.clone()).await {
                Ok(()) => {
                    UNWRITTEN.worked();
                    return Ok(Written::Ledger(bytes));
                }
                // If another owner has fenced the ledger, it has changed the head too: writing the next head
                // shows it.
                Err(error) => {
                    UNWRITTEN.failed(self.env.clock.now(), &self.key, &error);
                    *self.writer.get_mut() = None;
                }
            }
        }
        let fits = self.is_small(&snapshot);
        if fits && self.env.clock.now() < self.no_ledger_until {
            return self.write_head(snapshot).await;
        }
        match self.begin_ledger(snapshot.clone(), record, !fits).await {
            Ok(()) => {
                NO_LEDGER.worked();
                Ok(Written::Ledger(bytes))
            }
            Err(CursorError::Ledger(error)) if fits && lacks_bookies(&error) => {
                NO_LEDGER.failed(self.env.clock.now(), &self.key, &error);
                self.no_ledger_until = self.env.clock.now() + LEDGER_RETRY_DELAY;
                self.write_head(snapshot).await
            }
            Err(error) => Err(error),
        }
    }

    /// A ledger for this cursor. Without `patience` it is had at once or not at all: the state can go elsewhere.
    async fn new_ledger(&self, patience: bool) -> Result<Writer, LedgerError> {
        let client = &self.env.ledgers;
        let options = self.config.ledger_options(&self.managed_ledger, Some(&self.name));
        if patience {
            return client.create(options).await;
        }
        let draft = client.draft(client.new_id().await?, options.clone())?;
        match self.env.metadata.transact(vec![draft.put()]).await {
            Ok(versions) => Ok(client.begin(draft, version_of_put(versions.first())?)),
            // The id is taken.
            Err(MetadataError::Conflict { .. }) => client.create(options).await,
            Err(error) => Err(error.into()),
        }
    }

    async fn write_head(&mut self, snapshot: Snapshot) -> Result<Written, CursorError> {
        self.put_head(None, snapshot).await?;
        Ok(Written::Head)
    }

    /// Makes the snapshot durable where the next owner reads it fastest: in the head, if it is small enough.
    /// `unused_since_ms`: since when the cursor has had no consumer.
    pub async fn close(mut self, snapshot: Snapshot, unused_since_ms: u64) -> Result<(), CursorError> {
        self.unused_since_ms = Some(unused_since_ms);
        if self.fits_head(&snapshot) {
            return self.write_last(snapshot).await;
        }
        let version = self.version;
        self.persist(snapshot.clone()).await?;
        if self.version == version {
            // Only the head says since when the cursor has been unused.
            self.put_head(self.ledger, snapshot).await?;
        }
        if let Some(writer) = self.writer.get_mut().take() {
            writer.close().await?;
        }
        Ok(())
    }

    /// Deletes the cursor; durable when this returns. After an error that is not final it may be there or not, and this may be
    /// tried again; any other operation goes on where it is there, and ends with a final error where it is not.
    pub async fn delete(&mut self) -> Result<(), CursorError> {
        *self.writer.get_mut() = None;
        let head = Op::Delete { key: self.key.clone(), expect: Expect::Version(self.version) };
        match transact_deleting(&self.env.metadata, head, self.ledger.as_slice()).await {
            Ok(_) | Err(MetadataError::NotFound { .. }) => {}
            // Deleted by this try, by an earlier one whose answer was lost, or by another owner.
            Err(error) => match (self.env.metadata.get(&self.key).await, error) {
                (Ok(None), _) => {}
                (Ok(Some(_)), MetadataError::Conflict { .. }) => {
                    return Err(CursorError::Fenced(self.name.clone()));
                }
                (_, error) => return Err(error.into()),
            },
        }
        self.ledger = None;
        Ok(())
    }

    /// Deletes a cursor that is not open, whatever its state, unless an owner has taken it over since it was
    /// listed. A missing one is no error.
    pub async fn remove(
        env: &MlEnv,
        config: &MlConfig,
        managed_ledger: &str,
        found: StoredCursor,
    ) -> Result<(), CursorError> {
        let mut store = Self::at(env, config, managed_ledger, &found.name);
        match store.take_head(found.head) {
            Ok(head) => store.ledger = head.ledger,
            // Its ledger, if there is one, is an orphan then.
            Err(CursorError::Corrupt { .. }) => {}
            Err(error) => return Err(error),
        }
        store.delete().await
    }

    pub(super) fn at(env: &MlEnv, config: &MlConfig, managed_ledger: &str, name: &str) -> Self {
        Self {
            env: env.clone(),
            config: config.clone(),
            managed_ledger: managed_ledger.to_owned(),
            name: name.to_owned(),
            key: layout::cursor(managed_ledger, name),
            version: Version(0),
            ledger: None,
            writer: Exclusive::default(),
            no_ledger_until: Duration::ZERO,
            properties: BTreeMap::new(),
            unused_since_ms: None,
            taken_unused_since_ms: None,
            taken_written_ms: 0,
        }
    }

    /// Since when the cursor had no consumer when it was taken over, in ms since 1970: until now, if its last
    /// owner did not close it.
    pub fn unused_since_ms(&self) -> u64 {
        self.taken_unused_since_ms.unwrap_or_else(|| self.env.clock.unix_ms())
    }

    pub fn taken_written_ms(&self) -> u64 {
        self.taken_written_ms
    }

    /// Has the head say since when the cursor has had no consumer, or with `None` nothing about it. Durable when this returns.
    pub async fn record_unused(
        &mut self,
        since_ms: Option<u64>,
        snapshot: Snapshot,
    ) -> Result<(), CursorError> {
        self.unused_since_ms = since_ms;
        self.change_properties(self.properties.clone(), snapshot).await
    }

    pub(super) async fn load_head(&mut self) -> Result<Head, CursorError> {
        let found = self.env.metadata.get(&self.key).await?;
        self.take_head(found.ok_or_else(|| CursorError::NotFound(self.name.clone()))?)
    }

    pub(super) fn take_head(&mut self, value: Value) -> Result<Head, CursorError> {
        self.version = value.version;
        Head::decode(&value.bytes).map_err(|reason| self.corrupt(reason))
    }

    pub(super) async fn recover_snapshot(&mut self, head: Head) -> Result<Snapshot, CursorError> {
        self.properties = head.properties;
        self.ledger = head.ledger;
        self.taken_unused_since_ms = head.unused_since_ms;
        self.taken_written_ms = head.last_active_ms;
        let recorded = match head.ledger {
            None => None,
            Some(id) => self.last_record(id).await?,
        };
        recorded.or(head.snapshot).ok_or_else(|| self.corrupt("there is no position".into()))
    }

    /// `None` if the ledger has no records or is gone: then the head's position, which is older, must do. Messages
    /// acknowledged since are delivered again.
    async fn last_record(&self, id: LedgerId) -> Result<Option<Snapshot>, CursorError> {
        let reader = match self.env.ledgers.recover(id, &self.config.password).await {
            Ok(reader) => reader,
            Err(LedgerError::NoSuchLedger(_)) => {
                tracing::warn!(cursor = self.name, ledger = %id, "a cursor's ledger is gone: falling back");
                return Ok(None);
            }
            Err(error) => return Err(error.into()),
        };
        match self.newest_record(&reader).await? {
            Some(record) => codec::decode(&record).map(Some).map_err(|reason| self.corrupt(reason)),
            None => Ok(None),
        }
    }

    /// The newest complete record. One that a crash cut short was never confirmed.
    async fn newest_record(&self, reader: &Reader) -> Result<Option<Bytes>, CursorError> {
        let mut end = reader.last_entry();
        while let Some(last) = end {
            let (index, complete) = match self.pieces(reader, last, last).await?.pop() {
                Some(Piece::Whole(record)) => return Ok(Some(record)),
                Some(Piece::Part { index, count, .. }) => (u64::from(index), index + 1 == count),
                None => return Err(self.corrupt("its last record is missing".into())),
            };
            let first = last.0.checked_sub(index).map(EntryId);
            let first = first.ok_or_else(|| self.corrupt("a record has no beginning".into()))?;
            if complete {
                let record = parts::join(self.pieces(reader, first, last).await?);
                return record.map(Some).map_err(|reason| self.corrupt(reason));
            }
            end = first.prev();
        }
        Ok(None)
    }

    async fn pieces(
        &self,
        reader: &Reader,
        first: EntryId,
        last: EntryId,
    ) -> Result<Vec<Piece>, CursorError> {
        let entries = reader.read(first, last, usize::MAX).await?;
        let pieces = entries.into_iter().map(|(_, entry)| parts::parse(entry));
        pieces.collect::<Result<_, _>>().map_err(|reason| self.corrupt(reason))
    }

    /// Writes the head, with the state in it if it fits, and lets go of the ledger then. The head is written even if
    /// nothing has changed: its new version keeps an older owner from writing it.
    pub(super) async fn write_last(&mut self, snapshot: Snapshot) -> Result<(), CursorError> {
        let fits = self.fits_head(&snapshot);
        let ledger = self.ledger.filter(|_| !fits);
        self.put_head(ledger, snapshot).await?;
        if fits {
            *self.writer.get_mut() = None;
        }
        Ok(())
    }

    /// Writes the record to a new ledger, then the head that names the ledger. So there is always a valid
    /// state.
    async fn begin_ledger(
        &mut self,
        snapshot: Snapshot,
        record: Bytes,
        patience: bool,
    ) -> Result<(), CursorError> {
        let mut writer = self.new_ledger(patience).await?;
        let id = writer.id();
        let named = match append(&mut writer, record).await {
            Ok(()) => self.put_head(Some(id), snapshot).await,
            Err(error) => Err(error.into()),
        };
        if let Err(error) = named {
            // When it is unknown whether the head names the ledger, the ledger must stay.
            if !matches!(error, CursorError::Metadata(_)) {
                self.delete_ledger(id).await;
            }
            return Err(error);
        }
        *self.writer.get_mut() = Some(Box::new(writer));
        Ok(())
    }

    /// Keeps these properties with the cursor from now on; durable when this returns.
    pub async fn change_properties(
        &mut self,
        properties: BTreeMap<String, String>,
        snapshot: Snapshot,
    ) -> Result<(), CursorError> {
        if self.ledger.is_none() && !self.is_small(&snapshot) {
            self.persist(snapshot.clone()).await?;
        }
        let before = std::mem::replace(&mut self.properties, properties);
        let changed = self.put_head(self.ledger, snapshot).await;
        if changed.is_err() {
            self.properties = before;
        }
        changed
    }

    /// Writes a head that names this ledger, and deletes the previous one in the same transaction.
    async fn put_head(&mut self, ledger: Option<LedgerId>, snapshot: Snapshot) -> Result<(), CursorError> {
        let head = self.head(ledger, snapshot).encode();
        let (metadata, clock) = (self.env.metadata.clone(), self.env.clock.clone());
        let (name, key) = (self.name.clone(), self.key.clone());
        let dropped = self.ledger.filter(|_| self.ledger != ledger);
        self.version =
            put_checked(metadata, clock, name, key, head, self.version, Vec::from_iter(dropped)).await?;
        self.ledger = ledger;
        Ok(())
    }

    async fn delete_ledger(&self, id: LedgerId) {
        match self.env.ledgers.delete(id).await {
            Ok(()) | Err(LedgerError::NoSuchLedger(_)) => {}
            Err(error) => {
                tracing::warn!(cursor = self.name, ledger = %id, %error, "delete a cursor's ledger: it stays as an orphan");
            }
        }
    }

    fn head(&self, ledger: Option<LedgerId>, snapshot: Snapshot) -> Head {
        Head {
            ledger,
            snapshot: Some(snapshot),
            properties: self.properties.clone(),
            last_active_ms: self.env.clock.unix_ms(),
            unused_since_ms: self.unused_since_ms,
        }
    }

    /// Whether the head is as good a place as a ledger. With partly acknowledged batches it is not: Pulsar's broker writes them
    /// there and does not read them.
    fn fits_head(&self, snapshot: &Snapshot) -> bool {
        snapshot.batches.is_empty() && self.is_small(snapshot)
    }

    /// The head knows only the longer form of ranges, so it is measured itself, unless the shorter one is too long.
    fn is_small(&self, snapshot: &Snapshot) -> bool {
        codec::encode(snapshot).len() <= MAX_INLINE_BYTES
            && self.head(None, snapshot.clone()).encode().len() <= MAX_INLINE_BYTES
    }

    /// Writes all parts of a large record but the last one, as a crash would leave it.
    #[cfg(test)]
    pub(super) async fn append_torn(&mut self, snapshot: Snapshot) {
        let mut parts = parts::split(codec::encode(&snapshot));
        parts.pop().expect("a record has a part");
        let writer = self.writer.get_mut().as_mut().expect("a ledger is open");
        for part in parts {
            append_entry(writer, part).await.expect("appended");
        }
    }

    fn corrupt(&self, reason: String) -> CursorError {
        CursorError::Corrupt { name: self.name.clone(), reason }
    }
}

/// A value that only its owner reaches, by `&mut`. Makes the whole `Sync`; never locked.
#[derive(Default)]
struct Exclusive<T>(Mutex<T>);

impl<T> Exclusive<T> {
    fn get_mut(&mut self) -> &mut T {
        self.0.get_mut()
    }
}

/// Whether other bookies, or the same ones later, would have taken it.
fn lacks_bookies(error: &LedgerError) -> bool {
    use LedgerError::{Busy, NotEnoughBookies, Placement, TooFewRegistered};
    matches!(error, TooFewRegistered { .. } | Placement(_) | NotEnoughBookies { .. } | Busy { .. })
}

fn is_full(writer: &Writer) -> bool {
    writer.last_add_pushed().is_some_and(|last| last.0 + 1 >= MAX_RECORDS)
        || writer.length() >= MAX_LEDGER_BYTES
}

/// Returns when the record is durable. One part is under way at a time: the writer does not bound what is.
async fn append(writer: &mut Writer, record: Bytes) -> Result<(), LedgerError> {
    for entry in parts::split(record) {
        append_entry(writer, entry).await?;
    }
    Ok(())
}

async fn append_entry(writer: &mut Writer, entry: Bytes) -> Result<(), LedgerError> {
    let id = writer.append(entry).map_err(|refused| refused.error)?;
    while writer.last_add_confirmed().is_none_or(|last| last < id) {
        if let Event::Failed(error) = writer.next().await {
            return Err(error);
        }
    }
    Ok(())
}
