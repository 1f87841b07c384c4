//! Finds the publish rate limits that a namespace's writes to a state topic are charged to.
//!
//! These are the limits of the namespace's tenant and of its resource group. The cluster's limit is excluded:
//! a write is charged immediately and in full, so a large one would stall the producers of all other tenants.

use std::collections::HashMap;
use std::time::Duration;

use magnetar_broker_topic::PublishQuota;
use magnetar_common::topic_name::NamespaceName;
use parking_lot::Mutex;

use super::BrokerService;
use crate::namespace::StoreError;

/// Timeout for reading the rate limits from the metadata store. After it, the last known limits are used.
const METADATA_TIMEOUT: Duration = Duration::from_secs(3);

/// Delay before a failed read is retried. The last known limits are used in the meantime.
const RETRY_DELAY: Duration = Duration::from_secs(10);

const NAMESPACES_MAX: usize = 1 << 16;

/// The cached publish quota of each namespace. Caching a quota also preserves its overdraft while the tenant
/// has no loaded topic.
#[derive(Default)]
pub(super) struct PublishQuotas(Mutex<HashMap<NamespaceName, Cached>>);

struct Cached {
    quota: PublishQuota,
    policy_changes: u64,
    retry_at: Duration,
}

impl BrokerService {
    /// Returns the publish quota for a namespace's writes to a state topic. Fails only if the policies cannot
    /// be read and none are cached.
    pub async fn publish_quota(&self, namespace: &NamespaceName) -> Result<PublishQuota, StoreError> {
        let policy_changes = self.policies.changes().count();
        if let Some(cached) = self.publish_quotas.0.lock().get(namespace)
            && (cached.policy_changes == policy_changes || self.clock.now() < cached.retry_at)
        {
            return Ok(cached.quota.clone());
        }
        let read = tokio::select! {
            biased;
            read = self.policies.tenant_groups(namespace) => read,
            () = self.clock.sleep(METADATA_TIMEOUT) => Err(StoreError::Metadata("the request timed out".into())),
        };
        let mut cache = self.publish_quotas.0.lock();
        match read {
            Ok(groups) => {
                let quota = PublishQuota::new(&self.resource_groups, &groups);
                if cache.len() >= NAMESPACES_MAX {
                    cache.clear();
                }
                let cached = Cached { quota: quota.clone(), policy_changes, retry_at: Duration::ZERO };
                cache.insert(namespace.clone(), cached);
                Ok(quota)
            }
            Err(error) => {
                let cached = cache.get_mut(namespace).ok_or(error)?;
                cached.retry_at = self.clock.now() + RETRY_DELAY;
                Ok(cached.quota.clone())
            }
        }
    }
}
