//! Lists the records of a topic's cursors without taking them over.

use std::collections::BTreeMap;

use magnetar_common::metadata::{Expect, Op, Value};
use magnetar_common::{layout, topic_name};
use magnetar_proto_base::ids::LedgerId;

use super::CursorStore;
use crate::cursor::error::{CursorError, DecodeError};
use crate::cursor::head::Head;
use crate::cursor::state::Cursor;
use crate::managed_ledger::{LedgerList, MlEnv};

/// A cursor's name and raw record, as listed from the metadata store.
#[derive(Clone, Debug)]
pub struct StoredCursor {
    pub name: String,
    pub(in crate::cursor) head: Value,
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

    /// Returns whether the cursor's state is in a ledger, which a takeover must recover.
    pub fn has_ledger(&self) -> bool {
        Head::decode(&self.head.bytes).is_ok_and(|head| head.ledger.is_some())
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

impl CursorStore {
    /// Lists the durable cursors of a managed ledger, ordered by their encoded names.
    #[magnetar_common::boxed]
    pub async fn list(env: &MlEnv, managed_ledger: &str) -> Result<Vec<StoredCursor>, CursorError> {
        let prefix = format!("{}/", layout::managed_ledger(managed_ledger));
        let found = env.metadata.scan(&prefix, None, usize::MAX).await?;
        found.into_iter().map(|(key, head)| StoredCursor::new(&key[prefix.len()..], head)).collect()
    }
}
