//! Persists a cursor. See [`CursorStore`].
//!
//! Snapshots are appended to the cursor's ledger, whose newest record is the current state, or for a large cursor
//! its latest changes. The cursor's head, which is its record in the metadata store, points to that ledger.

mod creating;
mod ending;
mod listing;
mod persisting;
mod restoring;

use std::collections::BTreeMap;
use std::time::Duration;

use magnetar_common::layout;
use magnetar_common::metadata::{Op, Version};
use magnetar_proto_base::ids::LedgerId;
use parking_lot::Mutex;

use super::codec;
use super::error::{CursorError, DecodeError};
use super::head::Head;
use super::records::RecordWriter;
use super::snapshot::Snapshot;
use crate::managed_ledger::{CheckedPut, MlConfig, MlEnv};

pub use listing::StoredCursor;
pub use persisting::Written;

/// Maximum size of a state that is stored in the metadata store instead of a ledger. That happens when the
/// cursor is closed or taken over, and while too few bookies are available. The metadata store is not suited
/// to larger values. The size roughly matches Pulsar's limit of 1,000 ranges.
const MAX_INLINE_BYTES: usize = 32 << 10;
/// Lower bound for the encoded size of one acknowledged range or partly acknowledged batch in the head.
const HOLE_BYTES_MIN: usize = 8;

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

    /// Returns the cursor's key in the metadata store, which also identifies the topic.
    pub fn key(&self) -> &str {
        &self.key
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
