//! Reads and writes the namespace policies that apply only in this cluster. They are stored in the same
//! record as the namespace's bundles (`/admin/local-policies`).

use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError};
use magnetar_common::topic_name::NamespaceName;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::error::StoreError;
use super::records::put;
use super::store::NamespaceStore;

/// Maximum number of compare-and-set attempts. Conflicts are rare, because only bundle splits and operators
/// change the record.
const ATTEMPTS: usize = 8;

/// The property of the local policies that names the namespace's anti-affinity group.
pub const ANTI_AFFINITY: &str = "namespaceAntiAffinityGroup";

impl NamespaceStore {
    /// Returns the namespace's anti-affinity group, or `None` if it has none. The namespaces of a group are
    /// spread over as many brokers as possible.
    pub async fn anti_affinity(&self, name: &NamespaceName) -> Result<Option<String>, StoreError> {
        self.local_policy(name, ANTI_AFFINITY).await
    }

    /// Sets or removes the namespace's anti-affinity group. Bundles that already have an owner move only when
    /// they are unloaded. The namespace must exist.
    pub async fn set_anti_affinity(
        &self,
        name: &NamespaceName,
        group: Option<&str>,
    ) -> Result<(), StoreError> {
        self.set_local_policy(name, ANTI_AFFINITY, group).await
    }

    pub(super) async fn local_policy<T: DeserializeOwned>(
        &self,
        name: &NamespaceName,
        property: &str,
    ) -> Result<Option<T>, StoreError> {
        let key = layout::local_policies(name);
        let record: Option<Map<String, Value>> = self.records.get(&key).await?;
        let value = record.and_then(|mut record| record.remove(property)).filter(|value| !value.is_null());
        let Some(value) = value else { return Ok(None) };
        serde_json::from_value(value).map_err(|error| StoreError::Corrupt { key, reason: error.to_string() })
    }

    /// Sets one property of the namespace's local policies, or removes it if `value` is `None`. The namespace
    /// must exist.
    pub(super) async fn set_local_policy(
        &self,
        name: &NamespaceName,
        property: &str,
        value: Option<impl Serialize>,
    ) -> Result<(), StoreError> {
        let what = || format!("namespace {name}");
        let key = layout::local_policies(name);
        let invalid = |error: serde_json::Error| StoreError::Invalid(error.to_string());
        let value = value.map(serde_json::to_value).transpose().map_err(invalid)?;
        for _ in 0..ATTEMPTS {
            let found = self.records.metadata.get(&key).await?;
            let expect = found.as_ref().map_or(Expect::Missing, |found| Expect::Version(found.version));
            let mut record: Map<String, Value> = match &found {
                Some(found) => serde_json::from_slice(&found.bytes)
                    .map_err(|error| StoreError::Corrupt { key: key.clone(), reason: error.to_string() })?,
                None if value.is_none() => return Ok(()),
                None => {
                    let policies = self.namespace(name).await?.ok_or_else(|| StoreError::NotFound(what()))?;
                    let bundles = serde_json::to_value(policies.bundles).map_err(invalid)?;
                    Map::from_iter([("bundles".to_owned(), bundles)])
                }
            };
            match &value {
                Some(value) => drop(record.insert(property.to_owned(), value.clone())),
                None => drop(record.remove(property)),
            }
            match self.records.write(vec![put(&key, &record, expect)?]).await {
                Ok(()) => return Ok(()),
                Err(MetadataError::Conflict { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(StoreError::Contended(format!("the local policy record of {}", what())))
    }
}
