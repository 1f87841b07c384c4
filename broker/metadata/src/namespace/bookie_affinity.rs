//! Stores a namespace's bookie affinity group, which restricts the bookies that hold its ledgers.

use magnetar_common::topic_name::NamespaceName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::error::StoreError;
use super::store::NamespaceStore;

const PROPERTY: &str = "bookieAffinityGroup";

/// The bookie groups that a namespace's ledgers are placed on (Pulsar's `BookieAffinityGroupData`). Each
/// field is a comma-separated list of group names from the `/bookies` record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BookieAffinityGroup {
    #[serde(rename = "bookkeeperAffinityGroupPrimary", default)]
    pub primary: Option<String>,
    #[serde(rename = "bookkeeperAffinityGroupSecondary", default)]
    pub secondary: Option<String>,
}

impl NamespaceStore {
    /// Returns the namespace's bookie affinity group, or `None` if its ledgers may be placed on any bookie.
    pub async fn bookie_affinity(
        &self,
        name: &NamespaceName,
    ) -> Result<Option<BookieAffinityGroup>, StoreError> {
        self.local_policy(name, PROPERTY).await
    }

    /// Sets or removes the namespace's bookie affinity group. The change applies only to new ledgers. The
    /// namespace must exist.
    pub async fn set_bookie_affinity(
        &self,
        name: &NamespaceName,
        group: Option<&BookieAffinityGroup>,
    ) -> Result<(), StoreError> {
        self.set_local_policy(name, PROPERTY, group).await
    }
}
