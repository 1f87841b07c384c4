//! Keeps the released sources of policies.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_core::namespace::PolicyChanges;
use magnetar_broker_message::schemas::Rule;
use magnetar_broker_topic::policies::{Grants, PolicyError};
use magnetar_common::clock::SharedClock;
use magnetar_common::metadata::SharedMetadata;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use serde_json::{Map, Value};

use super::{Adapter, NamespaceStore, StoreError, TopicPolicies, TopicRegistry, adapt, inner};

/// A provider of the policies that currently apply to a topic.
pub trait PolicySource: Send + Sync + 'static {
    /// Reads the policies. On an error the caller must not act as if none were set.
    fn of(&self, topic: &TopicName) -> BoxFuture<'static, Result<TopicPolicies, PolicyError>>;

    /// Reports that policies may have changed. Only the deprecated `policies::follow` calls it.
    #[deprecated(note = "use `namespace::PolicyChanges`")]
    fn changed(&self) {}
}

impl inner::PolicySource for Adapter<dyn PolicySource> {
    fn of(&self, topic: &TopicName) -> BoxFuture<'static, Result<inner::TopicPolicies, PolicyError>> {
        self.0.of(topic).map(|result| result.map(Into::into)).boxed()
    }
}

/// A policy source that returns the same policies for every topic. Tests and topics outside any namespace use
/// it.
pub struct Fixed(pub TopicPolicies);

impl PolicySource for Fixed {
    fn of(&self, _: &TopicName) -> BoxFuture<'static, Result<TopicPolicies, PolicyError>> {
        std::future::ready(Ok(self.0.clone())).boxed()
    }
}

/// A cache of namespace and topic policies. Clones share the same cache.
#[derive(Clone)]
pub struct PolicyCache {
    pub(super) inner: Arc<inner::PolicyCache>,
    store: NamespaceStore,
}

impl PolicyCache {
    /// Creates a cache that is cleared by every change made through `store` or its clones.
    pub fn new(store: NamespaceStore) -> Self {
        Arc::new(inner::PolicyCache::new(store.0)).into()
    }

    /// Returns a topic's effective policies.
    pub async fn of(&self, topic: &TopicName) -> Result<TopicPolicies, StoreError> {
        self.inner.of(topic).await.map(Into::into).map_err(Into::into)
    }

    /// Returns the effective policies that the topic would have if its topic-level policies were `own`.
    pub async fn with_own(
        &self,
        topic: &TopicName,
        own: &Map<String, Value>,
    ) -> Result<TopicPolicies, StoreError> {
        self.inner.with_own(topic, own).await.map(Into::into).map_err(Into::into)
    }

    /// Returns the rule that applies to new schemas of a topic.
    pub async fn schema_rule(&self, topic: &TopicName) -> Result<Rule, StoreError> {
        self.inner.schema_rule(topic).await.map_err(Into::into)
    }

    /// Returns the namespace's replication clusters. The list is empty if the namespace names none.
    pub async fn clusters(&self, namespace: &NamespaceName) -> Result<Vec<String>, StoreError> {
        self.inner.clusters(namespace).await.map_err(Into::into)
    }

    /// Returns the permissions that are granted in a namespace. For a missing namespace, only the tenant's
    /// administrators have permissions.
    pub async fn grants(&self, namespace: &NamespaceName) -> Result<Arc<Grants>, StoreError> {
        self.inner.grants(namespace).await.map_err(Into::into)
    }

    /// Returns the store from which the policies are read.
    pub fn store(&self) -> &NamespaceStore {
        &self.store
    }

    /// Returns the counter of policy changes. Every change clears the cache.
    pub fn changes(&self) -> &PolicyChanges {
        self.inner.changes()
    }

    /// Returns a topic's topic-level policies, without those inherited from its namespace.
    pub async fn own(&self, topic: &TopicName) -> Result<Arc<Map<String, Value>>, StoreError> {
        self.inner.own(topic).await.map_err(Into::into)
    }
}

impl From<Arc<inner::PolicyCache>> for PolicyCache {
    fn from(inner: Arc<inner::PolicyCache>) -> Self {
        Self { store: inner.store().clone().into(), inner }
    }
}

impl PolicySource for PolicyCache {
    fn of(&self, topic: &TopicName) -> BoxFuture<'static, Result<TopicPolicies, PolicyError>> {
        inner::PolicySource::of(&*self.inner, topic).map(|result| result.map(Into::into)).boxed()
    }

    fn changed(&self) {
        self.inner.changes().note();
    }
}

/// Watches policies and applies changes to the loaded topics, from this call until the metadata store shuts
/// down. A topic that is being loaded rereads its policies after it is added to `topics`, so it misses no
/// change.
pub fn follow_policies(
    metadata: SharedMetadata,
    topics: Arc<TopicRegistry>,
    source: Arc<dyn PolicySource>,
    changes: PolicyChanges,
    clock: SharedClock,
) -> impl Future<Output = ()> + Send {
    inner::follow_policies(metadata, Arc::clone(&topics.0), adapt(source), changes, clock)
}

/// Applies changed policies to the loaded topics, from this call until the metadata store shuts down.
#[deprecated(note = "use `namespace::follow_policies`")]
pub fn follow(
    metadata: SharedMetadata,
    topics: Arc<TopicRegistry>,
    source: Arc<dyn PolicySource>,
    clock: SharedClock,
) -> impl Future<Output = ()> + Send {
    let notified = Arc::clone(&source);
    #[expect(deprecated, reason = "the released function calls the released method")]
    let on_change = move || notified.changed();
    inner::follow_with(metadata, Arc::clone(&topics.0), adapt(source), on_change, clock)
}
