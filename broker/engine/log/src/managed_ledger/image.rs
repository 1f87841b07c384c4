//! Defines the image of a topic in a backup: its record, whose ledgers are all objects of the backup, and its cursors.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;
use futures::{StreamExt, stream};
use magnetar_common::metadata::{MetadataError, SharedMetadata};
use magnetar_ledger::LedgerError;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_pulsar::managed_ledger::OffloadContext;
use prost::Message;

use super::error::MlError;
use super::info::Record;
use super::ledger_list::LedgerState;
use super::mark_delete::MarkDelete;
use super::pages::Pages;
use crate::cursor::{Cursor, CursorError, StoredCursor, encode_snapshot};
use crate::offload::{ObjectError, ObjectRef, Shape, Store, Tier, needs_backup, object_key};

/// The folder of the ledgers of all backups in a store. Backups share the ledgers that they have in common.
pub const BACKUP_LEDGERS: &str = "backups/ledgers/";

/// Number of a topic's ledgers that are uploaded or verified at a time. Small ledgers would otherwise wait for the store.
pub(super) const LEDGERS_AT_A_TIME: usize = 8;

#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error(transparent)]
    Object(#[from] ObjectError),
    #[error(transparent)]
    Log(#[from] MlError),
    #[error(transparent)]
    Ledger(#[from] LedgerError),
    #[error(transparent)]
    Cursor(#[from] CursorError),
    #[error(transparent)]
    Metadata(#[from] MetadataError),
}

#[derive(Message)]
pub struct TopicImage {
    /// The managed ledger's record, without pages.
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) record: Bytes,
    #[prost(message, repeated, tag = "2")]
    pub(super) cursors: Vec<CursorImage>,
}

#[derive(Message)]
pub(super) struct CursorImage {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    /// The cursor's state, encoded as in a cursor ledger.
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) state: Bytes,
    #[prost(btree_map = "string, string", tag = "3")]
    pub(super) properties: BTreeMap<String, String>,
    #[prost(message, optional, tag = "4")]
    pub(super) attached: Option<AttachedLedger>,
}

/// A ledger outside the log whose id is a numeric property of a cursor, as that of a compacted ledger is.
#[derive(Message)]
pub(super) struct AttachedLedger {
    #[prost(string, tag = "1")]
    pub(super) property: String,
    #[prost(uint64, tag = "2")]
    pub(super) id: u64,
    #[prost(uint64, tag = "3")]
    pub(super) entries: u64,
    #[prost(uint64, tag = "4")]
    pub(super) bytes: u64,
    /// The ledger's objects. An empty ledger has none.
    #[prost(message, optional, tag = "5")]
    pub(super) context: Option<OffloadContext>,
    #[prost(btree_map = "string, bytes", tag = "6")]
    pub(super) custom: BTreeMap<String, Vec<u8>>,
}

impl AttachedLedger {
    pub(super) fn objects(&self, store: &Store) -> Option<(ObjectRef, Shape)> {
        let object = in_store(LedgerId(self.id), self.context.as_ref()?, store)?;
        Some((object, Shape { entries: self.entries, bytes: self.bytes }))
    }
}

/// Returns the objects of a context in `store`. The backup may have been copied there from another bucket.
pub(super) fn in_store(ledger: LedgerId, context: &OffloadContext, store: &Store) -> Option<ObjectRef> {
    Some(ObjectRef { bucket: Some(store.info.bucket.clone()), ..ObjectRef::of(ledger, context)? })
}

fn state_at_start() -> Bytes {
    encode_snapshot(&Cursor::new(MarkDelete::before(LedgerId(0))).snapshot())
}

/// The facts that a backup reads from the metadata records of a topic, without loading the topic.
pub struct StoredState {
    /// A number that changes with the topic's messages, its positions, its properties and its termination, but not with a
    /// reload. It is `None` while the records do not show those. Backups store it, so if its definition changes, the next
    /// backup copies every topic.
    pub digest: Option<u64>,
    pub properties: BTreeMap<String, String>,
    /// Whether the topic reads a ledger from a backup.
    pub has_borrowed_ledgers: bool,
}

impl StoredState {
    pub async fn read(
        metadata: &SharedMetadata,
        name: &str,
        record: &[u8],
        cursors: &[StoredCursor],
    ) -> Result<Self, ImageError> {
        let (record, _) = Pages::read(metadata, name, record).await?;
        let Record { list, properties, incarnation, terminated, .. } = record;
        let mut hasher = DefaultHasher::new();
        let mut is_complete = true;
        incarnation.hash(&mut hasher);
        terminated.is_some().hash(&mut hasher);
        properties.hash(&mut hasher);
        (list.len(), list.last_deleted(), list.expired(), list.next_index()).hash(&mut hasher);
        for (id, info) in list.iter() {
            // After etcd is restored from a snapshot, only the close time may tell a ledger from a lost one of the same id.
            match info.state {
                LedgerState::Closed { entries, size, closed_at_ms } => {
                    (id.0, entries, size, closed_at_ms).hash(&mut hasher);
                }
                LedgerState::Open | LedgerState::Sealed { .. } => is_complete = false,
            }
        }
        for cursor in cursors {
            let state = cursor.state(&list)?.map(|state| encode_snapshot(&state.snapshot()));
            is_complete &= state.is_some();
            (&cursor.name, cursor.properties(), state).hash(&mut hasher);
        }
        let has_borrowed_ledgers = list.iter().any(|(_, info)| needs_backup(info));
        Ok(StoredState { digest: is_complete.then(|| hasher.finish()), properties, has_borrowed_ledgers })
    }
}

impl TopicImage {
    /// Returns the image of a topic without messages. Each subscription has a name and properties.
    pub fn empty(
        incarnation: u64,
        properties: BTreeMap<String, String>,
        subscriptions: BTreeMap<String, BTreeMap<String, String>>,
    ) -> Self {
        let state = state_at_start();
        let cursor =
            |(name, properties)| CursorImage { name, state: state.clone(), properties, attached: None };
        let record = Record { properties, incarnation: Some(incarnation), ..Record::default() }.encode();
        TopicImage { record, cursors: subscriptions.into_iter().map(cursor).collect() }
    }

    /// Replaces the subscriptions' positions with those of an earlier image of the topic. A subscription that the earlier
    /// image lacks starts at the oldest message. `is_internal` selects the cursors that belong to the log.
    pub fn take_subscriptions(
        &mut self,
        name: &str,
        earlier: Option<TopicImage>,
        is_internal: fn(&str) -> bool,
    ) -> Result<(), MlError> {
        let mut earlier_cursors = BTreeMap::new();
        if let Some(earlier) = earlier
            && Record::decode(name, &earlier.record)?.incarnation
                == Record::decode(name, &self.record)?.incarnation
        {
            earlier_cursors.extend(earlier.cursors.into_iter().map(|cursor| (cursor.name, cursor.state)));
        }
        for cursor in self.cursors.iter_mut().filter(|cursor| !is_internal(&cursor.name)) {
            cursor.state = earlier_cursors.remove(&cursor.name).unwrap_or_else(state_at_start);
        }
        Ok(())
    }

    /// Returns the ledgers whose objects are missing or too short, without reading them.
    pub async fn missing_ledgers(&self, name: &str, store: &Store) -> Result<Vec<LedgerId>, ImageError> {
        let objects = self.objects(name, store)?;
        let mut sizes = BTreeMap::new();
        for folder in BTreeSet::from_iter(objects.iter().map(|(object, _)| &object.folder)) {
            sizes.extend(store.list(folder).await?);
        }
        let is_missing = |(object, shape): &&(ObjectRef, Shape)| {
            sizes.get(&object.data()).is_none_or(|size| *size < shape.bytes)
                || !sizes.contains_key(&object.index())
                || sizes.contains_key(&object.damage_notice())
        };
        Ok(objects.iter().filter(is_missing).map(|(object, _)| object.ledger).collect())
    }

    /// Returns the [`object_key`] of each of the topic's ledgers.
    pub fn ledger_keys(&self, name: &str, store: &Store) -> Result<Vec<u64>, ImageError> {
        Ok(self.objects(name, store)?.iter().map(|(object, _)| object_key(&object.data())).collect())
    }

    /// Reads and checks all ledgers, and leaves a notice beside each damaged one. Calls `progress` with the size of each.
    pub async fn verify(
        &self,
        name: &str,
        tier: &Tier,
        store: &Store,
        progress: impl Fn(u64),
    ) -> Result<(), ImageError> {
        let mut outcome = Ok(());
        let mut damaged = Vec::new();
        let check = |(object, shape): (ObjectRef, Shape)| async move {
            (tier.verify(&object, shape).await, object, shape)
        };
        let mut checks = stream::iter(self.objects(name, store)?).map(check).buffered(LEDGERS_AT_A_TIME);
        while let Some((checked, object, shape)) = checks.next().await {
            match checked {
                Ok(()) => progress(shape.bytes),
                Err(error @ ObjectError::Unavailable(_)) => return Err(error.into()),
                Err(damage) => {
                    damaged.push(object);
                    outcome = outcome.and(Err(damage.into()));
                }
            }
        }
        for object in damaged {
            // The store may be read-only, and the damage is the error to report.
            _ = store.put(&object.damage_notice(), Vec::new(), Vec::new()).await;
        }
        outcome
    }

    fn objects(&self, name: &str, store: &Store) -> Result<Vec<(ObjectRef, Shape)>, MlError> {
        let record = Record::decode(name, &self.record)?;
        let log = record
            .list
            .iter()
            .filter_map(|(id, info)| Some((in_store(id, info.offload.as_ref()?, store)?, Shape::of(info))));
        Ok(log
            .chain(self.cursors.iter().filter_map(|cursor| cursor.attached.as_ref()?.objects(store)))
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use magnetar_common::metadata::MemoryStore;

    use super::*;

    async fn digest(closed_at_ms: u64, owner: u64) -> u64 {
        let metadata: SharedMetadata = Arc::new(MemoryStore::new());
        let mut record = Record { owner, ..Record::default() };
        record.list.push_open(LedgerId(3));
        record.list.set_state(LedgerId(3), LedgerState::Closed { entries: 5, size: 50, closed_at_ms });
        StoredState::read(&metadata, "t", &record.encode(), &[]).await.unwrap().digest.unwrap()
    }

    #[tokio::test]
    async fn a_ledger_id_that_is_used_again_after_a_restore_of_etcd_changes_the_digest() {
        assert_eq!(digest(9, 1).await, digest(9, 2).await);
        assert_ne!(digest(9, 1).await, digest(10, 1).await);
    }
}
