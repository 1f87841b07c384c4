//! Keeps the released access to the metadata of tenants, namespaces and topics.

use std::collections::BTreeMap;
use std::sync::Arc;

use magnetar_broker_core::balance::{FailureDomain, IsolationPolicies};
use magnetar_broker_core::namespace::{
    BookieAffinityGroup, BrokerSettings, ClusterData, DomainConflict, Mode, PartitionedTopicMetadata,
    Policies, PolicyChanges, Target, TenantInfo,
};
use magnetar_common::metadata::{Expect, MetadataError, Op, SharedMetadata, Version};
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::{StoreError, inner};

/// The interface to the metadata records of clusters, tenants, namespaces and topics. Every change is durable
/// and visible to all brokers before it returns. Cheap to clone.
#[derive(Clone)]
pub struct NamespaceStore(pub(super) inner::NamespaceStore);

impl NamespaceStore {
    /// Returns the namespace's bookie affinity group, or `None` if its ledgers may be placed on any bookie.
    pub async fn bookie_affinity(
        &self,
        name: &NamespaceName,
    ) -> Result<Option<BookieAffinityGroup>, StoreError> {
        self.0.bookie_affinity(name).await.map_err(Into::into)
    }

    /// Sets or removes the namespace's bookie affinity group. The change applies only to new ledgers. The
    /// namespace must exist.
    pub async fn set_bookie_affinity(
        &self,
        name: &NamespaceName,
        group: Option<&BookieAffinityGroup>,
    ) -> Result<(), StoreError> {
        self.0.set_bookie_affinity(name, group).await.map_err(Into::into)
    }

    /// Returns the current dynamic settings. The result is cached until the next policy change.
    pub async fn broker_settings(&self) -> Result<Arc<BrokerSettings>, StoreError> {
        self.0.broker_settings().await.map_err(Into::into)
    }

    /// Returns the settings that operators have set, without defaults. Despite its name, this function only
    /// reads.
    pub async fn set_broker_settings(&self) -> Result<BTreeMap<String, String>, StoreError> {
        self.0.set_broker_settings().await.map_err(Into::into)
    }

    /// Changes a dynamic setting for all brokers. `None` restores the default.
    pub async fn set_broker_setting(&self, name: &str, text: Option<&str>) -> Result<(), StoreError> {
        self.0.set_broker_setting(name, text).await.map_err(Into::into)
    }

    /// Returns the namespace's effective policies: its own, with unset ones filled from the broker settings.
    pub async fn policies_in_force(&self, name: &NamespaceName) -> Result<Option<Policies>, StoreError> {
        self.0.policies_in_force(name).await.map_err(Into::into)
    }

    /// Atomically sets one property of a cluster's record, and leaves the other properties unchanged.
    pub async fn set_cluster_property(
        &self,
        cluster: &str,
        property: &str,
        value: Value,
    ) -> Result<(), StoreError> {
        self.0.set_cluster_property(cluster, property, value).await.map_err(Into::into)
    }

    /// Creates or replaces a failure domain, unless one of its brokers belongs to another domain.
    pub async fn set_failure_domain(
        &self,
        cluster: &str,
        name: &str,
        wanted: &FailureDomain,
    ) -> Result<Result<(), DomainConflict>, StoreError> {
        self.0.set_failure_domain(cluster, name, wanted).await.map_err(Into::into)
    }

    /// Adds a namespace to a resource group. If this succeeds, a concurrent deletion of the group fails.
    pub async fn join_resource_group(
        &self,
        namespace: &NamespaceName,
        group: &str,
    ) -> Result<(), StoreError> {
        self.0.join_resource_group(namespace, group).await.map_err(Into::into)
    }

    /// Deletes a resource group. Fails with `Invalid` while a namespace is in it.
    pub async fn delete_resource_group(&self, group: &str) -> Result<(), StoreError> {
        self.0.delete_resource_group(group).await.map_err(Into::into)
    }

    /// Marks a partitioned topic as deleted. Its partitions are then not loaded for clients, and a broker finishes the
    /// deletion if the caller does not.
    #[deprecated(note = "delete the topic through the admin API")]
    pub async fn begin_deletion(&self, topic: &TopicName) -> Result<(), StoreError> {
        self.0.mark(&Target::Topic(topic.clone()), Mode::Forced, None).await?;
        Ok(())
    }

