//! Keeps the released registries of loaded topics, topic lists and schemas.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_core::loading::AutoCreate;
use magnetar_broker_core::namespace::TopicFeed;
use magnetar_broker_core::schemas::SchemaRecord;
use magnetar_broker_log::managed_ledger::Conditions;
use magnetar_broker_message::schemas::Strategy;
use magnetar_broker_topic::{Departed, Purpose};
use magnetar_common::bundles::BundleRange;
use magnetar_common::clock::SharedClock;
use magnetar_common::metadata::SharedMetadata;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use magnetar_proto_pulsar::api::Schema;

use super::{Adapter, Handle, LoadError, NamespaceStore, Ownership, StoreError, TopicError, adapt, inner};

/// Loads a topic: recovers its managed ledger, reads its cursors and starts its task. Loading fences the
/// topic's previous owner.
pub trait LoadTopic: Send + Sync + 'static {
    fn load(&self, topic: TopicName, purpose: Purpose) -> BoxFuture<'static, Result<Handle, TopicError>>;

    /// Loads the topic only if the conditions hold when its ledgers are taken over, and fails with
    /// `TopicError::NotFound` otherwise. The registry always calls this method. The default implementation
    /// ignores the conditions, which suits loaders that store nothing.
    fn load_if(
        &self,
        topic: TopicName,
        purpose: Purpose,
        _conditions: Conditions,
    ) -> BoxFuture<'static, Result<Handle, TopicError>> {
        self.load(topic, purpose)
    }

    /// Runs after the topic has been added to the registry, from which point it receives policy changes.
    fn loaded(&self, _topic: TopicName, _handle: Handle) -> BoxFuture<'static, ()> {
        std::future::ready(()).boxed()
    }
}

impl inner::LoadTopic for Adapter<dyn LoadTopic> {
    fn load(
        &self,
        topic: TopicName,
        purpose: Purpose,
    ) -> BoxFuture<'static, Result<inner::Handle, inner::TopicError>> {
        self.0.load(topic, purpose).map(|result| result.map(Into::into).map_err(Into::into)).boxed()
    }

    fn load_if(
        &self,
        topic: TopicName,
        purpose: Purpose,
        conditions: Conditions,
    ) -> BoxFuture<'static, Result<inner::Handle, inner::TopicError>> {
        self.0
            .load_if(topic, purpose, conditions)
            .map(|result| result.map(Into::into).map_err(Into::into))
            .boxed()
    }

    fn loaded(&self, topic: TopicName, handle: inner::Handle) -> BoxFuture<'static, ()> {
        self.0.loaded(topic, handle.into())
    }
}

/// The registry of loaded topics. A topic is loaded at most once, and a new load starts only after the
/// topic's previous task has ended.
pub struct TopicRegistry(pub(super) Arc<inner::TopicRegistry>);

impl TopicRegistry {
    /// Works like `Self::delete` if the topic is inactive by its policies, and returns `None` otherwise. `before` is
    /// how long the topic had been unused when it was loaded.
    #[deprecated(note = "the broker deletes inactive topics by itself")]
    pub async fn delete_inactive<T>(
        self: &Arc<Self>,
        topic: &TopicName,
        before: Duration,
        left: impl Future<Output = T>,
    ) -> Result<Option<T>, LoadError> {
        let mut deleting = self.0.begin_deletion(topic).await?;
        Ok(if deleting.delete_if_inactive(before, None).await? { Some(left.await) } else { None })
    }

    /// Returns the partition count to report to clients, which is 0 for a non-partitioned topic. With
    /// `create`, a missing topic is created here if the namespace auto-creates partitioned topics.
    #[magnetar_common::boxed]
    pub async fn partitions_for_use(&self, topic: &TopicName, create: bool) -> Result<u32, LoadError> {
        self.0.partitions_for_use(topic, create).await.map_err(Into::into)
    }

    /// Returns the number of partitions with which the topic would be auto-created (0 for a non-partitioned
    /// topic), or `None` if the namespace does not allow auto-creation.
    pub async fn first_use(&self, topic: &TopicName) -> Result<Option<u32>, LoadError> {
        self.0.first_use(topic).await.map_err(Into::into)
    }

    /// Deletes the topic's log and subscriptions, and then runs `left` before the topic can be loaded again.
    /// Without `force`, fails with `InUse` while clients are connected.
    pub async fn delete<T>(
        self: &Arc<Self>,
        topic: &TopicName,
        force: bool,
        left: impl Future<Output = T>,
    ) -> Result<T, LoadError> {
        self.0.delete(topic, force, left).await.map_err(Into::into)
    }

