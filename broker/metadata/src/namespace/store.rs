//! Reads and writes the records of clusters, tenants and namespaces.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use magnetar_broker_log::managed_ledger::Quorums;
use magnetar_broker_topic::accounts::Accounts;
use magnetar_common::clock::SharedClock;
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError, Op, SharedMetadata};
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName, check_part, decode};
use parking_lot::Mutex;

use super::broker_settings::BrokerSettings;
use super::capacity::SpaceState;
use super::error::StoreError;
use super::internal_topics::is_internal;
use super::marks::Target;
use super::policies::{ClusterData, PartitionedTopicMetadata, Policies, TenantInfo};
use super::pools::{check_names_no_pool, keep_pools};
use super::records::{PolicyChanges, Records};
use super::topic_usage::TopicUsage;

/// A cached value, with the policy change count at which it was read.
type Cached<T> = Arc<Mutex<Option<(u64, Arc<T>)>>>;

/// The interface to the metadata records of clusters, tenants, namespaces and topics. Every change is durable
/// and visible to all brokers before it returns. Cheap to clone.
#[derive(Clone)]
pub struct NamespaceStore {
    pub records: Records,
    pub(super) settings: Cached<BrokerSettings>,
    pub(super) group_names: Cached<[String]>,
    pub(super) started_with: Arc<BTreeMap<String, String>>,
    /// The quorums of the broker's flags, which a cap on replicas lowers too.
    pub(super) default_quorums: Option<Quorums>,
    pub(super) space: Arc<Mutex<SpaceState>>,
    pub(super) topic_usage: Option<Arc<TopicUsage>>,
    cluster: Option<Arc<str>>,
}

/// Maximum number of attempts to delete a namespace's records. A conflict is rare, because the bundle record
/// is created only once, by the first lookup.
const DELETE_ATTEMPTS: usize = 8;

fn describe_cluster(name: &str) -> String {
    format!("cluster {name}")
}

fn describe_tenant(name: &str) -> String {
    format!("tenant {name}")
}

fn describe_namespace(name: &NamespaceName) -> String {
    format!("namespace {name}")
}

fn check(name: &str, what: &'static str) -> Result<(), StoreError> {
    check_part(name, what).map_err(|error| StoreError::Invalid(error.to_string()))
}

impl NamespaceStore {
    pub fn metadata(&self) -> &SharedMetadata {
        &self.records.metadata
    }

    /// Sets the name of this broker's cluster, which selects the value of per-cluster policies.
    pub fn of_cluster(self, name: &str) -> Self {
        NamespaceStore { cluster: Some(name.into()), ..self }
    }

    /// Sets the broker's startup settings, under the names of [`super::BrokerSettings`]. Dynamic settings
    /// override them.
    pub fn with_settings(self, started_with: BTreeMap<String, String>) -> Self {
        NamespaceStore { started_with: Arc::new(started_with), ..self }
    }

    pub fn with_default_quorums(self, quorums: Quorums) -> Self {
        NamespaceStore { default_quorums: Some(quorums), ..self }
    }

    /// Makes topics and subscriptions count against the metadata quotas of these accounts.
    pub fn with_metadata_quotas(self, accounts: Accounts, clock: SharedClock) -> Self {
        NamespaceStore { topic_usage: Some(Arc::new(TopicUsage::new(accounts, clock))), ..self }
    }

    /// Returns the name of this broker's cluster.
    pub fn own_cluster(&self) -> Option<&str> {
        self.cluster.as_deref()
    }

    pub fn new(metadata: SharedMetadata) -> Self {
        let records = Records { metadata, changes: PolicyChanges::default() };
        NamespaceStore {
            records,
            settings: Arc::default(),
            group_names: Arc::default(),
            started_with: Arc::default(),
            default_quorums: None,
            space: Arc::default(),
            topic_usage: None,
            cluster: None,
        }
    }

    /// Returns the policy change counter, which every write through this store or its clones increments.
    pub fn policy_changes(&self) -> &PolicyChanges {
        &self.records.changes
    }

    /// Returns the sorted names of all clusters.
    #[magnetar_common::boxed]
    pub async fn clusters(&self) -> Result<Vec<String>, StoreError> {
        self.records.names(layout::CLUSTERS).await
    }

    #[magnetar_common::boxed]
    pub async fn cluster(&self, name: &str) -> Result<Option<ClusterData>, StoreError> {
        self.records.get(&layout::cluster(name)).await
    }

    #[magnetar_common::boxed]
    pub async fn create_cluster(&self, name: &str, data: &ClusterData) -> Result<(), StoreError> {
        check(name, "cluster name")?;
        self.records.create(&layout::cluster(name), data, &describe_cluster(name)).await
    }

