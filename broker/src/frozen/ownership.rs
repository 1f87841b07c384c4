//! Keeps the released interface to the ownership of bundles.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_core::balance::BrokerRecord;
use magnetar_broker_core::lookup::{Located, LookupOptions, Owner, Ownership as _, SingleBroker};
use magnetar_broker_core::ownership::VersionedBundles;
use magnetar_broker_core::ownership::{ClusterSettings, Directory, HandOver, Peers, SplitAt};
use magnetar_common::Environment;
use magnetar_common::bundles::{BundleRange, Bundles};
use magnetar_common::metadata::{Expect, MetadataError, SharedMetadata};
use magnetar_common::topic_name::{NamespaceName, TopicName};

use super::{Adapter, BundleError, Part, StoreError, TopicRegistry, inner};

/// Decides which broker serves a topic.
pub trait Ownership: Send + Sync + 'static {
    /// Looks up the broker that serves the topic, and first assigns its bundle if that has no owner. While
    /// the bundle is moving between brokers, waits for a limited time that is well below client timeouts.
    fn locate<'a>(
        &'a self,
        topic: &'a TopicName,
        asked: LookupOptions<'a>,
    ) -> BoxFuture<'a, Result<Located, StoreError>>;

    /// Returns whether this broker currently serves the topic's bundle. The call is cheap and never blocks.
    fn is_owned(&self, topic: &TopicName) -> bool;

    /// Waits until this broker has finished any handover of the topic's bundle, or until a timeout expires.
    fn settled<'a>(&'a self, topic: &'a TopicName) -> BoxFuture<'a, ()>;

    /// Returns a check that the metadata store has named this broker as the topic's owner from this call until
    /// the check is awaited. `Self::is_owned` cannot show that, because a broker learns late that its lease
    /// has ended. The default suits a broker that is the only one.
    fn continuity_check<'a>(&'a self, _topic: &'a TopicName) -> BoxFuture<'a, Result<bool, StoreError>> {
        Box::pin(async { Ok(true) })
    }

    /// Returns whether other brokers may serve topics too.
    fn is_shared(&self) -> bool;
}

impl inner::Ownership for Adapter<dyn Ownership> {
    fn locate<'a>(
        &'a self,
        topic: &'a TopicName,
        asked: LookupOptions<'a>,
    ) -> BoxFuture<'a, Result<Located, inner::StoreError>> {
        self.0.locate(topic, asked).map(|result| result.map_err(Into::into)).boxed()
    }

    fn is_owned(&self, topic: &TopicName) -> bool {
        self.0.is_owned(topic)
    }

    fn settled<'a>(&'a self, topic: &'a TopicName) -> BoxFuture<'a, ()> {
        self.0.settled(topic)
    }

    fn continuity_check<'a>(
        &'a self,
        topic: &'a TopicName,
    ) -> BoxFuture<'a, Result<bool, inner::StoreError>> {
        self.0.continuity_check(topic).map(|result| result.map_err(Into::into)).boxed()
    }

    fn is_shared(&self) -> bool {
        self.0.is_shared()
    }
}

impl Ownership for Adapter<dyn inner::Ownership> {
    fn locate<'a>(
        &'a self,
        topic: &'a TopicName,
        asked: LookupOptions<'a>,
    ) -> BoxFuture<'a, Result<Located, StoreError>> {
        self.0.locate(topic, asked).map(|result| result.map_err(Into::into)).boxed()
    }

    fn is_owned(&self, topic: &TopicName) -> bool {
        self.0.is_owned(topic)
    }

    fn settled<'a>(&'a self, topic: &'a TopicName) -> BoxFuture<'a, ()> {
        self.0.settled(topic)
    }

    fn continuity_check<'a>(&'a self, topic: &'a TopicName) -> BoxFuture<'a, Result<bool, StoreError>> {
        self.0.continuity_check(topic).map(|result| result.map_err(Into::into)).boxed()
    }

    fn is_shared(&self) -> bool {
        self.0.is_shared()
    }
}

