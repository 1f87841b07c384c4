//! Finds the publish rate limits that a namespace's writes to a state topic are charged to.
//!
//! These are the limits of the namespace's tenant and of its resource group. The cluster's limit is excluded:
//! a write is charged immediately and in full, so a large one would stall the producers of all other tenants.

use std::time::Duration;

use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_topic::RateQuota;
use magnetar_common::topic_name::NamespaceName;

use super::BrokerService;

impl BrokerService {
    /// Returns the publish quota for a namespace's writes to a state topic. Fails only if the policies cannot
    /// be read and none are cached.
    pub async fn publish_quota(&self, namespace: &NamespaceName) -> Result<RateQuota, StoreError> {
        let read = async {
            let groups = self.policies.tenant_groups(namespace).await?;
            Ok(Some(RateQuota::new(&self.resource_groups, &groups)))
        };
        Ok(self
            .reads
            .read_through(&self.publish_quotas, namespace, Duration::MAX, read)
            .await?
            .unwrap_or_default())
    }
}