    #[magnetar_common::boxed]
    pub async fn update_cluster(&self, name: &str, data: ClusterData) -> Result<(), StoreError> {
        self.change_cluster(name, |record| *record = data.clone()).await
    }

    /// Changes the record of a cluster atomically. `change` may run several times.
    pub async fn change_cluster(
        &self,
        name: &str,
        change: impl Fn(&mut ClusterData),
    ) -> Result<(), StoreError> {
        let change = |record: &mut ClusterData| {
            change(record);
            Ok(())
        };
        self.records.update(&layout::cluster(name), &describe_cluster(name), change).await.map(drop)
    }

    #[magnetar_common::boxed]
    pub async fn delete_cluster(&self, name: &str) -> Result<(), StoreError> {
        self.records.delete(&layout::cluster(name), &describe_cluster(name)).await
    }

    /// Returns the sorted names of all tenants.
    #[magnetar_common::boxed]
    pub async fn tenants(&self) -> Result<Vec<String>, StoreError> {
        self.records.names(layout::POLICIES).await
    }

    #[magnetar_common::boxed]
    pub async fn tenant(&self, name: &str) -> Result<Option<TenantInfo>, StoreError> {
        self.records.get(&layout::tenant(name)).await
    }

    /// Creates a tenant. Every cluster in `allowed_clusters` must exist.
    #[magnetar_common::boxed]
    pub async fn create_tenant(&self, name: &str, info: &TenantInfo) -> Result<(), StoreError> {
        check(name, "tenant name")?;
        check_names_no_pool(&info.others)?;
        self.check_clusters(&info.allowed_clusters).await?;
        let key = layout::tenant(name);
        self.check_space_unless_exists(name, &key).await?;
        self.records.create(&key, info, &describe_tenant(name)).await
    }

    /// Replaces a tenant's record, except for its pools.
    #[magnetar_common::boxed]
    pub async fn update_tenant(&self, name: &str, info: TenantInfo) -> Result<(), StoreError> {
        self.check_clusters(&info.allowed_clusters).await?;
        let replace = |record: &mut TenantInfo| {
            let stored = std::mem::replace(record, info.clone());
            keep_pools(&stored.others, &mut record.others);
            Ok(())
        };
        self.records.update(&layout::tenant(name), &describe_tenant(name), replace).await.map(drop)
    }

    /// Deletes only the tenant's record. Fails with `NotEmpty` while the tenant has namespaces.
    #[magnetar_common::boxed]
    pub async fn delete_tenant(&self, name: &str) -> Result<(), StoreError> {
        self.check_empty(&Target::Tenant(name.to_owned())).await?;
        self.records.delete(&layout::tenant(name), &describe_tenant(name)).await
    }

    /// Returns the sorted full names of a tenant's namespaces. Fails with `NotFound` if the tenant does not
    /// exist.
    #[magnetar_common::boxed]
    pub async fn namespaces(&self, tenant: &str) -> Result<Vec<NamespaceName>, StoreError> {
        if !self.records.exists(&layout::tenant(tenant)).await? {
            return Err(StoreError::NotFound(describe_tenant(tenant)));
        }
        let names = self.records.names(&layout::tenant(tenant)).await?;
        // Invalid names are skipped: no broker wrote them, and no client can address them.
        Ok(names.iter().filter_map(|name| NamespaceName::new(tenant, name).ok()).collect())
    }

    /// Returns the namespaces of all tenants, sorted by tenant and then by name.
    #[magnetar_common::boxed]
    pub async fn all_namespaces(&self) -> Result<Vec<NamespaceName>, StoreError> {
        let prefix = format!("{}/", layout::POLICIES);
        // A tenant's key sorts before those of its namespaces.
        let mut tenants = BTreeMap::<String, BTreeSet<NamespaceName>>::new();
        let listing = self.records.each_with_prefix(&prefix, |key, _| {
            let mut names = key[prefix.len()..].split('/');
            let tenant = names.next().unwrap_or_default();
            if let Some(name) = names.next() {
                if let Some(namespaces) = tenants.get_mut(tenant) {
                    namespaces.extend(NamespaceName::new(tenant, name).ok());
                }
            } else {
                tenants.insert(tenant.to_owned(), BTreeSet::new());
            }
        });
        listing.await?;
        Ok(tenants.into_values().flatten().collect())
    }

    #[magnetar_common::boxed]
    pub async fn namespace(&self, name: &NamespaceName) -> Result<Option<Policies>, StoreError> {
        self.records.get(&layout::namespace(name)).await
    }

