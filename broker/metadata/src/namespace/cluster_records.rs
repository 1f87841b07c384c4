//! Updates clusters, failure domains and resource groups. Each update is conditional on the records that it
//! has read, so that concurrent updates neither overwrite nor contradict each other.

use magnetar_broker_topic::policies::RESOURCE_GROUP;
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError, Op};
use magnetar_common::topic_name::NamespaceName;
use serde_json::Value;

use super::error::StoreError;
use super::policies::{ClusterData, Policies};
use super::records::put;
use super::store::NamespaceStore;
use crate::isolation::FailureDomain;

/// Maximum number of compare-and-set attempts for one update.
const ATTEMPTS: usize = 16;

/// The error for a broker that already belongs to another failure domain.
pub struct DomainConflict {
    pub broker: String,
    pub domain: String,
}

impl NamespaceStore {
    /// Atomically sets one property of a cluster's record, and leaves the other properties unchanged.
    pub async fn set_cluster_property(
        &self,
        cluster: &str,
        property: &str,
        value: Value,
    ) -> Result<(), StoreError> {
        let set = |record: &mut ClusterData| {
            record.others.insert(property.to_owned(), value.clone());
            Ok(())
        };
        self.records.update(&layout::cluster(cluster), &format!("cluster {cluster}"), set).await.map(drop)
    }

    /// Creates or replaces a failure domain, unless one of its brokers belongs to another domain.
    pub async fn set_failure_domain(
        &self,
        cluster: &str,
        name: &str,
        wanted: &FailureDomain,
    ) -> Result<Result<(), DomainConflict>, StoreError> {
        let cluster_key = layout::cluster(cluster);
        let key = format!("{}/{name}", layout::failure_domains(cluster));
        for _ in 0..ATTEMPTS {
            let found = self.records.metadata.get(&cluster_key).await?;
            let found = found.ok_or_else(|| StoreError::NotFound(format!("cluster {cluster}")))?;
            for (other, domain) in self.failure_domains(cluster).await? {
                if let Some(broker) =
                    domain.brokers.intersection(&wanted.brokers).next().filter(|_| other != name)
                {
                    return Ok(Err(DomainConflict { broker: broker.clone(), domain: other }));
                }
            }
            // Every change of a domain rewrites the cluster's record, whose version thereby covers all of its domains.
            let expect = Expect::Version(found.version);
            let guard = Op::Put { key: cluster_key.clone(), value: found.bytes, expect, lease: None };
            match self.records.write(vec![guard, put(&key, wanted, Expect::Any)?]).await {
                Ok(()) => return Ok(Ok(())),
                Err(MetadataError::Conflict { .. } | MetadataError::NotFound { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(StoreError::Contended(format!("the failure domain list of cluster {cluster}")))
    }

    /// Adds a namespace to a resource group. If this succeeds, a concurrent deletion of the group fails.
    pub async fn join_resource_group(
        &self,
        namespace: &NamespaceName,
        group: &str,
    ) -> Result<(), StoreError> {
        let key = layout::resource_group(group);
        let what = format!("resource group {group}");
        if !self.records.exists(&key).await? {
            return Err(StoreError::NotFound(what));
        }
        let mut before = None;
        let join = |policies: &mut Policies| {
            before = policies.others.insert(RESOURCE_GROUP.to_owned(), group.into());
            Ok(())
        };
        self.update_namespace(namespace, join).await?;
        // Rewriting the group's record changes its version, which makes a concurrent deletion check the
        // namespaces again.
        let outcome = self.records.update(&key, &what, |_: &mut Value| Ok(())).await;
        if let Err(StoreError::NotFound(_)) = outcome {
            let undo = |policies: &mut Policies| {
                if is_member(policies, group) {
                    policies.others.remove(RESOURCE_GROUP);
                    policies.others.extend(before.clone().map(|before| (RESOURCE_GROUP.to_owned(), before)));
                }
                Ok(())
            };
            self.update_namespace(namespace, undo).await?;
        }
        outcome.map(drop)
    }

    /// Deletes a resource group. Fails with `Invalid` while a namespace is in it.
    pub async fn delete_resource_group(&self, group: &str) -> Result<(), StoreError> {
        let key = layout::resource_group(group);
        let what = format!("resource group {group}");
        for _ in 0..ATTEMPTS {
            let found =
                self.records.metadata.get(&key).await?.ok_or_else(|| StoreError::NotFound(what.clone()))?;
            for namespace in self.all_namespaces().await? {
                if self.namespace(&namespace).await?.is_some_and(|policies| is_member(&policies, group)) {
                    return Err(StoreError::Invalid(format!(
                        "{what} is in use by namespace {namespace}; remove the namespace from the group \
                         first"
                    )));
                }
            }
            match self
                .records
                .write(vec![Op::Delete { key: key.clone(), expect: Expect::Version(found.version) }])
                .await
            {
                Ok(()) => return Ok(()),
                Err(MetadataError::Conflict { .. } | MetadataError::NotFound { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(StoreError::Contended(what))
    }
}

fn is_member(policies: &Policies, group: &str) -> bool {
    policies.others.get(RESOURCE_GROUP).is_some_and(|joined| joined == group)
}
