//! Caches policies, so that topics that are loaded together read their namespace's policies only once.
//!
//! Any policy change clears the cache. This broker records its own writes, and
//! [`follow_policies`](crate::follow_policies) records those of other brokers. That task also updates the
//! topics that were loaded with outdated policies.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared, WeakShared, try_join};
use magnetar_broker_message::schemas::Rule;
use magnetar_broker_topic::policies::{Grants, PolicyError, PolicySource, ResourceGroup, TopicPolicies};
use magnetar_common::topic_name::{NamespaceName, TopicName};
use serde_json::{Map, Value};

use crate::cache::{Cache, Entry};
use crate::namespace::{CommonPolicies, NamespaceStore, Placement, PolicyChanges, StoreError};

/// Maximum number of namespaces, and of topics, in the cache. It covers a large bundle handover, at a few KiB
/// per entry.
const CACHED_MAX: usize = 4096;

type CommonRead = BoxFuture<'static, Result<Arc<CommonPolicies>, StoreError>>;

/// A cache of namespace and topic policies. Clones share the same cache.
#[derive(Clone)]
pub struct PolicyCache {
    store: NamespaceStore,
    namespaces: Arc<Cache<NamespaceName, Arc<CommonPolicies>>>,
    /// The latest read of each namespace's policies. It ends with its last caller.
    reads: Arc<Cache<NamespaceName, WeakShared<CommonRead>>>,
    topics: Arc<Cache<TopicName, Arc<Map<String, Value>>>>,
}

impl PolicyCache {
    /// Creates a cache that is cleared by every change made through `store` or its clones.
    pub fn new(store: NamespaceStore) -> Self {
        PolicyCache {
            store,
            namespaces: Arc::new(Cache::new(CACHED_MAX)),
            reads: Arc::new(Cache::new(CACHED_MAX)),
            topics: Arc::new(Cache::new(CACHED_MAX)),
        }
    }

    /// Returns a topic's effective policies.
    pub async fn of(&self, topic: &TopicName) -> Result<TopicPolicies, StoreError> {
        let (common, own) = try_join(self.common(topic.namespace()), self.own(topic)).await?;
        Ok(common.with(&own).of(topic))
    }

    /// Returns the effective policies that the topic would have if its topic-level policies were `own`.
    pub async fn with_own(
        &self,
        topic: &TopicName,
        own: &Map<String, Value>,
    ) -> Result<TopicPolicies, StoreError> {
        Ok(self.common(topic.namespace()).await?.with(own))
    }

    /// Returns the rule that applies to new schemas of a topic.
    pub async fn schema_rule(&self, topic: &TopicName) -> Result<Rule, StoreError> {
        let (common, own) = try_join(self.common(topic.namespace()), self.own(topic)).await?;
        Ok(common.schema_rule(&own))
    }

    /// Returns whether a namespace has a record without the flag `deleted`. Another broker's change shows a moment later.
    #[magnetar_common::boxed]
    pub async fn is_live(&self, namespace: &NamespaceName) -> Result<bool, StoreError> {
        Ok(self.common(namespace).await?.is_live())
    }

    /// Returns the servers on which a namespace's topics run and are stored. A namespace without a record has its
    /// tenant's pools. An error means that the placement is unknown, and must never be taken for the default pool.
    pub async fn placement(&self, namespace: &NamespaceName) -> Result<Placement, StoreError> {
        Ok(self.common(namespace).await?.placement.clone())
    }

    /// Returns the resource groups of a namespace and of its tenant, without that of the cluster.
    pub async fn tenant_groups(&self, namespace: &NamespaceName) -> Result<Vec<ResourceGroup>, StoreError> {
        let cluster = self.store.cluster_group();
        let mut groups = self.common(namespace).await?.resource_groups.clone();
        groups.retain(|group| group.name != cluster);
        Ok(groups)
    }

    /// Returns the cap on the replicas of a namespace's tenant.
    pub async fn replicas_max(&self, namespace: &NamespaceName) -> Result<Option<u32>, StoreError> {
        Ok(self.common(namespace).await?.ceilings.replicas)
    }

    /// Returns one of the properties that users have set on a namespace.
    pub async fn property(&self, namespace: &NamespaceName, key: &str) -> Result<Option<String>, StoreError> {
        Ok(self.common(namespace).await?.property(key).map(str::to_owned))
    }

    /// Returns the namespace's replication clusters. The list is empty if the namespace names none.
    pub async fn clusters(&self, namespace: &NamespaceName) -> Result<Vec<String>, StoreError> {
        Ok(self.common(namespace).await?.clusters())
    }

