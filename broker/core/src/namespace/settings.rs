//! Records that operators write about the cluster, under Pulsar's keys: racks, resource groups, quotas.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::error::StoreError;
use super::store::NamespaceStore;

impl NamespaceStore {
    pub async fn setting<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, StoreError> {
        self.records.get(key).await
    }

    /// Names of the records directly below a key, sorted.
    pub async fn settings(&self, parent: &str) -> Result<Vec<String>, StoreError> {
        self.records.names(parent).await
    }

    /// Changes a record, which begins as its default; `change` may run several times. `what` names it in errors.
    pub async fn change_setting<T: Serialize + DeserializeOwned + Default>(
        &self,
        key: &str,
        what: &str,
        change: impl FnMut(&mut T) -> Result<(), StoreError>,
    ) -> Result<T, StoreError> {
        self.records.upsert(key, what, change).await
    }

    /// `NotFound` if there is none.
    pub async fn delete_setting(&self, key: &str, what: &str) -> Result<(), StoreError> {
        self.records.delete(key, what).await
    }
}
