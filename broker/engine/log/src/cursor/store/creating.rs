//! Creates the record of a new cursor.

use std::collections::BTreeMap;

use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError, Op, version_of_put};
use magnetar_proto_base::ids::LedgerId;

use super::CursorStore;
use crate::cursor::error::CursorError;
use crate::cursor::head::Head;
use crate::cursor::snapshot::Snapshot;
use crate::cursor::state::Cursor;
use crate::managed_ledger::{MarkDelete, MlConfig, MlEnv, MlError, Owner};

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

    pub(in crate::cursor) async fn write_first_head(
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
}