    /// Removes the record of a partitioned topic. The caller deletes the partitions first.
    #[deprecated(note = "delete the topic through the admin API")]
    pub async fn delete_partitioned(&self, topic: &TopicName) -> Result<(), StoreError> {
        let deleted =
            self.0.metadata().delete(&magnetar_common::layout::partitioned_topic(topic), Expect::Any).await;
        inner::PolicyCache::new(self.0.clone()).changes().note();
        match deleted {
            Err(MetadataError::NotFound { .. }) => {
                Err(StoreError::NotFound(format!("partitioned topic {topic}")))
            }
            other => Ok(other?),
        }
    }

    /// Returns all stored heartbeat topics, including those of brokers that have left the cluster.
    pub async fn heartbeats(&self) -> Result<Vec<TopicName>, StoreError> {
        self.0.heartbeats().await.map_err(Into::into)
    }

    /// Returns the cluster's namespace isolation policies. The map is empty if there are none.
    pub async fn isolation(&self, cluster: &str) -> Result<IsolationPolicies, StoreError> {
        self.0.isolation(cluster).await.map_err(Into::into)
    }

    /// Returns the cluster's failure domains, by name.
    pub async fn failure_domains(
        &self,
        cluster: &str,
    ) -> Result<BTreeMap<String, FailureDomain>, StoreError> {
        self.0.failure_domains(cluster).await.map_err(Into::into)
    }

    /// Changes the cluster's isolation policies atomically. `change` may run several times. The cluster must
    /// exist.
    pub async fn change_isolation(
        &self,
        cluster: &str,
        change: impl FnMut(&mut IsolationPolicies),
    ) -> Result<(), StoreError> {
        self.0.change_isolation(cluster, change).await.map_err(Into::into)
    }

    /// Returns the namespace's anti-affinity group, or `None` if it has none. The namespaces of a group are
    /// spread over as many brokers as possible.
    pub async fn anti_affinity(&self, name: &NamespaceName) -> Result<Option<String>, StoreError> {
        self.0.anti_affinity(name).await.map_err(Into::into)
    }

    /// Sets or removes the namespace's anti-affinity group. Bundles that already have an owner move only when
    /// they are unloaded. The namespace must exist.
    pub async fn set_anti_affinity(
        &self,
        name: &NamespaceName,
        group: Option<&str>,
    ) -> Result<(), StoreError> {
        self.0.set_anti_affinity(name, group).await.map_err(Into::into)
    }

    /// Returns a partitioned topic's metadata, or `None` if the topic is not partitioned or does not exist.
    pub async fn partitions(
        &self,
        topic: &TopicName,
    ) -> Result<Option<PartitionedTopicMetadata>, StoreError> {
        self.0.partitions(topic).await.map_err(Into::into)
    }

    /// Returns the number that distinguishes a plain or partitioned topic from earlier ones of the same name. It is 0 for
    /// topics that Apache Pulsar or release 0b170d4 and older created, and `None` if the topic does not exist.
    pub async fn incarnation(&self, topic: &TopicName) -> Result<Option<u64>, StoreError> {
        self.0.incarnation(topic).await.map_err(Into::into)
    }

    /// Returns the sorted names of a namespace's partitioned topics in one domain (persistent or
    /// non-persistent).
    pub async fn partitioned_topics(
        &self,
        domain: Domain,
        namespace: &NamespaceName,
    ) -> Result<Vec<TopicName>, StoreError> {
        self.0.partitioned_topics(domain, namespace).await.map_err(Into::into)
    }

    /// Creates a partitioned topic's record. The partitions themselves are created on first use. The
    /// namespace must exist, and no non-partitioned topic may have the same name.
    pub async fn create_partitioned(
        &self,
        topic: &TopicName,
        metadata: &PartitionedTopicMetadata,
        partitions_max: u32,
    ) -> Result<(), StoreError> {
        self.0.create_partitioned(topic, metadata, partitions_max).await.map_err(Into::into)
    }