    pub fn new(
        store: NamespaceStore,
        loader: Arc<dyn LoadTopic>,
        auto_create: AutoCreate,
        ownership: Arc<dyn Ownership>,
    ) -> Arc<Self> {
        Arc::new(inner::TopicRegistry::new(store.into(), adapt(loader), auto_create, adapt(ownership)).into())
    }

    /// Returns the topic's handle, and loads the topic if necessary. A missing topic is created if `create`
    /// is true and the namespace's policies allow it. Concurrent calls share one load. Cancel-safe: a load
    /// that has started continues.
    pub async fn get_or_load(self: &Arc<Self>, topic: &TopicName, create: bool) -> Result<Handle, LoadError> {
        self.0.get_or_load(topic, create).await.map(Into::into).map_err(Into::into)
    }

    /// Works like `Self::get_or_load`, and passes the purpose of the load to the topic. The first caller
    /// checks whether the topic may be loaded, and concurrent callers share its load.
    pub async fn get_or_load_for(
        self: &Arc<Self>,
        topic: &TopicName,
        create: bool,
        purpose: Purpose,
    ) -> Result<Handle, LoadError> {
        self.0.get_or_load_for(topic, create, purpose).await.map(Into::into).map_err(Into::into)
    }

    /// Returns this broker's heartbeat topic, and loads it if necessary. Its namespace has no record, so no
    /// policies are checked.
    pub async fn heartbeat(self: &Arc<Self>, topic: &TopicName) -> Result<Handle, LoadError> {
        self.0.heartbeat(topic).await.map(Into::into).map_err(Into::into)
    }

    /// Creates a non-partitioned topic or a partition, regardless of the auto-creation policy. Fails with
    /// `Exists` if it already exists.
    pub async fn create(self: &Arc<Self>, topic: &TopicName) -> Result<Handle, LoadError> {
        self.0.create(topic).await.map(Into::into).map_err(Into::into)
    }

    /// Creates a partition like `Self::create`, but fails with `NotFound` if its partitioned topic has been
    /// deleted. The partition would otherwise remain, and keep the topic from being created again.
    pub async fn add_partition(self: &Arc<Self>, partition: &TopicName) -> Result<Handle, LoadError> {
        self.0.add_partition(partition).await.map(Into::into).map_err(Into::into)
    }

    /// Returns the topic's handle if the topic is loaded.
    pub fn get(&self, topic: &TopicName) -> Option<Handle> {
        self.0.get(topic).map(Into::into)
    }

    /// Returns all loaded topics, in no particular order.
    pub fn loaded(&self) -> Vec<Handle> {
        self.0.loaded().into_iter().map(Into::into).collect()
    }

    /// Returns the loaded topics of a namespace.
    pub fn loaded_of(&self, namespace: &NamespaceName) -> Vec<TopicName> {
        self.0.loaded_of(namespace)
    }

    /// Unloads a topic. Its clients reconnect, which loads it again. Succeeds if the topic is not loaded.
    pub async fn unload(&self, topic: &TopicName) -> Result<(), LoadError> {
        self.0.unload(topic).await.map_err(Into::into)
    }

    /// Unloads a topic unless it is in use. Returns false if it is in use, and true if it was unloaded or was
    /// not loaded.
    pub async fn unload_unused(&self, topic: &TopicName) -> Result<bool, LoadError> {
        self.0.unload_unused(topic).await.map_err(Into::into)
    }

    /// Concurrently closes every topic of a bundle that this broker is releasing, and returns their clients,
    /// which have not been redirected yet. The bundle must already be marked as not owned, so that no new
    /// load starts. Loads in progress are closed when they finish.
    pub async fn close_bundle(
        &self,
        namespace: &NamespaceName,
        range: BundleRange,
    ) -> Vec<(TopicName, Departed)> {
        self.0.close_bundle(namespace, range).await
    }

    /// Preloads topics before their clients arrive. For topics whose flag is true, also opens a ledger for
    /// writing. A topic that fails to load is retried on its first client request.
    pub async fn load_ahead(self: &Arc<Self>, topics: impl IntoIterator<Item = (TopicName, bool)>) {
        self.0.load_ahead(topics).await
    }

    /// Returns the bundle hashes of the loaded topics in a bundle.
    pub fn hashes(&self, namespace: &NamespaceName, range: BundleRange) -> Vec<u32> {
        self.0.hashes(namespace, range)
    }

    /// Closes all topics concurrently and rejects further loads. Failures are only logged, because a topic
    /// that was not closed cleanly is recovered at its next load.
    pub async fn shutdown(&self) {
        self.0.shutdown().await
    }
}

