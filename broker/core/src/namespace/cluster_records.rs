//! Changes to clusters, failure domains and resource groups that depend on what is stored. Each one is conditional on the
//! records that it has read, so that concurrent changes neither overwrite nor contradict each other.

use magnetar_broker_topic::policies::RESOURCE_GROUP;
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError, Op};
use magnetar_common::topic_name::NamespaceName;
use serde_json::Value;

use super::error::StoreError;
use super::policies::{ClusterData, Policies};
use super::records::put;
use super::store::NamespaceStore;
use crate::balance::FailureDomain;

/// Lost races in a row before giving up.
const ATTEMPTS: usize = 16;

/// The failure domain that a broker is in already.
pub struct DomainConflict {
    pub broker: String,
    pub domain: String,
}

impl NamespaceStore {
    /// Sets one property of a cluster's record, and keeps the others as they are at that moment.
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

    /// Creates or replaces a failure domain, unless one of its brokers is in another one.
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
        Err(StoreError::Contended(format!("the failure domains of cluster {cluster}")))
    }

    /// Puts a namespace into a resource group. If this succeeds, a concurrent deletion of the group fails.
    pub async fn join_resource_group(
        &self,
        namespace: &NamespaceName,
        group: &str,
    ) -> Result<(), StoreError> {
        let (key, what) = (layout::resource_group(group), format!("resource group {group}"));
        if !self.records.exists(&key).await? {
            return Err(StoreError::NotFound(what));
        }
        let mut before = None;
        let join = |policies: &mut Policies| {
            before = policies.others.insert(RESOURCE_GROUP.to_owned(), group.into());
            Ok(())
        };
        self.update_namespace(namespace, join).await?;
        // The new version makes a deletion look at the namespaces again.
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
        let (key, what) = (layout::resource_group(group), format!("resource group {group}"));
        for _ in 0..ATTEMPTS {
            let found =
                self.records.metadata.get(&key).await?.ok_or_else(|| StoreError::NotFound(what.clone()))?;
            for namespace in self.all_namespaces().await? {
                if self.namespace(&namespace).await?.is_some_and(|policies| is_member(&policies, group)) {
                    return Err(StoreError::Invalid(format!(
                        "namespace {namespace} is in {what}; take it out first"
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
