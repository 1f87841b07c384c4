//! Persists a cursor. See [`CursorStore`].
//!
//! Snapshots are appended to the cursor's ledger, whose newest record is the current state, or for a large cursor
//! its latest changes. The cursor's head, which is its record in the metadata store, points to that ledger.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, pending, ready};
use magnetar_common::crash_points::{self, CrashPoint};
use magnetar_common::format_version::{self, FormatVersion};
use magnetar_common::metadata::{Expect, MetadataError, Op, Value, Version, version_of_put};
use magnetar_common::{layout, topic_name};
use magnetar_ledger::{Draft, LedgerEnd, LedgerError, Writer};
use magnetar_proto_base::ids::LedgerId;
use parking_lot::Mutex;

use super::bookie_timeout::BookieTimeout;
use super::changes::Record;
use super::codec;
use super::error::{CursorError, DecodeError};
use super::head::Head;
use super::records::{self, RecordWriter};
use super::repeating::Failures;
use super::snapshot::Snapshot;
use super::state::Cursor;
use crate::failure_log::FailureLog;
use crate::managed_ledger::{
    CheckedPut, LedgerList, MarkDelete, MlConfig, MlEnv, MlError, Owner, transact_deleting,
};

/// Maximum size of an encoded cursor state. Fits several million acknowledged ranges or partly acknowledged
/// batches.
const MAX_RECORD_BYTES: usize = 128 << 20;
/// Maximum size of a state that is stored in the metadata store instead of a ledger. That happens when the
/// cursor is closed or taken over, and while too few bookies are available. The metadata store is not suited
/// to larger values. The size roughly matches Pulsar's limit of 1,000 ranges.
const MAX_INLINE_BYTES: usize = 32 << 10;
/// Lower bound for the encoded size of one acknowledged range or partly acknowledged batch in the head.
const HOLE_BYTES_MIN: usize = 8;
/// Maximum size of a state that a closing cursor stores in the metadata store because its bookies are slow. It is below
/// the size of a request that etcd accepts.
const MAX_FINAL_RECORD_BYTES: usize = 1 << 20;

/// Backoff after a cursor ledger could not be created. Meanwhile the state is written to the metadata store.
const LEDGER_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Interval at which a large cursor reads the cluster's format version, until that allows records of changes.
const FORMAT_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for that read. An outage of the metadata store must not hold up a write to the bookies.
const FORMAT_CHECK_TIMEOUT: Duration = Duration::from_millis(200);

static CREATE_FAILURES: FailureLog = FailureLog::new("create a cursor ledger");
static WRITE_FAILURES: FailureLog = FailureLog::new("write to a cursor ledger");

/// The place to which a cursor's state was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Written {
    /// The state was written to the cursor's ledger. The value is the record size in bytes.
    Ledger(usize),
    /// The state was written to the metadata store, which cannot sustain a high rate of such writes.
    Head,
}

/// A cursor's name and raw record, as listed from the metadata store.
#[derive(Clone, Debug)]
pub struct StoredCursor {
    pub name: String,
    pub(super) head: Value,
}

impl StoredCursor {
    /// Creates the value from a listed record. `child` is the last component of the record's key, which is
    /// the URL-encoded cursor name.
    pub fn new(child: &str, head: Value) -> Result<Self, CursorError> {
        let name = topic_name::decode(child).ok_or_else(|| DecodeError::InvalidName.for_cursor(child))?;
        Ok(StoredCursor { name, head })
    }

    /// Returns the time since which the cursor has had no consumer, in ms since the Unix epoch, or `None` if
    /// its owner did not record that.
    pub fn unused_since_ms(&self) -> Option<u64> {
        Head::decode(&self.head.bytes).ok()?.unused_since_ms
    }

    /// Returns the properties of the cursor's subscription.
    pub fn properties(&self) -> BTreeMap<String, String> {
        Head::decode(&self.head.bytes).map(|head| head.properties).unwrap_or_default()
    }

    /// Returns the cursor's own ledgers, or `None` if its record is corrupt.
    pub(crate) fn ledgers(&self) -> Option<Vec<LedgerId>> {
        let head = Head::decode(&self.head.bytes).ok()?;
        Some(head.ledger.into_iter().chain(head.next_ledger).collect())
    }

    /// Returns the operation that deletes the cursor's record, unless it has changed since it was listed.
    pub(crate) fn deletion(&self, managed_ledger: &str) -> Op {
        Op::Delete {
            key: layout::cursor(managed_ledger, &self.name),
            expect: Expect::Version(self.head.version),
        }
    }