    /// Creates a namespace. Its tenant must exist and must be below its namespace limit.
    #[magnetar_common::boxed]
    pub async fn create_namespace(
        &self,
        name: &NamespaceName,
        policies: &Policies,
    ) -> Result<(), StoreError> {
        check_names_no_pool(&policies.others)?;
        let tenant = Target::Tenant(name.tenant().to_owned());
        if let Some(max) = self.ceilings(name.tenant(), None).await?.namespaces_per_tenant {
            let namespaces = self.namespaces(name.tenant()).await?;
            if namespaces.len() >= max as usize && !namespaces.contains(name) {
                let reason = format!(
                    "{tenant} has reached its limit of {max} namespaces; delete one, or ask an \
                         operator to raise the limit"
                );
                return Err(StoreError::Invalid(reason));
            }
        }
        let key = layout::namespace(name);
        self.check_space_unless_exists(name.tenant(), &key).await?;
        self.records.create_in(&tenant, &key, policies, &describe_namespace(name), &[]).await
    }

    /// Updates a namespace's policies atomically, and returns the new policies. `change` may run several
    /// times.
    pub async fn update_namespace(
        &self,
        name: &NamespaceName,
        change: impl FnMut(&mut Policies) -> Result<(), StoreError>,
    ) -> Result<Policies, StoreError> {
        self.records.update(&layout::namespace(name), &describe_namespace(name), change).await
    }

    /// Deletes only the namespace's own records. Fails with `NotEmpty` while the namespace has topics.
    #[magnetar_common::boxed]
    pub async fn delete_namespace(&self, name: &NamespaceName) -> Result<(), StoreError> {
        let target = Target::Namespace(name.clone());
        self.check_empty(&target).await?;
        if !self.topics(name).await?.is_empty() {
            return Err(StoreError::NotEmpty(target.to_string()));
        }
        self.delete_namespace_records(name, None).await
    }

    /// Returns `NotEmpty` for a tenant that has namespaces, and for a namespace that has stored or partitioned topics.
    /// Internal topics do not count, because they are deleted with their namespace.
    pub async fn check_empty(&self, target: &Target) -> Result<(), StoreError> {
        let is_empty = match target {
            Target::Tenant(name) => self.records.names(&layout::tenant(name)).await?.is_empty(),
            Target::Namespace(name) => !self.has_topics(name).await?,
            Target::Topic(_) => true,
        };
        if is_empty { Ok(()) } else { Err(StoreError::NotEmpty(target.to_string())) }
    }

    /// Returns whether a namespace has a topic that is not internal. The cost does not depend on the number of topics.
    #[magnetar_common::boxed]
    async fn has_topics(&self, namespace: &NamespaceName) -> Result<bool, StoreError> {
        let parents = [
            layout::partitioned_topics(namespace, Domain::Persistent.as_str()),
            layout::partitioned_topics(namespace, Domain::NonPersistent.as_str()),
            layout::scalable_topics(namespace),
        ];
        for parent in parents {
            if self.records.has_child(&parent, |_| true).await? {
                return Ok(true);
            }
        }
        let is_of_user = |local: &str| {
            TopicName::new(Domain::Persistent, namespace.clone(), local)
                .is_ok_and(|topic| !is_internal(&topic))
        };
        self.records.has_child(&layout::managed_ledgers(namespace), is_of_user).await
    }