    /// Returns whether the namespace's tenant may use the cluster.
    pub async fn allows_cluster(&self, namespace: &NamespaceName, cluster: &str) -> Result<bool, StoreError> {
        Ok(self.common(namespace).await?.allowed_clusters.iter().any(|allowed| allowed == cluster))
    }

    /// Returns the permissions that are granted in a namespace. For a missing namespace, only the tenant's
    /// administrators have permissions.
    pub async fn grants(&self, namespace: &NamespaceName) -> Result<Arc<Grants>, StoreError> {
        Ok(Arc::clone(&self.common(namespace).await?.grants))
    }

    /// Returns the grants that would have to be read again, if they were current after `since` changes.
    pub fn outdated_grants(&self, namespace: &NamespaceName, since: u64) -> Option<Arc<Grants>> {
        Some(Arc::clone(&self.namespaces.outdated(namespace, self.changes(), since)?.grants))
    }

    /// Returns the store from which the policies are read.
    pub fn store(&self) -> &NamespaceStore {
        &self.store
    }

    /// Returns the counter of policy changes. Every change clears the cache.
    pub fn changes(&self) -> &PolicyChanges {
        self.store.policy_changes()
    }

    async fn common(&self, namespace: &NamespaceName) -> Result<Arc<CommonPolicies>, StoreError> {
        let read = async { self.shared_read(namespace).await };
        self.namespaces.current(namespace, self.changes(), read).await
    }

    /// Joins a read that began after the last change of policies, or else starts one. A change would otherwise cost a read for
    /// each of the topics that are being loaded.
    fn shared_read(&self, namespace: &NamespaceName) -> Shared<CommonRead> {
        let changes = self.changes().count();
        let latest = self.reads.get(namespace).filter(|latest| latest.changes == changes);
        if let Some(read) = latest.and_then(|latest| latest.value.upgrade())
            && read.peek().is_none_or(Result::is_ok)
        {
            return read;
        }
        let store = self.store.clone();
        let name = namespace.clone();
        let read = async move { store.common_policies(&name).await.map(Arc::new) }.boxed().shared();
        let value = read.downgrade().expect("the read has not been polled");
        self.reads.insert(namespace, Entry { value, changes, read_at: Duration::ZERO });
        read
    }

    /// Returns a topic's topic-level policies, without those inherited from its namespace.
    pub async fn own(&self, topic: &TopicName) -> Result<Arc<Map<String, Value>>, StoreError> {
        let whole = topic.whole();
        let read = async { Ok(Arc::new(self.store.topic_policies(&whole).await?.unwrap_or_default())) };
        self.topics.current(&whole, self.changes(), read).await
    }
}

impl PolicySource for PolicyCache {
    fn of(&self, topic: &TopicName) -> BoxFuture<'static, Result<TopicPolicies, PolicyError>> {
        let cache = self.clone();
        let topic = topic.clone();
        async move { Ok(cache.of(&topic).await?) }.boxed()
    }

    fn admit_subscription(&self, topic: &TopicName) -> BoxFuture<'static, Result<(), PolicyError>> {
        let store = self.store.clone();
        let topic = topic.clone();
        async move { Ok(store.check_addition_to(&topic).await?) }.boxed()
    }
}

