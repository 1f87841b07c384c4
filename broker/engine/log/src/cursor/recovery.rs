//! Recovers a cursor and fences its previous owner.

use std::collections::BTreeMap;

use magnetar_common::layout;

use super::error::CursorError;
use super::repeating::Failures;
use super::snapshot::Snapshot;
use super::state::Cursor;
use super::store::{CursorStore, StoredCursor};
use crate::managed_ledger::{Conditions, LedgerList, MlConfig, MlEnv, Owner};

/// Maximum number of attempts to take a cursor over. An attempt fails if the previous owner has just started
/// a new cursor ledger. That happens once at most, unless two brokers are competing for the topic.
const TAKE_OVER_ATTEMPTS: usize = 8;

/// A cursor that was taken over from its previous owner: its store and its last persisted state.
pub struct TakenOver {
    store: CursorStore,
    snapshot: Snapshot,
}

impl TakenOver {
    pub fn name(&self) -> &str {
        &self.store.name
    }

    /// Returns the cursor's store, its state adjusted to the current ledgers, and its subscription
    /// properties.
    pub fn restore(self, ledgers: &LedgerList) -> (CursorStore, Cursor, BTreeMap<String, String>) {
        let properties = self.store.properties.clone();
        (self.store, Cursor::restore(&self.snapshot, ledgers), properties)
    }
}

/// A cursor that the owner of a loaded topic has stored.
pub struct AddedCursor {
    pub cursor: TakenOver,
    /// Whether the cursor has the given state. Otherwise it existed already, and has kept its own.
    pub is_new: bool,
}

impl Owner {
    /// Stores a new cursor, unless another broker has taken the topic over. A former owner could otherwise add a cursor
    /// to a deleted topic, and a new topic would inherit it. If the metadata store falls silent, this waits for it.
    #[magnetar_common::boxed]
    pub async fn add_cursor(
        &mut self,
        config: &MlConfig,
        name: &str,
        snapshot: Snapshot,
        properties: BTreeMap<String, String>,
    ) -> Result<AddedCursor, CursorError> {
        let key = layout::cursor(&self.name, name);
        let mut failures = Failures::default();
        loop {
            let error = match self.try_add_cursor(config, name, snapshot.clone(), properties.clone()).await {
                Ok(added) => return Ok(added),
                Err(error) => error,
            };
            if !failures.must_repeat(&self.env, &key, &error).await {
                return Err(error);
            }
        }
    }

    /// A cursor that exists is taken over. Either this owner created it and never got the response, or an earlier owner
    /// created it after the cursors were listed. It may also belong to a newer owner, so ownership is checked twice. If
    /// the first check fails, the cursor is not touched. If the second fails, only its own state was written back.
    async fn try_add_cursor(
        &mut self,
        config: &MlConfig,
        name: &str,
        snapshot: Snapshot,
        properties: BTreeMap<String, String>,
    ) -> Result<AddedCursor, CursorError> {
        let store = CursorStore::at(&self.env, config, &self.name, name);
        match store.write_first_head(Some(self), snapshot.clone(), properties).await {
            Ok(store) => Ok(AddedCursor { cursor: TakenOver { store, snapshot }, is_new: true }),
            Err(CursorError::Exists(_)) => {
                self.check().await?;
                let cursor = CursorStore::take_over(&self.env, config, &self.name, name, None).await?;
                self.check().await?;
                Ok(AddedCursor { cursor, is_new: false })
            }
            Err(error) => Err(error),
        }
    }
}

impl CursorStore {
    /// Takes a cursor over, after which its previous owner cannot persist anything. Returns the store, the
    /// state adjusted to the current ledgers, and the subscription properties. Pass `found` from a listing to
    /// save a metadata read.
    #[magnetar_common::boxed]
    pub async fn recover(
        env: &MlEnv,
        config: &MlConfig,
        managed_ledger: &str,
        name: &str,
        found: Option<StoredCursor>,
        ledgers: &LedgerList,
    ) -> Result<(Self, Cursor, BTreeMap<String, String>), CursorError> {
        Ok(Self::take_over(env, config, managed_ledger, name, found).await?.restore(ledgers))
    }

    /// Runs the part of [`recover`](Self::recover) that does not need the list of ledgers, so that it can run
    /// concurrently with opening the managed ledger. The order does not matter, because the previous owner
    /// must stop once it loses either the cursor or the managed ledger.
    #[magnetar_common::boxed]
    pub async fn take_over(
        env: &MlEnv,
        config: &MlConfig,
        managed_ledger: &str,
        name: &str,
        found: Option<StoredCursor>,
    ) -> Result<TakenOver, CursorError> {
        Self::take_over_if(env, config, managed_ledger, name, found, &Conditions::NONE).await
    }

    /// Does the same as [`take_over`](Self::take_over), but fails with `Fenced` instead of touching a cursor that was
    /// written after the conditions ceased to hold. The caller must have checked them after it listed `found`.
    #[magnetar_common::boxed]
    pub async fn take_over_if(
        env: &MlEnv,
        config: &MlConfig,
        managed_ledger: &str,
        name: &str,
        mut found: Option<StoredCursor>,
        conditions: &Conditions,
    ) -> Result<TakenOver, CursorError> {
        let mut attempt = 1;
        loop {
            let mut store = Self::at(env, config, managed_ledger, name);
            let head = match found.take() {
                Some(found) => store.decode_head(found.head)?,
                None => {
                    let head = store.load_head().await?;
                    if !conditions.hold(&env.metadata).await? {
                        return Err(CursorError::Fenced(name.to_owned()));
                    }
                    head
                }
            };
            let state = store.recover_snapshot(head).await?;
            match store.write_recovered(state).await {
                Ok(snapshot) => return Ok(TakenOver { store, snapshot }),
                // The previous owner is still running and has started a new cursor ledger, which may hold a
                // newer state.
                Err(CursorError::Fenced(_)) if attempt < TAKE_OVER_ATTEMPTS => attempt += 1,
                Err(error) => return Err(error),
            }
        }
    }
}