    /// Creates a partitioned topic and sets its topic-level policies in the same transaction. Other policies
    /// that were set in advance are kept.
    pub async fn create_with_policies(
        &self,
        topic: &TopicName,
        partitions: u32,
        policies: &Map<String, Value>,
        partitions_max: u32,
    ) -> Result<(), StoreError> {
        self.0.create_with_policies(topic, partitions, policies, partitions_max).await.map_err(Into::into)
    }

    /// Checks that `Self::grow_partitions` would be allowed, and returns the current number of partitions.
    pub async fn check_growth(
        &self,
        topic: &TopicName,
        partitions: u32,
        partitions_max: u32,
    ) -> Result<u32, StoreError> {
        self.0.check_growth(topic, partitions, partitions_max).await.map_err(Into::into)
    }

    /// Increases a topic's number of partitions. Clients rely on the number never decreasing.
    pub async fn grow_partitions(
        &self,
        topic: &TopicName,
        partitions: u32,
        partitions_max: u32,
    ) -> Result<(), StoreError> {
        self.0.grow_partitions(topic, partitions, partitions_max).await.map_err(Into::into)
    }

    /// Sets a partitioned topic's properties, and removes those whose value is `None`. The partitions' own
    /// properties are not changed.
    pub async fn change_partitioned_properties(
        &self,
        topic: &TopicName,
        changes: &[(String, Option<String>)],
    ) -> Result<(), StoreError> {
        self.0.change_partitioned_properties(topic, changes).await.map_err(Into::into)
    }

    /// Writes or deletes a record below `ROUTING`, `TIMED_TOPICS` or `MIRRORS`, if its namespace exists and is not being deleted. Returns false if the
    /// caller must read the record again and retry.
    pub async fn write_routing(&self, namespace: &NamespaceName, op: Op) -> Result<bool, StoreError> {
        self.0.write_routing(namespace, op).await.map_err(Into::into)
    }

    /// Returns the record and version of the scalable topic that `topic` names or is a segment of, even while
    /// that topic is being deleted.
    pub async fn scalable(
        &self,
        topic: &TopicName,
    ) -> Result<Option<(magnetar_broker_core::scalable::Record, Version)>, StoreError> {
        self.0.scalable(topic).await.map_err(Into::into)
    }

    /// Returns a scalable topic's record, unless the topic is missing or being deleted.
    pub async fn scalable_in_use(
        &self,
        topic: &TopicName,
    ) -> Result<Option<magnetar_broker_core::scalable::Record>, StoreError> {
        self.0.scalable_in_use(topic).await.map_err(Into::into)
    }

    /// Returns the sorted names of a namespace's scalable topics.
    pub async fn scalable_topics(&self, namespace: &NamespaceName) -> Result<Vec<TopicName>, StoreError> {
        self.0.scalable_topics(namespace).await.map_err(Into::into)
    }

    /// Returns the sorted names of a namespace's scalable topics that have all of these properties.
    pub async fn scalable_topics_with(
        &self,
        namespace: &NamespaceName,
        properties: &[(String, String)],
    ) -> Result<Vec<TopicName>, StoreError> {
        self.0.scalable_topics_with(namespace, properties).await.map_err(Into::into)
    }

    /// Replaces a scalable topic's record if it still has this version, and returns the new version. Fails
    /// with `Contended` otherwise.
    pub async fn replace_scalable(
        &self,
        topic: &TopicName,
        record: &magnetar_broker_core::scalable::Record,
        version: Version,
    ) -> Result<Version, StoreError> {
        self.0.replace_scalable(topic, record, version).await.map_err(Into::into)
    }

    pub async fn setting<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, StoreError> {
        self.0.setting(key).await.map_err(Into::into)
    }

    /// Returns the sorted names of the records directly below a key.
    pub async fn settings(&self, parent: &str) -> Result<Vec<String>, StoreError> {
        self.0.settings(parent).await.map_err(Into::into)
    }

    /// Updates a record, starting from its default value if it does not exist. `change` may run several
    /// times. `what` describes the record in errors.
    pub async fn change_setting<T: Serialize + DeserializeOwned + Default>(
        &self,
        key: &str,
        what: &str,
        change: impl FnMut(&mut T) -> Result<(), StoreError>,
    ) -> Result<T, StoreError> {
        let mut change = change;
        Ok(self.0.change_setting(key, what, move |value| Ok(change(value)?)).await?)
    }

