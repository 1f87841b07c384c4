//! Reads and writes cluster-wide operator records, such as racks, resource groups and quotas, under Pulsar's
//! keys.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::error::StoreError;
use super::store::NamespaceStore;

impl NamespaceStore {
    pub async fn setting<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, StoreError> {
        self.records.get(key).await
    }

    /// Returns the sorted names of the records directly below a key.
    #[magnetar_common::boxed]
    pub async fn settings(&self, parent: &str) -> Result<Vec<String>, StoreError> {
        self.records.names(parent).await
    }

    /// Updates a record, starting from its default value if it does not exist. `change` may run several
    /// times. `what` describes the record in errors.
    pub async fn change_setting<T: Serialize + DeserializeOwned + Default>(
        &self,
        key: &str,
        what: &str,
        change: impl FnMut(&mut T) -> Result<(), StoreError>,
    ) -> Result<T, StoreError> {
        self.records.upsert(key, what, change).await
    }

    /// Deletes a record. Fails with `NotFound` if it does not exist.
    #[magnetar_common::boxed]
    pub async fn delete_setting(&self, key: &str, what: &str) -> Result<(), StoreError> {
        self.records.delete(key, what).await
    }
}
