//! A cache of policies: topics that are opened at the same time read those of their namespace once.
//!
//! It is cleared when any policy changes: this broker notes what it writes, and [`follow_policies`](super::follow_policies) what
//! others write. The latter also tells topics that were opened with outdated policies.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, try_join};
use magnetar_broker_message::schemas::Rule;
use magnetar_broker_topic::policies::{Grants, PolicyError, PolicySource, ResourceGroup, TopicPolicies};
use magnetar_common::topic_name::{NamespaceName, TopicName};
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Map, Value};

use super::common_policies::CommonPolicies;
use super::error::StoreError;
use super::records::PolicyChanges;
use super::store::NamespaceStore;

/// Namespaces, and topics, in the cache: as many as may be handed over at once, at a few KiB each.
const REMEMBERED_MAX: usize = 4096;

/// Clones share one cache.
#[derive(Clone)]
pub struct PolicyCache {
    store: NamespaceStore,
    memory: Arc<Mutex<Memory>>,
}

#[derive(Default)]
struct Memory {
    /// What is remembered was read after so many changes.
    changes: u64,
    namespaces: HashMap<NamespaceName, Arc<CommonPolicies>>,
    topics: HashMap<TopicName, Arc<Map<String, Value>>>,
}

impl PolicyCache {
    /// Notes the changes made through `store` and its clones.
    pub fn new(store: NamespaceStore) -> Self {
        PolicyCache { store, memory: Arc::default() }
    }

    /// What holds for a topic.
    pub async fn of(&self, topic: &TopicName) -> Result<TopicPolicies, StoreError> {
        let (common, own) = try_join(self.common(topic.namespace()), self.own(topic)).await?;
        Ok(common.with(&own).of(topic))
    }

    /// What would hold for it with these policies of its own.
    pub async fn with_own(
        &self,
        topic: &TopicName,
        own: &Map<String, Value>,
    ) -> Result<TopicPolicies, StoreError> {
        Ok(self.common(topic.namespace()).await?.with(own))
    }

    /// What holds for new schemas of a topic.
    pub async fn schema_rule(&self, topic: &TopicName) -> Result<Rule, StoreError> {
        let (common, own) = try_join(self.common(topic.namespace()), self.own(topic)).await?;
        Ok(common.schema_rule(&own))
    }

    /// Returns the resource groups of a namespace and of its tenant, without that of the cluster.
    pub(crate) async fn tenant_groups(
        &self,
        namespace: &NamespaceName,
    ) -> Result<Vec<ResourceGroup>, StoreError> {
        let cluster = self.store.cluster_group();
        let mut groups = self.common(namespace).await?.resource_groups.clone();
        groups.retain(|group| group.name != cluster);
        Ok(groups)
    }

    /// The clusters that serve a namespace, as far as it names any.
    pub async fn clusters(&self, namespace: &NamespaceName) -> Result<Vec<String>, StoreError> {
        Ok(self.common(namespace).await?.clusters())
    }

    /// Who may do what in a namespace. One that does not exist has only its tenant's administrators.
    pub async fn grants(&self, namespace: &NamespaceName) -> Result<Arc<Grants>, StoreError> {
        Ok(Arc::clone(&self.common(namespace).await?.grants))
    }

    /// Where they are read from.
    pub fn store(&self) -> &NamespaceStore {
        &self.store
    }

    /// Every change clears the cache.
    pub fn changes(&self) -> &PolicyChanges {
        self.store.policy_changes()
    }

    /// The cache, cleared if policies have changed.
    fn memory(&self) -> MutexGuard<'_, Memory> {
        let mut memory = self.memory.lock();
        let changes = self.changes().count();
        if memory.changes != changes {
            *memory = Memory { changes, ..Memory::default() };
        }
        memory
    }

    async fn common(&self, namespace: &NamespaceName) -> Result<Arc<CommonPolicies>, StoreError> {
        let known = self.memory().namespaces.get(namespace).cloned();
        if let Some(known) = known {
            return Ok(known);
        }
        let before = self.changes().count();
        let read = Arc::new(self.store.common_policies(namespace).await?);
        let mut memory = self.memory();
        if memory.changes == before {
            remember(&mut memory.namespaces, namespace.clone(), &read);
        }
        Ok(read)
    }

    /// The record of a topic's own policies.
    pub async fn own(&self, topic: &TopicName) -> Result<Arc<Map<String, Value>>, StoreError> {
        let base = topic.whole();
        let known = self.memory().topics.get(&base).cloned();
        if let Some(known) = known {
            return Ok(known);
        }
        let before = self.changes().count();
        let read = Arc::new(self.store.topic_policies(&base).await?.unwrap_or_default());
        let mut memory = self.memory();
        if memory.changes == before {
            remember(&mut memory.topics, base, &read);
        }
        Ok(read)
    }
}

fn remember<K: Eq + Hash, V>(known: &mut HashMap<K, Arc<V>>, key: K, read: &Arc<V>) {
    if known.len() >= REMEMBERED_MAX {
        known.clear();
    }
    known.insert(key, Arc::clone(read));
}

impl PolicySource for PolicyCache {
    fn of(&self, topic: &TopicName) -> BoxFuture<'static, Result<TopicPolicies, PolicyError>> {
        let (cache, topic) = (self.clone(), topic.clone());
        async move { Ok(cache.of(&topic).await?) }.boxed()
    }

    fn changed(&self) {
        self.changes().note();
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

    /// A namespace, and who reads its policies.
    async fn world() -> (SharedMetadata, NamespaceStore, PolicyCache, TopicName) {
        let metadata: SharedMetadata = Arc::new(MemoryStore::new());
        let topic: TopicName = "persistent://public/default/t".parse().expect("a name");
        put(&metadata, &topic, false, Expect::Missing).await;
        let store = NamespaceStore::new(Arc::clone(&metadata));
        let recent = PolicyCache::new(store.clone());
        (metadata, store, recent, topic)
    }

    /// As another broker does.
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
    async fn what_was_read_holds_until_the_watch_tells_of_a_change() {
        let (metadata, _, recent, topic) = world().await;
        assert!(!is_required(&recent, &topic).await);
        put(&metadata, &topic, true, Expect::Any).await;
        assert!(!is_required(&recent, &topic).await, "nobody has told");
        recent.changes().note();
        assert!(is_required(&recent, &topic).await);
    }

    #[tokio::test]
    async fn what_this_broker_writes_holds_at_once() {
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

    /// The record as Pulsar's broker writes it.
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