    /// Returns the cursor's state without taking the cursor over, or `None` if the state is stored in a
    /// cursor ledger.
    pub fn state(&self, ledgers: &LedgerList) -> Result<Option<Cursor>, CursorError> {
        let head = Head::decode(&self.head.bytes).map_err(|error| error.for_cursor(&self.name))?;
        let inline = head.snapshot.filter(|_| head.ledger.is_none() && head.final_record.is_none());
        Ok(inline.map(|snapshot| Cursor::restore(&snapshot, ledgers)))
    }
}

/// The last state that the previous owner of a cursor has persisted.
pub(super) struct RecoveredState {
    snapshot: Snapshot,
    /// The deletion of the cursor ledger, if that was left in recovery. It must be applied with the next write of the head.
    ledger_deletion: Option<Op>,
}

impl From<Snapshot> for RecoveredState {
    fn from(snapshot: Snapshot) -> Self {
        RecoveredState { snapshot, ledger_deletion: None }
    }
}

/// Persists the state of one cursor.
///
/// Only the current owner's writes succeed. Recovery fences the cursor ledger and rewrites the head, so the
/// conditional write with which a previous owner would switch to a new ledger fails.
///
/// Operations run one at a time. A cancelled operation may or may not have taken effect, and the next
/// operation is still safe.
pub struct CursorStore {
    env: MlEnv,
    config: MlConfig,
    managed_ledger: String,
    pub(super) name: String,
    key: String,
    /// Version of the head in the metadata store. Every write of the head is conditional on it.
    version: Version,
    /// The cursor ledger that the head points to.
    ledger: Option<LedgerId>,
    /// The value of [`Head::next_ledger`] in the stored head.
    next_ledger: Option<LedgerId>,
    /// Whether the stored head has a [`Head::final_record`]. It stays until a newer state is stored.
    has_final_record: bool,
    /// The writer of `ledger`, while that ledger accepts records. Most cursors have no writer.
    writer: Exclusive<Option<Box<RecordWriter>>>,
    /// Earliest time for the next read of the format version, or `None` once that allows records of changes.
    format_check_at: Option<Duration>,
    /// Earliest time for the next attempt to create a cursor ledger, after an attempt failed for lack of
    /// bookies.
    create_not_before: Duration,
    pub(super) properties: BTreeMap<String, String>,
    /// Time since which the cursor has had no consumer, in ms since the Unix epoch. Included in every write
    /// of the head.
    unused_since_ms: Option<u64>,
    /// The value of `unused_since_ms` that the previous owner stored.
    recovered_unused_since_ms: Option<u64>,
    /// Time at which the previous owner last wrote the head, in ms since the Unix epoch.
    recovered_written_ms: u64,
}

impl CursorStore {
    /// Creates a cursor, which is durable when this returns. No cursor ledger is created before the first
    /// [`Self::persist`]. The owner of a loaded topic must use `Owner::add_cursor`.
    #[magnetar_common::boxed]
    pub async fn create(
        env: &MlEnv,
        config: &MlConfig,
        managed_ledger: &str,
        name: &str,
        snapshot: Snapshot,
        properties: BTreeMap<String, String>,
    ) -> Result<Self, CursorError> {
        Self::at(env, config, managed_ledger, name).write_first_head(None, snapshot, properties).await
    }

    /// Creates a cursor like [`Self::create`], but returns [`CursorError::Fenced`] if another broker has taken `log`
    /// over. A former owner could otherwise add a cursor to a deleted topic, and a new topic would inherit it.
    #[cfg(test)]
    #[magnetar_common::boxed]
    pub(crate) async fn create_as_owner(
        env: &MlEnv,
        config: &MlConfig,
        log: &mut crate::managed_ledger::ManagedLedger,
        name: &str,
        snapshot: Snapshot,
        properties: BTreeMap<String, String>,
    ) -> Result<Self, CursorError> {
        let store = Self::at(env, config, log.name(), name);
        let mut owner = Owner::of(log);
        owner.env.metadata = env.metadata.clone();
        log.write_record_during(store.write_first_head(Some(&mut owner), snapshot, properties)).await
    }

