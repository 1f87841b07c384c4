//! Defines the image of a topic in a backup: its record, whose ledgers are all objects of the backup, and its cursors.

use std::collections::BTreeMap;

use bytes::Bytes;
use magnetar_common::metadata::MetadataError;
use magnetar_ledger::LedgerError;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_pulsar::managed_ledger::OffloadContext;
use prost::Message;

use super::error::MlError;
use super::info::Record;
use super::mark_delete::MarkDelete;
use crate::cursor::{Cursor, CursorError, encode_snapshot};
use crate::offload::{ObjectError, ObjectRef, Shape, Store, Tier};

/// The folder of the ledgers of all backups in a store. Backups share the ledgers that they have in common.
pub const BACKUP_LEDGERS: &str = "backups/ledgers/";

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

impl TopicImage {
    /// Returns the image of a topic without messages. Each subscription has a name and properties.
    pub fn empty(
        incarnation: u64,
        properties: BTreeMap<String, String>,
        subscriptions: BTreeMap<String, BTreeMap<String, String>>,
    ) -> Self {
        let state = encode_snapshot(&Cursor::new(MarkDelete::before(LedgerId(0))).snapshot());
        let cursor =
            |(name, properties)| CursorImage { name, state: state.clone(), properties, attached: None };
        let record = Record { properties, incarnation: Some(incarnation), ..Record::default() }.encode();
        TopicImage { record, cursors: subscriptions.into_iter().map(cursor).collect() }
    }

    /// Returns the names of the objects of the topic's ledgers.
    pub fn object_names(&self, name: &str, store: &Store) -> Result<Vec<String>, ImageError> {
        Ok(self
            .objects(name, store)?
            .iter()
            .flat_map(|(object, _)| [object.data(), object.index(), object.damage_notice()])
            .collect())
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
        for (object, shape) in self.objects(name, store)? {
            match tier.verify(&object, shape).await {
                Ok(()) => progress(shape.bytes),
                Err(error @ ObjectError::Unavailable(_)) => return Err(error.into()),
                Err(damage) => {
                    // The store may be read-only, and the damage is the error to report.
                    _ = store.put(&object.damage_notice(), Vec::new(), Vec::new()).await;
                    outcome = outcome.and(Err(damage.into()));
                }
            }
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
