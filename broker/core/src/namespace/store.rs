//! Clusters, tenants and namespaces.

use std::collections::BTreeMap;
use std::sync::Arc;

use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError, Op, SharedMetadata};
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName, check_part, decode};
use parking_lot::Mutex;

use super::broker_settings::BrokerSettings;
use super::error::StoreError;
use super::marks::Target;
use super::policies::{ClusterData, Policies, TenantInfo};
use super::records::{PolicyChanges, Records};

/// What was read after so many changes.
type Remembered<T> = Arc<Mutex<Option<(u64, Arc<T>)>>>;

/// Reads and changes the records; every change is durable and visible to all before it returns. Cheap to clone.
#[derive(Clone)]
pub struct NamespaceStore {
    pub(super) records: Records,
    pub(super) settings: Remembered<BrokerSettings>,
    pub(super) group_names: Remembered<[String]>,
    pub(super) started_with: Arc<BTreeMap<String, String>>,
    cluster: Option<Arc<str>>,
}

/// The record of a namespace's bundles is written once, by the first who looks a topic up.
const DELETE_ATTEMPTS: usize = 8;

fn cluster_called(name: &str) -> String {
    format!("cluster {name}")
}

fn tenant_called(name: &str) -> String {
    format!("tenant {name}")
}

fn namespace_called(name: &NamespaceName) -> String {
    format!("namespace {name}")
}

fn check(name: &str, what: &'static str) -> Result<(), StoreError> {
    check_part(name, what).map_err(|error| StoreError::Invalid(error.to_string()))
}

impl NamespaceStore {
    /// Of this cluster: some policies have a value for each.
    pub fn of_cluster(self, name: &str) -> Self {
        NamespaceStore { cluster: Some(name.into()), ..self }
    }

    /// Settings that the broker was started with, under the names of [`super::BrokerSettings`].
    pub fn with_settings(self, started_with: BTreeMap<String, String>) -> Self {
        NamespaceStore { started_with: Arc::new(started_with), ..self }
    }