impl From<Arc<inner::TopicRegistry>> for TopicRegistry {
    fn from(current: Arc<inner::TopicRegistry>) -> Self {
        Self(current)
    }
}

/// The topic lists of all watched namespaces. Each namespace has a task and two metadata watches while it has
/// watchers.
pub struct TopicFeeds(pub(super) Arc<inner::TopicFeeds>);

impl TopicFeeds {
    pub fn new(store: NamespaceStore, clock: SharedClock) -> Arc<Self> {
        Arc::new(inner::TopicFeeds::new(store.into(), clock).into())
    }

    /// Starts watching a namespace's topics. The list is empty while the namespace does not exist.
    /// Cancel-safe.
    pub async fn follow(self: &Arc<Self>, namespace: &NamespaceName) -> Result<TopicFeed, StoreError> {
        self.0.follow(namespace).await.map_err(Into::into)
    }
}

impl From<Arc<inner::TopicFeeds>> for TopicFeeds {
    fn from(current: Arc<inner::TopicFeeds>) -> Self {
        Self(current)
    }
}

/// The registry of all topics' schemas. Cheap to clone.
#[derive(Clone)]
pub struct SchemaRegistry(pub(super) inner::SchemaRegistry);

impl SchemaRegistry {
    pub fn new(metadata: SharedMetadata, clock: SharedClock) -> Self {
        inner::SchemaRegistry::new(metadata, clock).into()
    }

    /// Returns every schema version since the last deletion, oldest first.
    pub async fn all(&self, topic: &TopicName) -> Result<Vec<(u64, SchemaRecord)>, StoreError> {
        self.0.all(topic).await.map_err(Into::into)
    }

    /// Returns the topic's newest schema. A raw bytes schema is returned only if the topic has no other.
    pub async fn latest(&self, topic: &TopicName) -> Result<Option<(u64, SchemaRecord)>, StoreError> {
        self.0.latest(topic).await.map_err(Into::into)
    }

    /// Returns the version that is equivalent to this schema, among the versions since the last deletion.
    pub async fn find(&self, topic: &TopicName, schema: &Schema) -> Result<Option<u64>, StoreError> {
        self.0.find(topic, schema).await.map_err(Into::into)
    }

    pub async fn version(&self, topic: &TopicName, version: u64) -> Result<Option<SchemaRecord>, StoreError> {
        self.0.version(topic, version).await.map_err(Into::into)
    }

    /// Returns the version of an equivalent schema, or adds a new version if the schema is valid and
    /// compatible under `strategy`. A new version is stored only if no other was added since the
    /// compatibility check.
    pub async fn add(
        &self,
        topic: &TopicName,
        schema: &Schema,
        strategy: Strategy,
    ) -> Result<u64, StoreError> {
        self.0.add(topic, schema, strategy).await.map_err(Into::into)
    }

    /// Checks whether the schema could be added, without adding it.
    pub async fn check(
        &self,
        topic: &TopicName,
        schema: &Schema,
        strategy: Strategy,
    ) -> Result<(), StoreError> {
        self.0.check(topic, schema, strategy).await.map_err(Into::into)
    }

    /// Checks whether a consumer may subscribe with this schema. If the topic has no schema and `add` is
    /// true, the schema is registered as its first.
    pub async fn check_consumer(
        &self,
        topic: &TopicName,
        schema: &Schema,
        strategy: Strategy,
        add: bool,
    ) -> Result<(), StoreError> {
        self.0.check_consumer(topic, schema, strategy, add).await.map_err(Into::into)
    }

    /// Deletes the topic's schema by appending a deletion marker, and returns the marker's version. Earlier
    /// versions stay available for stored messages unless `with_versions` is true.
    pub async fn delete(&self, topic: &TopicName, with_versions: bool) -> Result<u64, StoreError> {
        self.0.delete(topic, with_versions).await.map_err(Into::into)
    }

    /// Returns whether any version is stored, even one that has been deleted.
    pub async fn has_records(&self, topic: &TopicName) -> Result<bool, StoreError> {
        self.0.has_records(topic).await.map_err(Into::into)
    }

    /// Removes all schema versions of a deleted topic, whose messages cannot refer to them any more.
    pub async fn forget(&self, topic: &TopicName) -> Result<(), StoreError> {
        self.0.forget(topic).await.map_err(Into::into)
    }
}

impl From<inner::SchemaRegistry> for SchemaRegistry {
    fn from(current: inner::SchemaRegistry) -> Self {
        Self(current)
    }
}
