//! Which bookies a namespace's ledgers may lie on: Pulsar's bookie affinity group.

use magnetar_common::topic_name::NamespaceName;
use serde::{Deserialize, Serialize};

use super::error::StoreError;
use super::store::NamespaceStore;

const PROPERTY: &str = "bookieAffinityGroup";

/// Names of groups in the record `/bookies`; several stand with commas between them. (Pulsar's `BookieAffinityGroupData`.)
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BookieAffinityGroup {
    #[serde(rename = "bookkeeperAffinityGroupPrimary", default)]
    pub primary: Option<String>,
    #[serde(rename = "bookkeeperAffinityGroupSecondary", default)]
    pub secondary: Option<String>,
}

impl NamespaceStore {
    /// The namespace's group; `None` when its ledgers may lie anywhere.
    pub async fn bookie_affinity(
        &self,
        name: &NamespaceName,
    ) -> Result<Option<BookieAffinityGroup>, StoreError> {
        self.local_policy(name, PROPERTY).await
    }

    /// Sets the group, or removes it. It counts for ledgers that are made from then on. The namespace must exist.
    pub async fn set_bookie_affinity(
        &self,
        name: &NamespaceName,
        group: Option<&BookieAffinityGroup>,
    ) -> Result<(), StoreError> {
        self.set_local_policy(name, PROPERTY, group).await
    }
}