    /// Deletes a record. Fails with `NotFound` if it does not exist.
    pub async fn delete_setting(&self, key: &str, what: &str) -> Result<(), StoreError> {
        self.0.delete_setting(key, what).await.map_err(Into::into)
    }

    /// Sets the name of this broker's cluster, which selects the value of per-cluster policies.
    pub fn of_cluster(self, name: &str) -> Self {
        self.0.of_cluster(name).into()
    }

    /// Sets the broker's startup settings, under the names of `super::BrokerSettings`. Dynamic settings
    /// override them.
    pub fn with_settings(self, started_with: BTreeMap<String, String>) -> Self {
        self.0.with_settings(started_with).into()
    }

    /// Returns the name of this broker's cluster.
    pub fn own_cluster(&self) -> Option<&str> {
        self.0.own_cluster()
    }

    pub fn new(metadata: SharedMetadata) -> Self {
        inner::NamespaceStore::new(metadata).into()
    }

    /// Returns the policy change counter, which every write through this store or its clones increments.
    pub fn policy_changes(&self) -> &PolicyChanges {
        self.0.policy_changes()
    }

    /// Returns the sorted names of all clusters.
    pub async fn clusters(&self) -> Result<Vec<String>, StoreError> {
        self.0.clusters().await.map_err(Into::into)
    }

    pub async fn cluster(&self, name: &str) -> Result<Option<ClusterData>, StoreError> {
        self.0.cluster(name).await.map_err(Into::into)
    }

    pub async fn create_cluster(&self, name: &str, data: &ClusterData) -> Result<(), StoreError> {
        self.0.create_cluster(name, data).await.map_err(Into::into)
    }

    pub async fn update_cluster(&self, name: &str, data: ClusterData) -> Result<(), StoreError> {
        self.0.update_cluster(name, data).await.map_err(Into::into)
    }

    pub async fn delete_cluster(&self, name: &str) -> Result<(), StoreError> {
        self.0.delete_cluster(name).await.map_err(Into::into)
    }

    /// Returns the sorted names of all tenants.
    pub async fn tenants(&self) -> Result<Vec<String>, StoreError> {
        self.0.tenants().await.map_err(Into::into)
    }

    pub async fn tenant(&self, name: &str) -> Result<Option<TenantInfo>, StoreError> {
        self.0.tenant(name).await.map_err(Into::into)
    }

    /// Creates a tenant. Every cluster in `allowed_clusters` must exist.
    pub async fn create_tenant(&self, name: &str, info: &TenantInfo) -> Result<(), StoreError> {
        self.0.create_tenant(name, info).await.map_err(Into::into)
    }

    pub async fn update_tenant(&self, name: &str, info: TenantInfo) -> Result<(), StoreError> {
        self.0.update_tenant(name, info).await.map_err(Into::into)
    }

    /// Deletes only the tenant's record. Fails with `NotEmpty` while the tenant has namespaces.
    pub async fn delete_tenant(&self, name: &str) -> Result<(), StoreError> {
        self.0.delete_tenant(name).await.map_err(Into::into)
    }

    /// Returns the sorted full names of a tenant's namespaces. Fails with `NotFound` if the tenant does not
    /// exist.
    pub async fn namespaces(&self, tenant: &str) -> Result<Vec<NamespaceName>, StoreError> {
        self.0.namespaces(tenant).await.map_err(Into::into)
    }

    /// Returns the namespaces of all tenants.
    pub async fn all_namespaces(&self) -> Result<Vec<NamespaceName>, StoreError> {
        self.0.all_namespaces().await.map_err(Into::into)
    }

    pub async fn namespace(&self, name: &NamespaceName) -> Result<Option<Policies>, StoreError> {
        self.0.namespace(name).await.map_err(Into::into)
    }

    /// Creates a namespace. Its tenant must exist and must be below its namespace limit.
    pub async fn create_namespace(
        &self,
        name: &NamespaceName,
        policies: &Policies,
    ) -> Result<(), StoreError> {
        self.0.create_namespace(name, policies).await.map_err(Into::into)
    }

