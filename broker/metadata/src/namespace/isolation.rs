//! Reads and writes a cluster's namespace isolation policies and failure domains.

use std::collections::BTreeMap;

use magnetar_common::layout;

use super::error::StoreError;
use super::store::NamespaceStore;
use crate::isolation::{FailureDomain, IsolationPolicies};

impl NamespaceStore {
    /// Returns the cluster's namespace isolation policies. The map is empty if there are none.
    #[magnetar_common::boxed]
    pub async fn isolation(&self, cluster: &str) -> Result<IsolationPolicies, StoreError> {
        Ok(self.records.get(&layout::isolation_policies(cluster)).await?.unwrap_or_default())
    }

    /// Returns the cluster's failure domains, by name.
    #[magnetar_common::boxed]
    pub async fn failure_domains(
        &self,
        cluster: &str,
    ) -> Result<BTreeMap<String, FailureDomain>, StoreError> {
        let parent = layout::failure_domains(cluster);
        let mut domains = BTreeMap::new();
        for name in self.records.names(&parent).await? {
            let domain = self.records.get(&format!("{parent}/{name}")).await?;
            domains.extend(domain.map(|domain| (name, domain)));
        }
        Ok(domains)
    }

    /// Changes the cluster's isolation policies atomically. `change` may run several times. The cluster must
    /// exist.
    pub async fn change_isolation(
        &self,
        cluster: &str,
        mut change: impl FnMut(&mut IsolationPolicies),
    ) -> Result<(), StoreError> {
        if self.cluster(cluster).await?.is_none() {
            return Err(StoreError::NotFound(format!("cluster {cluster}")));
        }
        let change = |policies: &mut IsolationPolicies| {
            change(policies);
            Ok(())
        };
        let what = format!("the isolation policy record of cluster {cluster}");
        self.records.upsert(&layout::isolation_policies(cluster), &what, change).await.map(drop)
    }
}