impl Ownership for SingleBroker {
    fn locate<'a>(
        &'a self,
        topic: &'a TopicName,
        asked: LookupOptions<'a>,
    ) -> BoxFuture<'a, Result<Located, StoreError>> {
        inner::Ownership::locate(self, topic, asked).map(|result| result.map_err(Into::into)).boxed()
    }

    fn is_owned(&self, topic: &TopicName) -> bool {
        inner::Ownership::is_owned(self, topic)
    }

    fn settled<'a>(&'a self, topic: &'a TopicName) -> BoxFuture<'a, ()> {
        inner::Ownership::settled(self, topic)
    }

    fn continuity_check<'a>(&'a self, topic: &'a TopicName) -> BoxFuture<'a, Result<bool, StoreError>> {
        inner::Ownership::continuity_check(self, topic).map(|result| result.map_err(Into::into)).boxed()
    }

    fn is_shared(&self) -> bool {
        inner::Ownership::is_shared(self)
    }
}

/// This broker's membership in a cluster, through which it claims, serves and releases bundles.
pub struct Cluster {
    pub(super) inner: Arc<inner::Cluster>,
    boundaries: Boundaries,
}

impl Cluster {
    /// Joins the cluster by listing the brokers and watching their registrations. This broker owns nothing,
    /// and is unknown to the other brokers, until `Self::register` is called.
    pub async fn join(
        metadata: SharedMetadata,
        environment: &Environment,
        settings: ClusterSettings,
    ) -> Result<Arc<Self>, StoreError> {
        inner::Cluster::join(metadata, environment, settings)
            .await
            .map(|value| Arc::new(value.into()))
            .map_err(Into::into)
    }

    /// Acquires a lease, registers this broker and starts the background tasks. From then on, the broker
    /// claims bundles and loads their topics into `topics`. Returns once the registration is stored.
    pub async fn register(
        self: &Arc<Self>,
        topics: &Arc<TopicRegistry>,
        peers: Arc<dyn Peers>,
    ) -> Result<(), MetadataError> {
        self.inner.register(&Arc::clone(&topics.0), peers).await
    }

    /// Returns this broker's latest load report, including per-bundle statistics.
    pub fn report(&self) -> BrokerRecord {
        self.inner.report()
    }

    /// Returns the bundle boundaries of the namespaces.
    pub fn boundaries(&self) -> &Boundaries {
        &self.boundaries
    }

    /// Returns the directory of registered brokers.
    pub fn directory(&self) -> &Directory {
        self.inner.directory()
    }

    /// Returns this broker's id: the `host:port` of its HTTP port.
    pub fn id(&self) -> &str {
        self.inner.id()
    }

    /// Returns the sorted bundles that this broker serves or is releasing.
    pub fn held(&self) -> Vec<(NamespaceName, BundleRange)> {
        self.inner.held()
    }

    /// Resolves when this broker starts draining and accepts no more bundles.
    pub async fn left(&self) {
        self.inner.left().await
    }

    /// Reads the cluster's isolation policies. If a pattern is invalid, all policies are ignored, because a
    /// bundle on the wrong broker is better than a bundle without an owner.
    pub async fn isolation(&self) -> Result<magnetar_broker_core::balance::Isolation, StoreError> {
        self.inner.isolation().await.map_err(Into::into)
    }

    /// Records, on the leader, that the bundle should be assigned to `broker` at its next lookup without an
    /// owner.
    pub fn intend(&self, bundle: &str, broker: &str) {
        self.inner.intend(bundle, broker)
    }

    /// Takes over a bundle that its owner is handing over, and loads its topics. Returns when they are
    /// loaded, or after two seconds.
    #[magnetar_common::boxed]
    pub async fn take_over(
        &self,
        namespace: &NamespaceName,
        range: BundleRange,
        request: HandOver,
    ) -> Result<(), BundleError> {
        self.inner.take_over(namespace, range, request).await.map_err(Into::into)
    }

    /// Reads the current leader's id from the metadata store. The leader key expires together with the
    /// leader's bundles, so a broker that finds those bundles released never sees the dead broker as leader.
    pub async fn current_leader(&self) -> Result<Option<String>, StoreError> {
        self.inner.current_leader().await.map_err(Into::into)
    }

    /// Returns whether this broker was the leader at the last election check.
    pub fn is_leader(&self) -> bool {
        self.inner.is_leader()
    }

    /// Returns the bundle's owner, or `None` if it has none.
    pub async fn owner_of(
        &self,
        namespace: &NamespaceName,
        range: BundleRange,
    ) -> Result<Option<Owner>, StoreError> {
        self.inner.owner_of(namespace, range).await.map_err(Into::into)
    }

    /// Returns every owned bundle, as `tenant/namespace/range`, with its owner's HTTP URL.
    pub async fn owners(&self) -> Result<BTreeMap<String, String>, StoreError> {
        self.inner.owners().await.map_err(Into::into)
    }