    /// Updates a namespace's policies atomically, and returns the new policies. `change` may run several
    /// times.
    pub async fn update_namespace(
        &self,
        name: &NamespaceName,
        change: impl FnMut(&mut Policies) -> Result<(), StoreError>,
    ) -> Result<Policies, StoreError> {
        let mut change = change;
        Ok(self.0.update_namespace(name, move |policies| Ok(change(policies)?)).await?)
    }

    /// Deletes only the namespace's own records. Fails with `NotEmpty` while the namespace has topics.
    pub async fn delete_namespace(&self, name: &NamespaceName) -> Result<(), StoreError> {
        self.0.delete_namespace(name).await.map_err(Into::into)
    }

    /// Returns the sorted full names of a namespace's persistent topics: all stored topics, and every
    /// partition of its partitioned topics, even unused ones. The list is empty if the namespace does not
    /// exist.
    pub async fn topics(&self, namespace: &NamespaceName) -> Result<Vec<TopicName>, StoreError> {
        self.0.topics(namespace).await.map_err(Into::into)
    }

    /// Returns whether the topic has a managed ledger. A partition has one only after its first use.
    pub async fn topic_exists(&self, topic: &TopicName) -> Result<bool, StoreError> {
        self.0.topic_exists(topic).await.map_err(Into::into)
    }

    /// Returns whether the topic has a durable subscription of this name. It does not load the topic.
    pub async fn has_subscription(&self, topic: &TopicName, name: &str) -> Result<bool, StoreError> {
        self.0.has_subscription(topic, name).await.map_err(Into::into)
    }

    /// Fails with `Invalid` if any of the named clusters does not exist.
    pub async fn check_clusters(&self, names: &[String]) -> Result<(), StoreError> {
        self.0.check_clusters(names).await.map_err(Into::into)
    }

    /// Fails with `Invalid` if `more` additional topics would exceed the namespace's topic limit.
    pub async fn check_room(&self, namespace: &NamespaceName, more: u32) -> Result<(), StoreError> {
        self.0.check_room(namespace, more).await.map_err(Into::into)
    }

    /// Returns a topic's topic-level policies, or `None` if it has none. The properties have the same names
    /// and formats as in a namespace's record.
    pub async fn topic_policies(&self, topic: &TopicName) -> Result<Option<Map<String, Value>>, StoreError> {
        self.0.topic_policies(topic).await.map_err(Into::into)
    }

    /// Updates a topic's policies atomically. `change` may run several times. The record is deleted if no
    /// property remains.
    pub async fn update_topic_policies(
        &self,
        topic: &TopicName,
        change: impl FnMut(&mut Map<String, Value>),
    ) -> Result<(), StoreError> {
        self.0.update_topic_policies(topic, change).await.map_err(Into::into)
    }

    /// Deletes a topic's topic-level policies, if it has any.
    pub async fn delete_topic_policies(&self, topic: &TopicName) -> Result<(), StoreError> {
        self.0.delete_topic_policies(topic).await.map_err(Into::into)
    }
}

impl From<inner::NamespaceStore> for NamespaceStore {
    fn from(current: inner::NamespaceStore) -> Self {
        Self(current)
    }
}

impl From<NamespaceStore> for inner::NamespaceStore {
    fn from(released: NamespaceStore) -> Self {
        released.0
    }
}

/// Writes the cluster's record and the initial tenants and namespaces in one transaction. Changes nothing if
/// the cluster's record exists, so that deleted tenants and namespaces stay deleted. Several brokers may call
/// this concurrently. Fails with `Invalid`, and writes nothing, if the metadata belongs to another cluster.
pub async fn bootstrap(
    metadata: &SharedMetadata,
    cluster: &str,
    data: &ClusterData,
    bundles: u32,
) -> Result<(), StoreError> {
    inner::bootstrap(metadata, cluster, data, bundles).await.map_err(Into::into)
}

/// Returns the cluster name that is stored in the metadata, or `first` if there is none yet.
pub async fn cluster_name(metadata: &SharedMetadata, first: &str) -> Result<String, StoreError> {
    inner::cluster_name(metadata, first).await.map_err(Into::into)
}