    pub(super) async fn write_first_head(
        mut self,
        owner: Option<&mut Owner>,
        snapshot: Snapshot,
        properties: BTreeMap<String, String>,
    ) -> Result<Self, CursorError> {
        self.properties = properties;
        let value = self.head(None, snapshot).encode();
        let put = Op::Put { key: self.key.clone(), value, expect: Expect::Missing, lease: None };
        let written = match owner {
            Some(owner) => owner.write(put).await,
            None => {
                let versions = self.env.metadata.transact(vec![put]).await;
                versions.map(|mut versions| versions.pop().flatten()).map_err(MlError::from)
            }
        };
        match written {
            Ok(version) => {
                self.version = version_of_put(Some(&version))?;
                Ok(self)
            }
            Err(MlError::Metadata(MetadataError::Conflict { .. })) => Err(CursorError::Exists(self.name)),
            Err(MlError::Fenced(_)) => Err(CursorError::Fenced(self.name)),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the write that stores a cursor before the first entry of a managed ledger that does not exist yet.
    pub(crate) fn put_at_start(
        managed_ledger: &str,
        name: &str,
        properties: BTreeMap<String, String>,
        now_ms: u64,
    ) -> Op {
        let head = Head {
            ledger: None,
            next_ledger: None,
            snapshot: Some(Cursor::new(MarkDelete::before(LedgerId(0))).snapshot()),
            properties,
            last_active_ms: now_ms,
            unused_since_ms: None,
            final_record: None,
        };
        Op::Put {
            key: layout::cursor(managed_ledger, name),
            value: head.encode(),
            expect: Expect::Any,
            lease: None,
        }
    }

    /// Creates a cursor of any size for a topic that is not loaded.
    pub(crate) async fn create_closed(
        env: &MlEnv,
        config: &MlConfig,
        managed_ledger: &str,
        name: &str,
        snapshot: Snapshot,
        properties: BTreeMap<String, String>,
    ) -> Result<(), CursorError> {
        if Self::at(env, config, managed_ledger, name).fits_head(&snapshot) {
            return Self::create(env, config, managed_ledger, name, snapshot, properties).await.map(drop);
        }
        let start = Cursor::new(snapshot.mark).snapshot();
        let store = Self::create(env, config, managed_ledger, name, start, properties).await?;
        store.close(snapshot, env.clock.unix_ms()).await
    }

    /// Returns the cursor's key in the metadata store, which also identifies the topic.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Lists the durable cursors of a managed ledger, ordered by their encoded names.
    #[magnetar_common::boxed]
    pub async fn list(env: &MlEnv, managed_ledger: &str) -> Result<Vec<StoredCursor>, CursorError> {
        let prefix = format!("{}/", layout::managed_ledger(managed_ledger));
        let found = env.metadata.scan(&prefix, None, usize::MAX).await?;
        found.into_iter().map(|(key, head)| StoredCursor::new(&key[prefix.len()..], head)).collect()
    }

    /// Persists a snapshot, which replaces all earlier ones.
    ///
    /// The snapshot is appended to the cursor's ledger. While too few bookies are available, a small snapshot
    /// is written to the metadata store instead, so that consumed ledgers can be deleted even if every disk
    /// is full.
    ///
    /// # Errors
    ///
    /// See [`CursorError::is_final`]. After any other error, this snapshot or an earlier one is durable, and
    /// the caller may retry.
    #[magnetar_common::boxed]
    pub async fn persist(&mut self, snapshot: Snapshot) -> Result<Written, CursorError> {
        self.persist_until_closing(snapshot, pending().boxed()).await
    }

    /// Persists a snapshot like [`Self::persist`]. `closing_since` yields the time at which the topic began to close.
    /// From then on, a snapshot waits only briefly for slow bookies before it is written to the metadata store,
    /// so that the close does not time out and lose it.
    #[magnetar_common::boxed]
    pub async fn persist_until_closing(
        &mut self,
        snapshot: Snapshot,
        closing_since: BoxFuture<'static, Duration>,
    ) -> Result<Written, CursorError> {
        let record = self.next_record(&snapshot).await?;
        let mut timeout = if record.whole_bytes <= MAX_INLINE_BYTES {
            BookieTimeout::after(closing_since, self.env.clock.clone())
        } else if record.whole_bytes <= MAX_FINAL_RECORD_BYTES {
            BookieTimeout::for_large_cursor(closing_since, self.env.clock.clone())
        } else {
            BookieTimeout::never()
        };
        let ensemble = self.config.quorums_of_cursors().ensemble;
        if let Some(writer) =
            self.writer.get_mut().as_mut().filter(|writer| writer.accepts(&record, ensemble))
        {
            assert_eq!(
                Some(writer.id()),
                self.ledger,
                "a cursor's state must be written to the ledger that recovery reads"
            );
            match timeout.limit(writer.append(record.clone())).await {
                Some(Ok(())) => {
                    WRITE_FAILURES.succeeded();
                    return Ok(Written::Ledger(record.bytes.len()));
                }
                // If a new owner fenced the ledger, it also changed the head, so the next write of the head
                // detects the fencing.
                Some(Err(error)) => WRITE_FAILURES.failed(self.env.clock.now(), &self.key, &error),
                None => return self.write_without_bookies(snapshot, record).await,
            }
            *self.writer.get_mut() = None;
        }
        let record = if record.is_whole { record } else { self.whole_record(&snapshot)? };
        let fits = self.is_small(&snapshot);
        if (fits || self.has_final_record) && self.env.clock.now() < self.create_not_before {
            return self.write_without_bookies(snapshot, record).await;
        }
        match self.switch_to_new_ledger(snapshot.clone(), record.clone(), !fits, timeout).await {
            Ok(true) => {
                CREATE_FAILURES.succeeded();
                return Ok(Written::Ledger(record.bytes.len()));
            }
            Ok(false) => {}
            Err(CursorError::Ledger(error)) if fits && is_bookie_shortage(&error) => {
                CREATE_FAILURES.failed(self.env.clock.now(), &self.key, &error);
            }
            Err(error) => return Err(error),
        }
        self.write_without_bookies(snapshot, record).await
    }

    /// Returns the changes since the last write if the open ledger can take them, and otherwise the whole state.
    async fn next_record(&mut self, snapshot: &Snapshot) -> Result<Record, CursorError> {
        let chain = self.writer.get_mut().as_mut().and_then(|writer| writer.take_chain());
        if let Some(chain) = chain
            && self.may_write_changes().await
            && let Some(record) = chain.next_record(snapshot, self.config.cursor_chains)
        {
            tracing::trace!(cursor = %self.key, bytes = record.bytes.len(), "writing only the changes of a cursor");
            return Ok(record);
        }
        self.whole_record(snapshot)
    }

    fn whole_record(&self, snapshot: &Snapshot) -> Result<Record, CursorError> {
        let record = Record::whole(snapshot, self.config.cursor_chains);
        if record.bytes.len() > MAX_RECORD_BYTES {
            return Err(CursorError::TooLarge { name: self.name.clone(), bytes: record.bytes.len() });
        }
        Ok(record)
    }

    /// Returns whether the cluster is known to have the format version that records of changes need.
    async fn may_write_changes(&mut self) -> bool {
        let now = self.env.clock.now();
        if self.format_check_at.is_some_and(|at| at <= now) {
            let version = tokio::select! {
                biased;
                read = format_version::read(&self.env.metadata) => read.ok(),
                () = self.env.clock.sleep(FORMAT_CHECK_TIMEOUT) => None,
            };
            let is_allowed = version.is_some_and(|version| version >= FormatVersion::CURSOR_CHANGES);
            self.format_check_at = if is_allowed { None } else { Some(now + FORMAT_CHECK_INTERVAL) };
        }
        self.format_check_at.is_none()
    }

    /// Writes a snapshot to the metadata store. `record` was meant for the bookies. The write of a large one is reported as
    /// failed, so that it confirms nothing: the next owner may run a release that ignores it.
    async fn write_without_bookies(
        &mut self,
        snapshot: Snapshot,
        record: Record,
    ) -> Result<Written, CursorError> {
        // A write during the backoff does not extend it, because a busy cursor would then never try the bookies again.
        let now = self.env.clock.now();
        if now >= self.create_not_before {
            self.create_not_before = now + LEDGER_RETRY_DELAY;
        }

        if self.is_small(&snapshot) {
            return self.write_head(snapshot).await;
        }
        *self.writer.get_mut() = None;
        let ledger = self.ledger.or(self.next_ledger).unwrap_or(snapshot.mark.ledger_id);
        let whole = if record.is_whole { record.bytes } else { codec::encode(&snapshot) };
        let reason = if whole.len() <= MAX_FINAL_RECORD_BYTES {
            let head = Head { final_record: Some(whole), ..self.stored_head().await? };
            self.replace_head(head, None).await?;
            "they did not respond in time, so the cursor is kept in the metadata store"
        } else {
            "they did not respond in time, and the cursor is too large for the metadata store"
        };
        Err(LedgerError::NotEnoughBookies { ledger, reason: reason.into() }.into())
    }

    /// Returns the stored head with this owner's properties and times. If another owner has written it, the next write fails.
    async fn stored_head(&self) -> Result<Head, CursorError> {
        let found = self.env.metadata.get(&self.key).await?;
        let found = found.ok_or_else(|| CursorError::Fenced(self.name.clone()))?;
        Ok(Head {
            next_ledger: None,
            properties: self.properties.clone(),
            last_active_ms: self.env.clock.unix_ms(),
            unused_since_ms: self.unused_since_ms,
            ..Head::decode(&found.bytes).map_err(|error| self.corrupt(error))?
        })
    }

    /// Returns a head that keeps the stored state, unless `snapshot` can take its place.
    async fn head_in_place(&self, snapshot: Snapshot) -> Result<Head, CursorError> {
        let is_only_copy = self.has_final_record || (self.ledger.is_none() && !self.is_small(&snapshot));
        if is_only_copy { self.stored_head().await } else { Ok(self.head(self.ledger, snapshot)) }
    }

    async fn rewrite_head(&mut self, snapshot: Snapshot) -> Result<(), CursorError> {
        let head = self.head_in_place(snapshot).await?;
        self.replace_head(head, None).await.map(drop)
    }

    /// Prepares a ledger for this cursor. Without `wait_for_bookies` it fails at once if too few bookies are
    /// available, so that the caller can write the state to the metadata store.
    async fn draft_ledger(&self, wait_for_bookies: bool) -> Result<Draft, LedgerError> {
        let client = &self.env.ledgers;
        let options = self.config.ledger_options(&self.managed_ledger, Some(&self.name));
        if wait_for_bookies {
            client.new_draft(options).await
        } else {
            client.draft_reserved(client.reserve_id().await?, options).await
        }
    }

    async fn write_head(&mut self, snapshot: Snapshot) -> Result<Written, CursorError> {
        // The write deletes the cursor ledger. A full one still has its writer.
        *self.writer.get_mut() = None;
        self.put_head(None, snapshot).await?;
        Ok(Written::Head)
    }

    /// Persists the final snapshot and closes the cursor. A small snapshot is written to the metadata store,
    /// where the next owner reads it fastest. `unused_since_ms` is the time since which the cursor has had no
    /// consumer.
    #[magnetar_common::boxed]
    pub async fn close(self, snapshot: Snapshot, unused_since_ms: u64) -> Result<(), CursorError> {
        let now = self.env.clock.now();
        // No deadline forces a large state into the metadata store.
        let closing_since = if self.is_small(&snapshot) { ready(now).boxed() } else { pending().boxed() };
        self.close_by(snapshot, unused_since_ms, closing_since).await
    }

    /// Closes the cursor like [`Self::close`]. `closing_since` is the time at which the topic began to close, so that
    /// all its cursors share one deadline for slow bookies.
    #[magnetar_common::boxed]
    pub async fn close_with_topic(
        self,
        snapshot: Snapshot,
        unused_since_ms: u64,
        closing_since: Duration,
    ) -> Result<(), CursorError> {
        self.close_by(snapshot, unused_since_ms, ready(closing_since).boxed()).await
    }

    async fn close_by(
        mut self,
        snapshot: Snapshot,
        unused_since_ms: u64,
        closing_since: BoxFuture<'static, Duration>,
    ) -> Result<(), CursorError> {
        self.unused_since_ms = Some(unused_since_ms);
        if self.fits_head(&snapshot) {
            return self.write_final_head(snapshot).await;
        }
        if let Some(writer) = self.writer.get_mut() {
            writer.prepare_close(&snapshot);
        }
        let version = self.version;
        self.persist_until_closing(snapshot.clone(), closing_since).await?;
        if self.version == version {
            // `unused_since_ms` is stored only in the head, which `persist` did not rewrite.
            self.rewrite_head(snapshot).await?;
        }
        if let Some(writer) = self.writer.get_mut().take() {
            writer.close().await?;
        }
        Ok(())
    }

    /// Deletes the cursor and its ledger. The deletion is durable when this returns.
    ///
    /// After an error that is not final, the cursor may or may not exist, and the caller may retry. Other
    /// operations then succeed if the cursor still exists, and return a final error if it does not.
    #[magnetar_common::boxed]
    pub async fn delete(&mut self) -> Result<(), CursorError> {
        *self.writer.get_mut() = None;
        let head = Op::Delete { key: self.key.clone(), expect: Expect::Version(self.version) };
        match transact_deleting(&self.env.metadata, vec![head], &self.ledgers()).await {
            Ok(_) | Err(MetadataError::NotFound { .. }) => {}
            // The cursor may have been deleted by this attempt, by an earlier attempt whose response was
            // lost, or by another owner.
            Err(error) => match (self.env.metadata.get(&self.key).await, error) {
                (Ok(None), _) => {}
                (Ok(Some(_)), MetadataError::Conflict { .. }) => {
                    return Err(CursorError::Fenced(self.name.clone()));
                }
                (_, error) => return Err(error.into()),
            },
        }
        self.ledger = None;
        self.next_ledger = None;
        Ok(())
    }

    /// Works like [`Self::delete`], but waits for a metadata store that has fallen silent. An open topic must know whether
    /// its cursor exists.
    #[magnetar_common::boxed]
    pub async fn delete_through_outage(&mut self) -> Result<(), CursorError> {
        let mut failures = Failures::default();
        loop {
            let Err(error) = self.delete().await else { return Ok(()) };
            if !failures.must_repeat(&self.env, &self.key, &error).await {
                return Err(error);
            }
        }
    }

    /// Deletes a cursor that is not open, even a corrupt one, unless a broker has taken it over since it was
    /// listed. Succeeds if the cursor does not exist.
    #[magnetar_common::boxed]
    pub async fn remove(
        env: &MlEnv,
        config: &MlConfig,
        managed_ledger: &str,
        found: StoredCursor,
    ) -> Result<(), CursorError> {
        let mut store = Self::at(env, config, managed_ledger, &found.name);
        match store.decode_head(found.head) {
            // A corrupt head does not identify its ledger, so that ledger is left as an orphan.
            Ok(_) | Err(CursorError::Corrupt { .. }) => {}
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
            next_ledger: None,
            has_final_record: false,
            writer: Exclusive::default(),
            format_check_at: Some(Duration::ZERO),
            create_not_before: Duration::ZERO,
            properties: BTreeMap::new(),
            unused_since_ms: None,
            recovered_unused_since_ms: None,
            recovered_written_ms: 0,
        }
    }

    /// Returns the time since which the cursor had no consumer when it was taken over, in ms since the Unix
    /// epoch. Returns the current time if the previous owner did not record it.
    pub fn unused_since_ms(&self) -> u64 {
        self.recovered_unused_since_ms.unwrap_or_else(|| self.env.clock.unix_ms())
    }

    pub fn recovered_written_ms(&self) -> u64 {
        self.recovered_written_ms
    }

    /// Stores in the head the time since which the cursor has had no consumer. `None` clears the time. The
    /// change is durable when this returns.
    #[magnetar_common::boxed]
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
        self.decode_head(found.ok_or_else(|| CursorError::NotFound(self.name.clone()))?)
    }

    pub(super) fn decode_head(&mut self, value: Value) -> Result<Head, CursorError> {
        self.version = value.version;
        let head = Head::decode(&value.bytes).map_err(|error| self.corrupt(error))?;
        self.ledger = head.ledger;
        self.next_ledger = head.next_ledger;
        self.has_final_record = head.final_record.is_some();
        Ok(head)
    }

    pub(super) async fn recover_snapshot(&mut self, head: Head) -> Result<RecoveredState, CursorError> {
        self.properties = head.properties;
        self.recovered_unused_since_ms = head.unused_since_ms;
        self.recovered_written_ms = head.last_active_ms;
        if let Some(record) = head.final_record {
            // The owner that wrote the record appends nothing more, so its ledger needs no recovery.
            return codec::decode(&record).map(RecoveredState::from).map_err(|error| self.corrupt(error));
        }
        let recorded = match head.ledger {
            None => None,
            Some(id) => self.last_record(id).await?,
        };
        let in_head = head.snapshot.map(RecoveredState::from);
        recorded.or(in_head).ok_or_else(|| self.corrupt(DecodeError::MissingMarkDelete))
    }

    /// Recovers the cursor ledger and returns its newest snapshot.
    ///
    /// Returns `None` if the ledger is empty or deleted. The caller then falls back to the older position in
    /// the head, and messages acknowledged since then are redelivered.
    async fn last_record(&self, id: LedgerId) -> Result<Option<RecoveredState>, CursorError> {
        let closed = match self.env.ledgers.find_end(id, &self.config.password).await {
            Ok(end) => match self.state_for_head(&end) {
                Some(state) => return Ok(Some(state)),
                None => end.close().await,
            },
            Err(error) => Err(error),
        };
        let reader = match closed {
            Ok(reader) => reader,
            Err(LedgerError::NoSuchLedger(_)) => {
                tracing::warn!(cursor = self.name, ledger = %id, "the cursor ledger does not exist; falling back to the position in the metadata store, \
                     so acknowledged messages may be redelivered");
                return Ok(None);
            }
            Err(error) => return Err(error.into()),
        };
        Ok(records::newest_snapshot(&reader, &self.name).await?.map(RecoveredState::from))
    }

    /// Returns the state in the ledger's last entry if it can move into the head. Such a ledger is deleted unclosed.
    fn state_for_head(&self, end: &LedgerEnd) -> Option<RecoveredState> {
        let entry = end.known_last_payload().filter(|entry| entry.len() <= MAX_INLINE_BYTES)?;
        let snapshot = records::whole_snapshot(entry).filter(|snapshot| self.fits_head(snapshot))?;
        Some(RecoveredState { snapshot, ledger_deletion: Some(end.deletion()) })
    }

    /// Writes the head after a recovery, and returns the state. Fails with `Fenced` if the recovery must be repeated,
    /// because the head or the metadata of its ledger has changed.
    pub(super) async fn write_recovered(&mut self, state: RecoveredState) -> Result<Snapshot, CursorError> {
        let RecoveredState { snapshot, ledger_deletion } = state;
        let Some(deletion) = ledger_deletion else {
            self.write_final_head(snapshot.clone()).await?;
            return Ok(snapshot);
        };
        let value = self.head(None, snapshot.clone()).encode();
        let expect = Expect::Version(self.version);
        let ops = vec![Op::Put { key: self.key.clone(), value, expect, lease: None }, deletion];
        let versions = match transact_deleting(&self.env.metadata, ops, self.next_ledger.as_slice()).await {
            Err(MetadataError::Conflict { .. } | MetadataError::NotFound { .. }) => {
                return Err(CursorError::Fenced(self.name.clone()));
            }
            written => written?,
        };
        self.version = version_of_put(versions.first())?;
        self.ledger = None;
        self.next_ledger = None;
        Ok(snapshot)
    }

    /// Writes the head. If the state fits, it is stored in the head and the cursor ledger is deleted. The
    /// head is written even if nothing has changed, because its new version fences the previous owner.
    async fn write_final_head(&mut self, snapshot: Snapshot) -> Result<(), CursorError> {
        if !self.fits_head(&snapshot) && (self.ledger.is_some() || self.has_final_record) {
            return self.rewrite_head(snapshot).await;
        }
        self.put_head(None, snapshot).await?;
        *self.writer.get_mut() = None;
        Ok(())
    }

    /// Rolls over to a new cursor ledger. Writes the record to the new ledger before pointing the head to it,
    /// so that a valid state exists at all times. Returns false if `timeout` expired before the switch.
    async fn switch_to_new_ledger(
        &mut self,
        snapshot: Snapshot,
        record: Record,
        wait_for_bookies: bool,
        mut timeout: BookieTimeout,
    ) -> Result<bool, CursorError> {
        let ensemble = self.config.quorums_of_cursors().ensemble;
        let Some(draft) = timeout.limit(self.draft_ledger(wait_for_bookies)).await else { return Ok(false) };
        let mut writer = RecordWriter::new(self.create_next_ledger(draft?, &snapshot).await?, ensemble);
        let Some(appended) = timeout.limit(writer.append(record)).await else { return Ok(false) };
        appended?;
        crash_points::reached(CrashPoint::CursorLedgerWritten).await;
        self.put_head(Some(writer.id()), snapshot).await?;
        *self.writer.get_mut() = Some(Box::new(writer));
        Ok(true)
    }

    /// Creates a ledger in the transaction that records it in the head, so that the next write of the head
    /// can delete it.
    async fn create_next_ledger(&mut self, draft: Draft, snapshot: &Snapshot) -> Result<Writer, CursorError> {
        let head = Head { next_ledger: Some(draft.id()), ..self.head_in_place(snapshot.clone()).await? };
        let version = self.replace_head(head, Some(draft.put())).await?;
        Ok(self.env.ledgers.begin(draft, version.expect("the write created the ledger")))
    }

    /// Replaces the subscription properties that are stored with the cursor. The change is durable when this
    /// returns.
    #[magnetar_common::boxed]
    pub async fn change_properties(
        &mut self,
        properties: BTreeMap<String, String>,
        snapshot: Snapshot,
    ) -> Result<(), CursorError> {
        if self.ledger.is_none() && !self.is_small(&snapshot) {
            self.persist(snapshot.clone()).await?;
        }
        let before = std::mem::replace(&mut self.properties, properties);
        let changed = self.rewrite_head(snapshot).await;
        if changed.is_err() {
            self.properties = before;
        }
        changed
    }

    async fn put_head(&mut self, ledger: Option<LedgerId>, snapshot: Snapshot) -> Result<(), CursorError> {
        self.replace_head(self.head(ledger, snapshot), None).await.map(drop)
    }

    /// Writes the head. The same transaction applies `created`, and deletes the ledgers that the head no
    /// longer lists. Returns the metadata version of the created ledger.
    async fn replace_head(
        &mut self,
        head: Head,
        created: Option<Op>,
    ) -> Result<Option<Version>, CursorError> {
        let mut dropped = self.ledgers();
        dropped.retain(|id| ![head.ledger, head.next_ledger].contains(&Some(*id)));
        let put = CheckedPut {
            name: self.name.clone(),
            key: self.key.clone(),
            value: head.encode(),
            version: self.version,
            created,
            dropped,
            tombstone: None,
        };
        let versions = put.run(self.env.metadata.clone(), self.env.clock.clone()).await?;
        self.version = versions.record;
        self.ledger = head.ledger;
        self.next_ledger = head.next_ledger;
        self.has_final_record = head.final_record.is_some();
        Ok(versions.created)
    }

    /// Returns the ledgers that the stored head lists.
    fn ledgers(&self) -> Vec<LedgerId> {
        self.ledger.into_iter().chain(self.next_ledger).collect()
    }

    fn head(&self, ledger: Option<LedgerId>, snapshot: Snapshot) -> Head {
        Head {
            ledger,
            next_ledger: None,
            snapshot: Some(snapshot),
            properties: self.properties.clone(),
            last_active_ms: self.env.clock.unix_ms(),
            unused_since_ms: self.unused_since_ms,
            final_record: None,
        }
    }

    /// Returns whether the snapshot can be stored in the head without loss. Partly acknowledged batches
    /// cannot, because a Pulsar broker writes them to the head but does not read them back.
    fn fits_head(&self, snapshot: &Snapshot) -> bool {
        snapshot.batches.is_empty() && self.is_small(snapshot)
    }

    /// Returns whether the snapshot fits in [`MAX_INLINE_BYTES`]. The head supports only the longer encoding
    /// of ranges, so the head itself is measured after cheaper checks of the number of holes and of the shorter encoding.
    fn is_small(&self, snapshot: &Snapshot) -> bool {
        snapshot.holes() <= MAX_INLINE_BYTES / HOLE_BYTES_MIN
            && codec::encode(snapshot).len() <= MAX_INLINE_BYTES
            && self.head(None, snapshot.clone()).encode().len() <= MAX_INLINE_BYTES
    }

    /// Writes all parts of a large record but the last one, as a crash would leave it.
    #[cfg(test)]
    pub(super) async fn append_torn(&mut self, snapshot: Snapshot) {
        let writer = self.writer.get_mut().as_mut().expect("a cursor ledger is open");
        writer.append_torn(codec::encode(&snapshot)).await;
    }

    fn corrupt(&self, error: DecodeError) -> CursorError {
        error.for_cursor(&self.name)
    }
}

/// A wrapper that makes a value `Sync` by allowing access only through `&mut`. The mutex is never locked.
#[derive(Default)]
struct Exclusive<T>(Mutex<T>);

impl<T> Exclusive<T> {
    fn get_mut(&mut self) -> &mut T {
        self.0.get_mut()
    }
}

/// Returns whether the error means that too few bookies are available, so that a later attempt may succeed.
fn is_bookie_shortage(error: &LedgerError) -> bool {
    use LedgerError::{Busy, NotEnoughBookies, Placement, TooFewRegistered};
    matches!(error, TooFewRegistered { .. } | Placement(_) | NotEnoughBookies { .. } | Busy { .. })
}