impl From<StoreError> for PolicyError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Metadata(_) | StoreError::Contended(_) => PolicyError::Unavailable(error.to_string()),
            _ => PolicyError::Unusable(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use magnetar_common::layout;
    use magnetar_common::metadata::{Expect, MemoryStore, SharedMetadata};
    use magnetar_ledger::placement::Isolation;
    use serde_json::json;

    use super::*;
    use crate::namespace::Policies;

    fn required(policies: &mut Policies, yes: bool) {
        policies.others.insert("encryption_required".into(), yes.into());
    }

    /// Creates a namespace and a cache of its policies.
    async fn world() -> (SharedMetadata, NamespaceStore, PolicyCache, TopicName) {
        let metadata: SharedMetadata = Arc::new(MemoryStore::new());
        let topic: TopicName = "persistent://public/default/t".parse().expect("a name");
        put(&metadata, &topic, false, Expect::Missing).await;
        let store = NamespaceStore::new(Arc::clone(&metadata));
        let recent = PolicyCache::new(store.clone());
        (metadata, store, recent, topic)
    }

    /// Writes the namespace's policies directly to the metadata store, as another broker would.
    async fn put(metadata: &SharedMetadata, topic: &TopicName, yes: bool, expect: Expect) {
        let mut policies = Policies::default();
        required(&mut policies, yes);
        let bytes = serde_json::to_vec(&policies).expect("JSON");
        metadata.put(&layout::namespace(topic.namespace()), bytes.into(), expect).await.expect("put");
    }

    async fn is_required(recent: &PolicyCache, topic: &TopicName) -> bool {
        recent.of(topic).await.expect("policies").encryption_required
    }

    #[tokio::test]
    async fn cached_policies_are_used_until_the_watch_reports_a_change() {
        let (metadata, _, recent, topic) = world().await;
        assert!(!is_required(&recent, &topic).await);
        put(&metadata, &topic, true, Expect::Any).await;
        assert!(!is_required(&recent, &topic).await, "the cache has not been notified yet");
        recent.changes().note();
        assert!(is_required(&recent, &topic).await);
    }

    #[tokio::test]
    async fn concurrent_callers_share_a_read_unless_policies_change_between_them() {
        let (_, _, recent, topic) = world().await;
        let first = recent.shared_read(topic.namespace());
        let second = recent.shared_read(topic.namespace());
        recent.changes().note();
        let later = recent.shared_read(topic.namespace());
        let first = first.await.expect("policies");
        assert!(Arc::ptr_eq(&first, &second.await.expect("policies")));
        assert!(!Arc::ptr_eq(&first, &later.await.expect("policies")));
    }

    #[tokio::test]
    async fn a_namespace_that_is_missing_or_flagged_as_deleted_is_not_live() {
        let (_, store, recent, topic) = world().await;
        assert!(recent.is_live(topic.namespace()).await.expect("policies"));
        let missing: TopicName = "persistent://public/missing/t".parse().expect("a name");
        assert!(!recent.is_live(missing.namespace()).await.expect("policies"));
        let mark = |policies: &mut Policies| {
            policies.deleted = true;
            Ok(())
        };
        store.update_namespace(topic.namespace(), mark).await.expect("a change");
        assert!(!recent.is_live(topic.namespace()).await.expect("policies"));
    }

    #[tokio::test]
    async fn changes_by_this_broker_apply_immediately() {
        let (_, store, recent, topic) = world().await;
        assert!(!is_required(&recent, &topic).await);
        let change = |policies: &mut Policies| {
            required(policies, true);
            Ok(())
        };
        store.update_namespace(topic.namespace(), change).await.expect("a change");
        assert!(is_required(&recent, &topic).await);
        let own = |own: &mut Map<String, Value>| _ = own.insert("encryption_required".into(), false.into());
        store.update_topic_policies(&topic, own).await.expect("a change");
        assert!(!is_required(&recent, &topic).await);
        store.delete_topic_policies(&topic).await.expect("a change");
        assert!(is_required(&recent, &topic).await);
    }

    #[tokio::test]
    async fn a_change_that_a_topic_has_already_is_not_written_again() {
        let (metadata, store, _, topic) = world().await;
        let key = crate::namespace::topic_policies_key(&topic);
        let own = |own: &mut Map<String, Value>| _ = own.insert("encryption_required".into(), true.into());
        let mut versions = Vec::new();
        for _ in 0..2 {
            store.update_topic_policies(&topic, own).await.expect("a change");
            versions.push(metadata.get(&key).await.expect("get").expect("a record").version);
        }
        assert_eq!(versions[0], versions[1]);
    }

    /// The record in this test has the format that Pulsar's broker writes.
    #[tokio::test]
    async fn the_bookies_of_a_namespace_are_read_from_pulsars_record_and_changed_in_it() {
        let metadata: SharedMetadata = Arc::new(MemoryStore::new());
        let topic: TopicName = "persistent://public/default/t".parse().expect("a name");
        let policies = serde_json::to_vec(&Policies::default()).expect("JSON");
        let key = layout::namespace(topic.namespace());
        metadata.put(&key, policies.into(), Expect::Missing).await.expect("put");
        let key = layout::local_policies(topic.namespace());
        let record = json!({
            "bundles": {"boundaries": ["0x00000000", "0xffffffff"], "numBundles": 1},
            "bookieAffinityGroup": {
                "bookkeeperAffinityGroupPrimary": "fast, near",
                "bookkeeperAffinityGroupSecondary": "slow"
            },
            "namespaceAntiAffinityGroup": null,
            "migrated": false
        });
        metadata.put(&key, record.to_string().into(), Expect::Missing).await.expect("put");
        let store = NamespaceStore::new(metadata.clone());
        let source = PolicyCache::new(store.clone());
        let isolation = async || source.of(&topic).await.expect("policies").isolation;
        assert_eq!(isolation().await, Isolation::named("fast,near", "slow"));

        store.set_bookie_affinity(topic.namespace(), None).await.expect("removed");
        assert_eq!(isolation().await, Isolation::default());
        let bytes = metadata.get(&key).await.expect("read").expect("there").bytes;
        let left: Value = serde_json::from_slice(&bytes).expect("JSON");
        assert_eq!((&left["bundles"], &left["migrated"]), (&record["bundles"], &record["migrated"]));
    }
}