    /// Deletes the namespace's policies and the record of its bundles, in one transaction with `beside`. The owners of the
    /// bundles watch that record and release them.
    pub(super) async fn delete_namespace_records(
        &self,
        name: &NamespaceName,
        beside: Option<Op>,
    ) -> Result<(), StoreError> {
        let policies = layout::namespace(name);
        let bundles = layout::local_policies(name);
        for _ in 0..DELETE_ATTEMPTS {
            let key = bundles.clone();
            let of_bundles = if self.records.exists(&bundles).await? {
                Op::Delete { key, expect: Expect::Any }
            } else {
                Op::Check { key, expect: Expect::Missing }
            };
            let of_policies = Op::Delete { key: policies.clone(), expect: Expect::Any };
            match self.records.write(beside.iter().cloned().chain([of_policies, of_bundles]).collect()).await
            {
                Ok(()) => return Ok(()),
                Err(MetadataError::NotFound { key }) if key == policies => {
                    return Err(StoreError::NotFound(describe_namespace(name)));
                }
                // The bundle record was created or deleted in the meantime.
                Err(MetadataError::NotFound { .. } | MetadataError::Conflict { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(StoreError::Contended(describe_namespace(name)))
    }

    /// Returns the sorted full names of a namespace's persistent topics: all stored topics, and every
    /// partition of its partitioned topics, even unused ones. The list is empty if the namespace does not
    /// exist.
    #[magnetar_common::boxed]
    pub async fn topics(&self, namespace: &NamespaceName) -> Result<Vec<TopicName>, StoreError> {
        let stored = self.records.names(&layout::managed_ledgers(namespace)).await?;
        self.with_all_partitions(namespace, stored).await
    }

    /// Works like [`Self::topics`] in a namespace of any size, at the cost of a further request.
    #[magnetar_common::boxed]
    pub(crate) async fn many_topics(&self, namespace: &NamespaceName) -> Result<Vec<TopicName>, StoreError> {
        let stored = self.records.many_names(&layout::managed_ledgers(namespace)).await?;
        self.with_all_partitions(namespace, stored).await
    }

    /// Returns the topics with the `stored` keys, and every partition of the namespace's partitioned topics.
    async fn with_all_partitions(
        &self,
        namespace: &NamespaceName,
        stored: Vec<String>,
    ) -> Result<Vec<TopicName>, StoreError> {
        let mut topics = parse_topics(Domain::Persistent, namespace, &stored);
        let prefix = format!("{}/", layout::partitioned_topics(namespace, Domain::Persistent.as_str()));
        let mut partitioned = Vec::new();
        let listing =
            self.records.each_with_prefix(&prefix, |key, value| partitioned.push((key.to_owned(), value)));
        listing.await?;
        for (key, value) in partitioned {
            let Some(local) = decode(&key[prefix.len()..]) else { continue };
            let Ok(topic) = TopicName::new(Domain::Persistent, namespace.clone(), &local) else { continue };
            let record: PartitionedTopicMetadata = serde_json::from_slice(&value.bytes)
                .map_err(|error| StoreError::Corrupt { key, reason: error.to_string() })?;
            topics.extend((0..record.partitions).map(|partition| topic.with_partition(partition)));
        }
        topics.sort();
        topics.dedup();
        Ok(topics)
    }

    /// Returns everything in the namespace that has a managed ledger: plain topics, partitions and segments.
    pub async fn stored_topics(&self, namespace: &NamespaceName) -> Result<Vec<TopicName>, StoreError> {
        let mut stored = Vec::new();
        for scheme in layout::STORED_SCHEMES {
            stored.extend(self.stored_of_scheme(namespace, scheme).await?);
        }
        Ok(stored)
    }

    /// Returns the namespace's topics that have a managed ledger and one of the [`layout::STORED_SCHEMES`].
    pub async fn stored_of_scheme(
        &self,
        namespace: &NamespaceName,
        scheme: &str,
    ) -> Result<Vec<TopicName>, StoreError> {
        let keys = self.records.names(&layout::managed_ledgers_of(namespace, scheme)).await?;
        let parse = |key: &String| TopicName::of_scheme(scheme, namespace.clone(), &decode(key)?).ok();
        Ok(keys.iter().filter_map(parse).collect())
    }

    /// Returns whether the topic has a managed ledger. A partition has one only after its first use.
    #[magnetar_common::boxed]
    pub async fn topic_exists(&self, topic: &TopicName) -> Result<bool, StoreError> {
        self.records.exists(&layout::managed_ledger(&topic.managed_ledger_name())).await
    }

    /// Returns the names of a topic's cursors, including the broker's own. It does not load the topic.
    #[magnetar_common::boxed]
    pub async fn cursors(&self, topic: &TopicName) -> Result<Vec<String>, StoreError> {
        let names = self.records.names(&layout::managed_ledger(&topic.managed_ledger_name())).await?;
        Ok(names.iter().filter_map(|name| decode(name)).collect())
    }

    /// Returns whether the topic has a durable subscription of this name. It does not load the topic.
    #[magnetar_common::boxed]
    pub async fn has_subscription(&self, topic: &TopicName, name: &str) -> Result<bool, StoreError> {
        self.records.exists(&layout::cursor(&topic.managed_ledger_name(), name)).await
    }

    /// Fails with `Invalid` if any of the named clusters does not exist.
    #[magnetar_common::boxed]
    pub async fn check_clusters(&self, names: &[String]) -> Result<(), StoreError> {
        for name in names {
            if !self.records.exists(&layout::cluster(name)).await? {
                return Err(StoreError::Invalid(format!(
                    "cluster {name} does not exist; create it first, or choose one from `clusters list`"
                )));
            }
        }
        Ok(())
    }
}

/// Parses metadata keys into sorted topic names. Keys that cannot be decoded were not written by a broker,
/// and are skipped.
pub(super) fn parse_topics(domain: Domain, namespace: &NamespaceName, keys: &[String]) -> Vec<TopicName> {
    let parse = |key: &String| format!("{}://{namespace}/{}", domain.as_str(), decode(key)?).parse().ok();
    let mut topics: Vec<TopicName> = keys.iter().filter_map(parse).collect();
    topics.sort();
    topics
}
