//! JSON records in the metadata store: typed reads and compare-and-set writes.

use bytes::Bytes;
use magnetar_common::metadata::{Expect, MetadataError, Op, SharedMetadata, Version};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use super::error::StoreError;
use super::written;

/// A record is changed by people and by first use, never in a hot loop: losing the race this often in a row means
/// that something is wrong.
const UPDATE_ATTEMPTS: usize = 16;

#[derive(Clone)]
pub(super) struct Records {
    pub(super) metadata: SharedMetadata,
    pub(super) changes: PolicyChanges,
}

/// How often policies may have changed: by this broker, which notes it when it has written any, or by others, which the
/// watch on the records notes. Clones count together.
#[derive(Clone, Debug, Default)]
pub struct PolicyChanges(watch::Sender<u64>);

impl PolicyChanges {
    /// What is read after this call is valid until the number changes.
    pub fn count(&self) -> u64 {
        *self.0.borrow()
    }

    /// Policies may have changed.
    pub fn note(&self) {
        self.0.send_modify(|count| *count += 1);
    }

    /// Resolves when the count is another one. Cancel-safe.
    pub async fn since(&self, count: u64) {
        // Fails only when the sender is gone, which `self` keeps.
        let _ = self.0.subscribe().wait_for(|now| *now != count).await;
    }
}

impl Records {
    pub(super) async fn get<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, StoreError> {
        Ok(self.read(key).await?.map(|(value, _)| value))
    }

    pub(super) async fn exists(&self, key: &str) -> Result<bool, StoreError> {
        Ok(self.metadata.get(key).await?.is_some())
    }

    /// Names of the records directly below a key, sorted.
    pub(super) async fn names(&self, key: &str) -> Result<Vec<String>, StoreError> {
        Ok(self.metadata.children(key).await?)
    }

    /// Writes a new record if `parent` exists. `what` names it in errors.
    pub(super) async fn create<T: Serialize>(
        &self,
        key: &str,
        value: &T,
        what: &str,
        parent: Option<(&str, &str)>,
    ) -> Result<(), StoreError> {
        self.create_with(key, value, what, parent, None).await
    }

    /// The same with one more operation in the transaction.
    pub(super) async fn create_with<T: Serialize>(
        &self,
        key: &str,
        value: &T,
        what: &str,
        parent: Option<(&str, &str)>,
        beside: Option<Op>,
    ) -> Result<(), StoreError> {
        let mut ops = Vec::from_iter([put(key, value, Expect::Missing)?].into_iter().chain(beside));
        if let Some((parent_key, parent_what)) = parent {
            let Some(found) = self.metadata.get(parent_key).await? else {
                return Err(StoreError::NotFound(parent_what.to_owned()));
            };
            ops.push(Op::Check { key: parent_key.to_owned(), expect: Expect::Version(found.version) });
        }
        match self.write(ops).await {
            Ok(()) => Ok(()),
            Err(MetadataError::Conflict { key: failed }) if failed == key => {
                Err(StoreError::Exists(what.to_owned()))
            }
            Err(MetadataError::Conflict { .. }) => Err(StoreError::Contended(what.to_owned())),
            Err(other) => Err(other.into()),
        }
    }

    /// Changes an existing record; `change` may run several times.
    pub(super) async fn update<T: Serialize + DeserializeOwned>(
        &self,
        key: &str,
        what: &str,
        change: impl FnMut(&mut T) -> Result<(), StoreError>,
    ) -> Result<T, StoreError> {
        self.change(key, what, || Err(StoreError::NotFound(what.to_owned())), change).await
    }

    /// Changes a record that begins as its default where there is none; `change` may run several times.
    pub(super) async fn upsert<T: Serialize + DeserializeOwned + Default>(
        &self,
        key: &str,
        what: &str,
        change: impl FnMut(&mut T) -> Result<(), StoreError>,
    ) -> Result<T, StoreError> {
        self.change(key, what, || Ok(T::default()), change).await
    }

    async fn change<T: Serialize + DeserializeOwned>(
        &self,
        key: &str,
        what: &str,
        missing: impl Fn() -> Result<T, StoreError>,
        mut change: impl FnMut(&mut T) -> Result<(), StoreError>,
    ) -> Result<T, StoreError> {
        for _ in 0..UPDATE_ATTEMPTS {
            let (mut value, expect) = match self.read::<T>(key).await? {
                Some((value, version)) => (value, Expect::Version(version)),
                None => (missing()?, Expect::Missing),
            };
            change(&mut value)?;
            match self.write(vec![put(key, &value, expect)?]).await {
                Ok(()) => return Ok(value),
                Err(MetadataError::Conflict { .. }) => {}
                Err(other) => return Err(other.into()),
            }
        }
        Err(StoreError::Contended(what.to_owned()))
    }

    pub(super) async fn delete(&self, key: &str, what: &str) -> Result<(), StoreError> {
        match self.write(vec![Op::Delete { key: key.to_owned(), expect: Expect::Any }]).await {
            Err(MetadataError::NotFound { .. }) => Err(StoreError::NotFound(what.to_owned())),
            other => Ok(other?),
        }
    }

    /// Applies operations on records, and notes a change of policies even if they fail: their outcome may be unknown.
    pub(super) async fn write(&self, ops: Vec<Op>) -> Result<(), MetadataError> {
        let _noted = Noted(&self.changes);
        written::transact(&self.metadata, ops).await
    }

    async fn read<T: DeserializeOwned>(&self, key: &str) -> Result<Option<(T, Version)>, StoreError> {
        let Some(found) = self.metadata.get(key).await? else { return Ok(None) };
        let value = serde_json::from_slice(&found.bytes)
            .map_err(|error| StoreError::Corrupt { key: key.to_owned(), reason: error.to_string() })?;
        Ok(Some((value, found.version)))
    }
}

/// Notes a change when it has been tried, also when the caller was cancelled.
struct Noted<'a>(&'a PolicyChanges);

impl Drop for Noted<'_> {
    fn drop(&mut self) {
        self.0.note();
    }
}

/// A put of a record's JSON.
pub(super) fn put<T: Serialize>(key: &str, value: &T, expect: Expect) -> Result<Op, StoreError> {
    let json = serde_json::to_vec(value)
        .map_err(|error| StoreError::Invalid(format!("record {key} has no JSON form: {error}")))?;
    Ok(Op::Put { key: key.to_owned(), value: Bytes::from(json), expect, lease: None })
}
