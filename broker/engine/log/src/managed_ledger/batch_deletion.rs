//! Deletes many closed managed ledgers in one transaction, without opening them.
//!
//! A log's record, its cursors, its ledgers and the tombstone of its objects are always in the same transaction, so a crash
//! leaves no orphan. The record and the cursors are deleted only in the versions that were read. A former owner must write
//! one of those before it can append to a closed log or persist a closed cursor, so the deletion also fences it.

use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError, Op, SharedMetadata, Value};
use magnetar_proto_base::ids::LedgerId;

use super::deleting::{copies_of, transact_deleting};
use super::stored::StoredLedgers;
use crate::cursor::StoredCursor;
use crate::offload::tombstone;

/// etcd accepts 128 operations in a transaction, of which one is the caller's fence.
const OPS_MAX: usize = 127;

/// The deletion of some logs and cursors, which fits one transaction.
#[derive(Debug, Default)]
pub struct BatchDeletion {
    ops: Vec<Op>,
    ledgers: Vec<LedgerId>,
}

impl BatchDeletion {
    /// Returns the deletion of the managed ledger `name` with its cursors. Returns `None` if the log must be taken over
    /// instead, because a ledger needs fencing, a record is damaged, or one transaction is not enough.
    pub fn of_closed_log(name: &str, record: &Value, cursors: &[StoredCursor], now_ms: u64) -> Option<Self> {
        let stored = StoredLedgers::decode(name, &record.bytes).ok().filter(StoredLedgers::is_closed)?;
        let key = layout::managed_ledger(name);
        let mut ops = vec![Op::Delete { key, expect: Expect::Version(record.version) }];
        for cursor in cursors {
            if !cursor.ledgers()?.is_empty() {
                return None;
            }
            ops.push(cursor.deletion(name));
        }
        let listed = Vec::from_iter(stored.list().iter().map(|(id, _)| id));
        let (ledgers, objects) = copies_of(stored.list(), &listed);
        ops.extend(tombstone(name, objects, now_ms));
        let deletion = BatchDeletion { ops, ledgers };
        (deletion.size() <= OPS_MAX).then_some(deletion)
    }

    /// Returns the deletion of a cursor whose managed ledger `name` no longer exists.
    pub fn of_orphaned_cursor(name: &str, cursor: &StoredCursor) -> Self {
        BatchDeletion { ops: vec![cursor.deletion(name)], ledgers: cursor.ledgers().unwrap_or_default() }
    }

    pub fn has_room_for(&self, other: &Self) -> bool {
        self.size() + other.size() <= OPS_MAX
    }

    pub fn append(&mut self, other: Self) {
        assert!(self.has_room_for(&other), "a batch must fit one transaction");
        self.ops.extend(other.ops);
        self.ledgers.extend(other.ledgers);
    }

    /// Deletes everything, or nothing if `fence` fails or a record has changed since it was read.
    #[magnetar_common::boxed]
    pub async fn apply(mut self, metadata: &SharedMetadata, fence: Op) -> Result<(), MetadataError> {
        self.ops.insert(0, fence);
        transact_deleting(metadata, self.ops, &self.ledgers).await.map(drop)
    }

    fn size(&self) -> usize {
        self.ops.len() + self.ledgers.len()
    }
}
