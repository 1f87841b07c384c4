//! Finds the publish rates to which a namespace's writes to a state topic are charged.
//!
//! These are the rates of its tenant and of its resource group. The cluster's rate is left out: a write is charged at once and in
//! full, so a large one would stall the producers of all other tenants.

use std::collections::HashMap;
use std::time::Duration;

use magnetar_broker_topic::PublishQuota;
use magnetar_common::topic_name::NamespaceName;
use parking_lot::Mutex;

use super::BrokerService;
use crate::namespace::StoreError;

/// After this time without an answer from the metadata store, the last known rates are used.
const METADATA_TIMEOUT: Duration = Duration::from_secs(3);

/// The last known rates are used for this long before the metadata store is asked again.
const RETRY_DELAY: Duration = Duration::from_secs(10);

const NAMESPACES_MAX: usize = 1 << 16;

/// Holding a quota also preserves its debt while the tenant has no topic in memory.
#[derive(Default)]
pub(super) struct PublishQuotas(Mutex<HashMap<NamespaceName, Cached>>);

struct Cached {
    quota: PublishQuota,
    policy_changes: u64,
    retry_at: Duration,
}

impl BrokerService {
    /// Fails only if the policies cannot be read and this broker has never read them.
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