    /// The name of the cluster whose records these are.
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
            cluster: None,
        }
    }

    /// Counts what this store and its clones write.
    pub fn policy_changes(&self) -> &PolicyChanges {
        &self.records.changes
    }

    /// Names of all clusters, sorted.
    pub async fn clusters(&self) -> Result<Vec<String>, StoreError> {
        self.records.names(layout::CLUSTERS).await
    }

    pub async fn cluster(&self, name: &str) -> Result<Option<ClusterData>, StoreError> {
        self.records.get(&layout::cluster(name)).await
    }

    pub async fn create_cluster(&self, name: &str, data: &ClusterData) -> Result<(), StoreError> {
        check(name, "cluster name")?;
        self.records.create(&layout::cluster(name), data, &cluster_called(name)).await
    }

    pub async fn update_cluster(&self, name: &str, data: ClusterData) -> Result<(), StoreError> {
        let replace = |record: &mut ClusterData| {
            *record = data.clone();
            Ok(())
        };
        self.records.update(&layout::cluster(name), &cluster_called(name), replace).await.map(drop)
    }

    pub async fn delete_cluster(&self, name: &str) -> Result<(), StoreError> {
        self.records.delete(&layout::cluster(name), &cluster_called(name)).await
    }

    /// Names of all tenants, sorted.
    pub async fn tenants(&self) -> Result<Vec<String>, StoreError> {
        self.records.names(layout::POLICIES).await
    }

    pub async fn tenant(&self, name: &str) -> Result<Option<TenantInfo>, StoreError> {
        self.records.get(&layout::tenant(name)).await
    }

    /// Every allowed cluster must exist.
    pub async fn create_tenant(&self, name: &str, info: &TenantInfo) -> Result<(), StoreError> {
        check(name, "tenant name")?;
        self.check_clusters(&info.allowed_clusters).await?;
        self.records.create(&layout::tenant(name), info, &tenant_called(name)).await
    }

    pub async fn update_tenant(&self, name: &str, info: TenantInfo) -> Result<(), StoreError> {
        self.check_clusters(&info.allowed_clusters).await?;
        let replace = |record: &mut TenantInfo| {
            *record = info.clone();
            Ok(())
        };
        self.records.update(&layout::tenant(name), &tenant_called(name), replace).await.map(drop)
    }

    /// Deletes only the tenant's record. The result is `NotEmpty` while the tenant has namespaces.
    pub async fn delete_tenant(&self, name: &str) -> Result<(), StoreError> {
        self.check_empty(&Target::Tenant(name.to_owned())).await?;
        self.records.delete(&layout::tenant(name), &tenant_called(name)).await
    }

    /// Full names of a tenant's namespaces, sorted; `NotFound` without such a tenant.
    pub async fn namespaces(&self, tenant: &str) -> Result<Vec<NamespaceName>, StoreError> {
        if !self.records.exists(&layout::tenant(tenant)).await? {
            return Err(StoreError::NotFound(tenant_called(tenant)));
        }
        let names = self.records.names(&layout::tenant(tenant)).await?;
        // What does not parse was not written by a broker and cannot be addressed by a client either.
        Ok(names.iter().filter_map(|name| NamespaceName::new(tenant, name).ok()).collect())
    }

    /// Those of all tenants.
    pub async fn all_namespaces(&self) -> Result<Vec<NamespaceName>, StoreError> {
        let mut all = Vec::new();
        for tenant in self.tenants().await? {
            match self.namespaces(&tenant).await {
                Ok(namespaces) => all.extend(namespaces),
                // Deleted meanwhile.
                Err(StoreError::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(all)
    }

    pub async fn namespace(&self, name: &NamespaceName) -> Result<Option<Policies>, StoreError> {
        self.records.get(&layout::namespace(name)).await
    }

    /// Its tenant must exist.
    pub async fn create_namespace(
        &self,
        name: &NamespaceName,
        policies: &Policies,
    ) -> Result<(), StoreError> {
        let tenant = Target::Tenant(name.tenant().to_owned());
        if let Some(max) = self.ceilings(name.tenant(), None).await?.namespaces_per_tenant {
            let namespaces = self.namespaces(name.tenant()).await?;
            if namespaces.len() >= max as usize && !namespaces.contains(name) {
                let reason =
                    format!("{tenant} may have {max} namespaces; delete one, or have its limits raised");
                return Err(StoreError::Invalid(reason));
            }
        }
        self.records
            .create_in(&tenant, &layout::namespace(name), policies, &namespace_called(name), &[])
            .await
    }

    /// Changes the policies atomically; `change` may run several times. Gives the new ones.
    pub async fn update_namespace(
        &self,
        name: &NamespaceName,
        change: impl FnMut(&mut Policies) -> Result<(), StoreError>,
    ) -> Result<Policies, StoreError> {
        self.records.update(&layout::namespace(name), &namespace_called(name), change).await
    }

    /// Deletes only the namespace's own records. The result is `NotEmpty` while the namespace has topics.
    pub async fn delete_namespace(&self, name: &NamespaceName) -> Result<(), StoreError> {
        self.check_empty(&Target::Namespace(name.clone())).await?;
        self.delete_namespace_records(name, None).await
    }

    /// Returns `NotEmpty` for a tenant that has namespaces, and for a namespace that has stored or partitioned topics.
    pub(crate) async fn check_empty(&self, target: &Target) -> Result<(), StoreError> {
        let is_empty = match target {
            Target::Tenant(name) => self.records.names(&layout::tenant(name)).await?.is_empty(),
            Target::Namespace(name) => {
                self.partitioned_topics(Domain::NonPersistent, name).await?.is_empty()
                    && self.scalable_topics(name).await?.is_empty()
                    && self.topics(name).await?.is_empty()
            }
            Target::Topic(_) => true,
        };
        if is_empty { Ok(()) } else { Err(StoreError::NotEmpty(target.to_string())) }
    }

    /// Deletes the namespace's policies and the record of its bundles, in one transaction with `beside`. The owners of the
    /// bundles watch that record and release them.
    pub(super) async fn delete_namespace_records(
        &self,
        name: &NamespaceName,
        beside: Option<Op>,
    ) -> Result<(), StoreError> {
        let (policies, bundles) = (layout::namespace(name), layout::local_policies(name));
        for _ in 0..DELETE_ATTEMPTS {
            let key = bundles.clone();
            let of_bundles = match self.records.exists(&bundles).await? {
                true => Op::Delete { key, expect: Expect::Any },
                false => Op::Check { key, expect: Expect::Missing },
            };
            let of_policies = Op::Delete { key: policies.clone(), expect: Expect::Any };
            match self.records.write(beside.iter().cloned().chain([of_policies, of_bundles]).collect()).await
            {
                Ok(()) => return Ok(()),
                Err(MetadataError::NotFound { key }) if key == policies => {
                    return Err(StoreError::NotFound(namespace_called(name)));
                }
                // The other record came or went meanwhile.
                Err(MetadataError::NotFound { .. } | MetadataError::Conflict { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(StoreError::Contended(namespace_called(name)))
    }

    /// Full names of a namespace's topics, sorted: what is stored, and every partition of its partitioned topics, used
    /// or not. Without such a namespace: none.
    pub async fn topics(&self, namespace: &NamespaceName) -> Result<Vec<TopicName>, StoreError> {
        let stored = self.records.names(&layout::managed_ledgers(namespace)).await?;
        let mut topics = parse_topics(Domain::Persistent, namespace, &stored);
        for topic in self.partitioned_topics(Domain::Persistent, namespace).await? {
            // Deleted since it was listed: then it has no partitions.
            let partitions = self.partitions(&topic).await?.map_or(0, |record| record.partitions);
            topics.extend((0..partitions).map(|partition| topic.with_partition(partition)));
        }
        topics.sort();
        topics.dedup();
        Ok(topics)
    }

    /// Returns everything in the namespace that has a managed ledger: plain topics, partitions and segments.
    pub(crate) async fn stored_topics(
        &self,
        namespace: &NamespaceName,
    ) -> Result<Vec<TopicName>, StoreError> {
        let mut stored = Vec::new();
        for scheme in layout::STORED_SCHEMES {
            let keys = self.records.names(&layout::managed_ledgers_of(namespace, scheme)).await?;
            let parse = |key: &String| TopicName::of_scheme(scheme, namespace.clone(), &decode(key)?).ok();
            stored.extend(keys.iter().filter_map(parse));
        }
        Ok(stored)
    }

    /// Is the topic stored? Partitions exist once they were used.
    pub async fn topic_exists(&self, topic: &TopicName) -> Result<bool, StoreError> {
        self.records.exists(&layout::managed_ledger(&topic.managed_ledger_name())).await
    }

    /// `Invalid` if one of them has no record.
    pub async fn check_clusters(&self, names: &[String]) -> Result<(), StoreError> {
        for name in names {
            if !self.records.exists(&layout::cluster(name)).await? {
                return Err(StoreError::Invalid(format!(
                    "cluster {name} does not exist; create it first, or use one of `clusters list`"
                )));
            }
        }
        Ok(())
    }
}

/// Keys that do not decode were not written by a broker.
pub(super) fn parse_topics(domain: Domain, namespace: &NamespaceName, keys: &[String]) -> Vec<TopicName> {
    let parse = |key: &String| format!("{}://{namespace}/{}", domain.as_str(), decode(key)?).parse().ok();
    let mut topics: Vec<TopicName> = keys.iter().filter_map(parse).collect();
    topics.sort();
    topics
}