    /// Returns the namespaces of these bundles that are in an anti-affinity group. The load balancer does not
    /// move their bundles.
    pub async fn kept_apart<'a>(
        &self,
        bundles: impl Iterator<Item = &'a String>,
    ) -> Result<HashSet<NamespaceName>, StoreError> {
        self.inner.kept_apart(bundles).await.map_err(Into::into)
    }

    /// Closes the bundle's topics, hands the bundle to `destination` or to an automatically chosen broker,
    /// and redirects the clients there. If the handover fails, the bundle is released and clients look their
    /// topics up again, which is an error only if `destination` was given. Lookups wait during the unload.
    #[magnetar_common::boxed]
    pub async fn unload(
        &self,
        namespace: &NamespaceName,
        range: BundleRange,
        destination: Option<&str>,
    ) -> Result<(), BundleError> {
        self.inner.unload(namespace, range, destination).await.map_err(Into::into)
    }

    /// Claims a bundle that has no owner.
    pub async fn acquire(&self, namespace: &NamespaceName, range: BundleRange) -> Result<(), BundleError> {
        self.inner.acquire(namespace, range).await.map_err(Into::into)
    }

    /// Stops accepting bundles, deregisters this broker and hands over all its bundles. Bundles that cannot
    /// be released in the metadata store become free when the lease ends.
    pub async fn drain(&self) {
        self.inner.drain().await
    }

    /// Stops the background tasks and revokes the lease. Resolves when the lease is revoked or the attempt
    /// has failed.
    pub async fn stop(&self) {
        self.inner.stop().await
    }

    /// Splits a bundle that this broker serves, and returns the two parts. Boundaries and ownership records
    /// change in one transaction, so every hash always has exactly one owner.
    pub async fn split(
        &self,
        namespace: &NamespaceName,
        range: BundleRange,
        at: SplitAt,
    ) -> Result<[BundleRange; 2], BundleError> {
        self.inner.split(namespace, range, at).await.map_err(Into::into)
    }
}

impl From<Arc<inner::Cluster>> for Cluster {
    fn from(inner: Arc<inner::Cluster>) -> Self {
        Self { boundaries: Boundaries(Part::of(&inner, inner::Cluster::boundaries)), inner }
    }
}

impl Ownership for Cluster {
    fn locate<'a>(
        &'a self,
        topic: &'a TopicName,
        asked: LookupOptions<'a>,
    ) -> BoxFuture<'a, Result<Located, StoreError>> {
        self.inner.locate(topic, asked).map(|result| result.map_err(Into::into)).boxed()
    }

    fn is_owned(&self, topic: &TopicName) -> bool {
        self.inner.is_owned(topic)
    }

    fn settled<'a>(&'a self, topic: &'a TopicName) -> BoxFuture<'a, ()> {
        self.inner.settled(topic)
    }

    fn continuity_check<'a>(&'a self, topic: &'a TopicName) -> BoxFuture<'a, Result<bool, StoreError>> {
        self.inner.continuity_check(topic).map(|result| result.map_err(Into::into)).boxed()
    }

    fn is_shared(&self) -> bool {
        self.inner.is_shared()
    }
}

/// A cached view of the namespaces' bundle boundaries. An entry stays cached until `Boundaries::forget` is
/// called.
pub struct Boundaries(pub(super) Part<inner::Boundaries>);

impl Boundaries {
    /// Replaces the boundaries that an earlier namespace of this name left behind, if there are any.
    #[deprecated(note = "deleting a namespace removes its boundaries")]
    pub async fn reset(&self, namespace: &NamespaceName, bundles: &Bundles) -> Result<(), StoreError> {
        let key = magnetar_common::layout::local_policies(namespace);
        self.0.forget(namespace);
        if self.0.metadata().get(&key).await?.is_some() {
            let record = serde_json::json!({ "bundles": bundles }).to_string();
            self.0.metadata().put(&key, record.into(), Expect::Any).await?;
        }
        Ok(())
    }

    pub fn new(metadata: SharedMetadata) -> Self {
        Self(Part::of(&Arc::new(inner::Boundaries::new(metadata)), |whole| whole))
    }

    /// Returns a namespace's bundles, from the cache if possible. A missing boundary record is created from
    /// the namespace's policies.
    pub async fn get(&self, namespace: &NamespaceName) -> Result<VersionedBundles, StoreError> {
        self.0.get(namespace).await.map_err(Into::into)
    }
}
