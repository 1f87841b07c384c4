//! Keeps the released state of a broker.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::http::Method;
use bytes::Bytes;
use magnetar_broker_controller::{Deletions, Scalable};
use magnetar_broker_core::access::Caller;
use magnetar_broker_core::balance::Parts;
use magnetar_broker_core::calls::CallError;
use magnetar_broker_core::calls::http::{PeerAnswer, PeerClient, Unreachable};
use magnetar_broker_core::client::{Admitted, ClientError};
use magnetar_broker_core::listings::ListError;
use magnetar_broker_core::lookup::{Located, LookupOptions, Owner};
use magnetar_broker_core::namespace::Target;
use magnetar_broker_core::protocol::{Deleted, Groups, Protocol};
use magnetar_broker_core::service::Lookup;
use magnetar_broker_core::service::Searches;
use magnetar_broker_core::service::{Census, Connections};
use magnetar_broker_core::session::{Payer, RequestMemory};
use magnetar_broker_core::unloaded::Unloaded;
use magnetar_broker_replication::GeoReplication;
use magnetar_broker_topic::{ConnectionId, RateQuota};
use magnetar_common::Environment;
use magnetar_common::budget::ByteBudget;
use magnetar_common::clock::SharedClock;
use magnetar_common::identity::Authenticator;
use magnetar_common::metadata::SharedMetadata;
use magnetar_common::net::Stream;
use magnetar_common::net::tls::TlsClient;
use magnetar_common::random::SharedRandom;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use magnetar_proto_pulsar::api::Schema;
use parking_lot::Mutex;

use super::{
    Access, BrokerConfig, Cluster, Handle, LoadError, LoadTopic, NamespaceStore, Ownership, Part,
    PolicyCache, SchemaRegistry, StoreError, TopicFeeds, TopicRegistry, adapt, inner,
};

/// The state that all protocol handlers of a broker share.
pub struct BrokerService {
    pub config: BrokerConfig,
    /// The records of clusters, tenants, namespaces and partitioned topics.
    pub store: NamespaceStore,
    pub schemas: SchemaRegistry,
    pub policies: Arc<PolicyCache>,
    /// The registry that holds the loaded topics and loads others on demand.
    pub topics: Arc<TopicRegistry>,
    /// The statistics of the topics that this broker owns but has not loaded.
    pub unloaded: Arc<Unloaded>,
    /// The topic lists for clients that watch a namespace.
    pub feeds: Arc<TopicFeeds>,
    pub ownership: Arc<dyn Ownership>,
    /// This broker's cluster membership, or `None` for a standalone broker.
    pub cluster: Option<Arc<Cluster>>,
    pub access: Access,
    /// The client for calls to other brokers.
    pub peers: PeerClient,
    pub environment: Environment,
    /// The addresses that this broker advertises to clients and tools.
    pub advertised: Owner,
    pub connections: Connections,
    pub searches: Part<Searches>,
    /// Every wire protocol of the broker, with or without a port.
    pub protocols: Vec<Arc<dyn Protocol>>,
    pub scalable: Part<Scalable>,
    /// The ledger client, used to query bookies for their status.
    pub ledgers: Option<magnetar_ledger::Client>,
    /// The memory budget for messages that were received but are not yet durable. All topics without a
    /// publish rate limit share it.
    pub publish_budget: ByteBudget,
    /// The memory of large requests that are being received or handled.
    pub request_memory: Part<RequestMemory>,
    pub metadata: SharedMetadata,
    pub clock: SharedClock,
    pub random: SharedRandom,
    assembly: Arc<Assembly>,
}

/// The product's service. A program may set fields after [`BrokerService::new`], so it is shared only at its first use.
#[derive(Default)]
struct Assembly {
    unused: Mutex<Option<inner::BrokerService>>,
    shared: OnceLock<Arc<inner::BrokerService>>,
}

impl Assembly {
    fn get(&self) -> &Arc<inner::BrokerService> {
        self.finish(|_| {})
    }

    fn finish(&self, change: impl FnOnce(&mut inner::BrokerService)) -> &Arc<inner::BrokerService> {
        self.shared.get_or_init(|| {
            let mut service = self.unused.lock().take().expect("a service is either unused or shared");
            change(&mut service);
            Arc::new(service)
        })
    }
}

impl BrokerService {
    pub(super) fn of_running(config: BrokerConfig, service: &Arc<inner::BrokerService>) -> Self {
        let assembly = Assembly { shared: Arc::clone(service).into(), ..Assembly::default() };
        Self::view(config, service, Arc::new(assembly))
    }

    fn view(config: BrokerConfig, service: &inner::BrokerService, assembly: Arc<Assembly>) -> Self {
        Self {
            config,
            store: service.store.clone().into(),
            schemas: service.schemas.clone().into(),
            policies: Arc::new(service.policies.clone().into()),
            topics: Arc::new(service.topics.clone().into()),
            unloaded: service.unloaded.clone(),
            feeds: Arc::new(service.feeds.clone().into()),
            ownership: adapt(service.ownership.clone()),
            cluster: service.cluster.clone().map(|value| Arc::new(value.into())),
            access: Access(Part::of(&assembly, |assembly| &assembly.get().access)),
            peers: service.calls.peers.clone(),
            environment: service.environment.clone(),
            advertised: service.advertised.clone(),
            connections: service.connections.clone(),
            searches: Part::of(&assembly, |assembly| &assembly.get().searches),
            protocols: service.protocols.clone(),
            scalable: Part::of(&assembly, |assembly| Scalable::of(assembly.get())),
            ledgers: service.ledgers.clone(),
            publish_budget: service.publish_budget.clone(),
            request_memory: Part::of(&assembly, |assembly| &assembly.get().request_memory),
            metadata: service.metadata.clone(),
            clock: service.clock.clone(),
            random: service.random.clone(),
            assembly,
        }
    }

    pub(crate) fn inner(&self) -> &Arc<inner::BrokerService> {
        self.assembly.finish(|service| {
            service.config = self.config.clone().into();
            service.ledgers = self.ledgers.clone();
            service.protocols = self.protocols.clone();
        })
    }
}

impl BrokerService {
    /// Admits a user's producer to a topic of this broker. The topic is created if its namespace allows auto-creation.
    #[magnetar_common::boxed]
    pub async fn admit_producer(
        &self,
        name: &TopicName,
        schema: Option<&Schema>,
        initial_subscription: Option<&str>,
    ) -> Result<Admitted, ClientError> {
        self.inner().admit_producer(name, schema, initial_subscription).await
    }

    /// Applies the schema policies to a producer with this schema, and returns the version that its messages carry.
    pub async fn producer_schema(
        &self,
        topic: &TopicName,
        schema: Option<&Schema>,
    ) -> Result<Option<u64>, ClientError> {
        self.inner().producer_schema(topic, schema).await
    }

    /// Returns the schema's version. An unknown schema is registered if the namespace allows schema
    /// auto-update.
    #[magnetar_common::boxed]
    pub async fn register_schema(&self, topic: &TopicName, schema: &Schema) -> Result<u64, ClientError> {
        self.inner().register_schema(topic, schema).await
    }

    /// Fails if the topic requires encryption. A request that cannot encrypt calls this before it changes anything.
    pub async fn check_plaintext_allowed(&self, topic: &TopicName) -> Result<(), ClientError> {
        self.inner().check_plaintext_allowed(topic).await
    }

    /// Returns an id for a producer or consumer inside the broker. The id is unique for the lifetime of the
    /// process.
    pub fn new_client_id(&self) -> ConnectionId {
        self.inner().new_client_id()
    }

    /// Makes the next `Self::relay_target` look the topic up again.
    pub fn forget_relay_target(&self, topic: &TopicName) {
        self.inner().calls.forget_owner(topic)
    }

    /// Returns the broker that serves the topic, or `None` if it is this one. A bundle without an owner is assigned first.
    pub async fn relay_target(&self, topic: &TopicName) -> Result<Option<Owner>, ClientError> {
        self.inner().calls.owner_of(topic).await.map_err(Into::into)
    }

    /// Prepares the creation of a namespace by deleting the data that an earlier namespace of the same name
    /// left behind. Older releases left bundles, policies, schemas and groups, and a request that raced with
    /// a deletion can leave a record too.
    pub async fn remove_leftovers(self: &Arc<Self>, namespace: &NamespaceName) -> Result<(), StoreError> {
        self.inner().remove_leftovers(namespace).await.map_err(Into::into)
    }

    /// Deletes a non-partitioned topic or a single partition that this broker serves. Without `force`, fails
    /// with `InUse` while clients are connected. If the topic does not exist, deletes the policies and
    /// schemas under its name and fails with `NotFound`.
    pub async fn delete_topic(self: &Arc<Self>, topic: &TopicName, force: bool) -> Result<(), LoadError> {
        self.inner().delete_topic(topic, force).await.map_err(Into::into)
    }

    /// Force-deletes a non-partitioned topic on its owner, even if clients are connected. A missing topic is
    /// not an error.
    #[magnetar_common::boxed]
    pub async fn delete_plain(self: &Arc<Self>, topic: &TopicName) -> Result<(), CallError> {
        self.inner().delete_plain(topic).await
    }

    /// Deletes a partitioned topic. Without `force` nothing is deleted if any partition has a client.
    #[magnetar_common::boxed]
    pub async fn delete_partitioned(
        self: &Arc<Self>,
        topic: &TopicName,
        force: bool,
    ) -> Result<(), CallError> {
        self.inner().delete_partitioned(topic, force).await
    }

    /// Deletes the log and subscriptions of a topic that this broker serves, but only if the topic, its
    /// partitioned topic or its namespace is marked for deletion. Otherwise fails with `NotFound`, because
    /// the request is late and the topic has been recreated.
    pub async fn delete_marked_log(&self, topic: &TopicName) -> Result<(), LoadError> {
        self.inner().delete_marked_log(topic).await.map_err(Into::into)
    }

    /// Deletes a tenant or a namespace. Without `force`, fails with `NotEmpty` unless the target is empty.
    #[magnetar_common::boxed]
    pub async fn delete(self: &Arc<Self>, target: &Target, force: bool) -> Result<(), CallError> {
        self.inner().delete(target, force).await
    }

    /// Works like `Self::store_entry`, but does not return the entry's position.
    #[deprecated(note = "use `BrokerService::store_entry`")]
    pub async fn store_elsewhere(
        &self,
        topic: &TopicName,
        entry: Bytes,
        subscription: Option<&str>,
    ) -> Result<(), String> {
        self.store_entry(topic, entry, subscription).await.map(drop)
    }

    /// Sends the current policies to this broker's loaded topics in a namespace, or to one topic and its partitions, so
    /// that the caller's next request finds them in force. `follow_policies` updates all other topics shortly afterwards.
    pub async fn apply_policies_now(&self, namespace: &NamespaceName, only: Option<&TopicName>) {
        self.inner().apply_policies_now(namespace, only).await
    }

    /// Returns the groups of the protocol with this name, if it has any.
    pub fn groups_of(&self, protocol: &str) -> Option<&dyn Groups> {
        self.inner().groups_of(protocol)
    }

    /// Calls `Groups::forget` for every protocol, and forgets a deleted namespace's transactional ids.
    pub async fn forget_groups(self: &Arc<Self>, deleted: Deleted<'_>) -> Result<(), StoreError> {
        self.inner().forget_groups(deleted).await.map_err(Into::into)
    }

    /// Returns the memory account to charge for receiving a message to a topic of any broker. The caller has
    /// checked the client's permission.
    pub async fn payer_of_message(&self, topic: &TopicName) -> Payer {
        self.inner().payer_of_message(topic).await
    }

    pub fn budget_for(&self, topic: &Handle) -> ByteBudget {
        self.inner().budget_for(&topic.0)
    }

    /// Returns the gauges of all topics that this broker owns, without loading any. Returns `None` if the
    /// broker is stopping. Cancel-safe.
    pub async fn census(self: &Arc<Self>) -> Option<Arc<Census>> {
        self.inner().census().await
    }

    /// Stores one entry in a topic of any broker, and returns its position as `ledger:entry` once it is
    /// durable. For a partitioned topic, the entry goes to one partition. A missing topic is created if its
    /// namespace allows auto-creation, and a missing `subscription` is created first. After an error or a
    /// cancellation the entry may still have been stored.
    ///
    /// The entry is sent to another broker in one HTTP call, which accepts larger entries than the relay
    /// does.
    pub async fn store_entry(
        &self,
        topic: &TopicName,
        entry: Bytes,
        subscription: Option<&str>,
    ) -> Result<String, String> {
        self.inner().store_entry(topic, entry, subscription).await
    }

    /// Does the same as `Self::store_entry` for a topic that this broker serves.
    pub async fn store_here(
        &self,
        topic: &TopicName,
        entry: Bytes,
        subscription: Option<&str>,
    ) -> Result<String, String> {
        self.inner().store_here(topic, entry, subscription).await
    }

    /// Returns the result of applying `encode` to the namespace's sorted persistent topics. The list is read
    /// after this call starts, so it is never stale. Cancel-safe.
    pub async fn list_topics(
        &self,
        namespace: &NamespaceName,
        encode: impl FnOnce(&[TopicName]) -> Vec<u8> + Send + 'static,
    ) -> Result<Bytes, ListError> {
        self.inner().listings.list_topics(namespace, encode).await
    }

    /// Reserves a slot for a lookup. Returns `None` if the limit on concurrent lookups is reached.
    pub async fn begin_lookup(&self) -> Result<Option<Lookup<'_>>, StoreError> {
        self.inner().begin_lookup().await.map_err(Into::into)
    }

    /// Looks up the broker that serves the topic, in this cluster or in a peer cluster.
    pub async fn locate(&self, topic: &TopicName, options: LookupOptions<'_>) -> Result<Located, StoreError> {
        self.inner().locate(topic, options).await.map_err(Into::into)
    }

    /// Returns the broker that serves a topic, and has its bundle assigned first if necessary. Returns `None`
    /// if no broker can serve the topic now.
    pub async fn serving(&self, topic: &TopicName) -> Option<Owner> {
        self.inner().calls.serving(topic).await
    }

    /// Returns the namespace's non-persistent topics that are in use on any broker, sorted. Fails if a live
    /// broker does not respond, because clients treat a topic that is missing from the list as deleted.
    #[magnetar_common::boxed]
    pub async fn non_persistent_topics(
        &self,
        namespace: &NamespaceName,
    ) -> Result<Vec<TopicName>, Unreachable> {
        self.inner().non_persistent_topics(namespace).await
    }

    /// Returns the namespace's non-persistent topics that are in use on this broker, sorted.
    pub fn own_non_persistent_topics(&self, namespace: &NamespaceName) -> Vec<TopicName> {
        self.inner().own_non_persistent_topics(namespace)
    }

    /// Counts a topic's consumer groups in other protocols and reports the result to the topic, if it limits
    /// its consumers or subscriptions. A protocol calls this before it subscribes or creates a subscription.
    /// An unavailable coordinator does not block the topic's own consumers.
    pub async fn count_outside_consumers(self: &Arc<Self>, topic: &TopicName, handle: &Handle) {
        self.inner().count_outside_consumers(topic, &handle.0).await
    }

    /// Returns the broker that serves the topic, or `None` if it is this broker.
    pub async fn remote_owner(&self, topic: &TopicName) -> Result<Option<Owner>, StoreError> {
        self.inner().calls.remote_owner(topic).await.map_err(Into::into)
    }

    /// Returns whether a redirect may be followed. With authentication enabled, only brokers of this cluster
    /// qualify, so that this broker's credentials are never sent to another cluster.
    pub fn may_follow(&self, url: &str) -> bool {
        self.inner().calls.may_follow(url)
    }

    /// Calls another broker with this broker's permissions, and follows redirects.
    pub async fn call_broker(
        &self,
        broker: &Owner,
        method: Method,
        path: &str,
        body: impl Into<Bytes>,
    ) -> Result<PeerAnswer, Unreachable> {
        self.call_broker_for(None, broker, method, path, body.into()).await
    }

    /// Works like `Self::call_broker`, but with no more permissions than `caller` has.
    pub async fn call_broker_for(
        &self,
        caller: Option<&Caller>,
        broker: &Owner,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<PeerAnswer, Unreachable> {
        let service = self.inner();
        service
            .calls
            .peers
            .call_following(caller, broker, method, path, body, &|url| service.calls.may_follow(url))
            .await
    }

    /// Returns the publish quota for a namespace's writes to a state topic. Fails only if the policies cannot
    /// be read and none are cached.
    pub async fn publish_quota(&self, namespace: &NamespaceName) -> Result<RateQuota, StoreError> {
        self.inner().publish_quota(namespace).await.map_err(Into::into)
    }

    /// Returns the other brokers whose records announce this protocol.
    pub fn other_brokers_with(&self, announcement: &str) -> Vec<Owner> {
        self.inner().calls.other_brokers_with(announcement)
    }

    /// Opens a tunnel to the protocol with this name. The caller must apply its own timeout.
    #[magnetar_common::boxed]
    pub async fn open_tunnel(&self, broker: &Owner, protocol: &'static str) -> std::io::Result<Stream> {
        self.inner().calls.open_tunnel(broker, protocol).await
    }

    /// Creates the service with the given topic loader. Without a `cluster`, the broker is standalone and
    /// serves every topic.
    pub fn new(
        config: BrokerConfig,
        metadata: SharedMetadata,
        policies: Arc<PolicyCache>,
        environment: Environment,
        advertised: Owner,
        loader: Arc<dyn LoadTopic>,
        cluster: Option<Arc<Cluster>>,
        authenticator: Option<Authenticator>,
        peer_tls: Option<TlsClient>,
    ) -> Self {
        let mut service = inner::BrokerService::new(
            config.clone().into(),
            metadata,
            Arc::clone(&policies.inner),
            environment,
            advertised,
            adapt(loader),
            cluster.map(|cluster| Arc::clone(&cluster.inner)),
            authenticator,
            peer_tls,
        );
        service.features.replication = Some(&GeoReplication);
        service.features.controller = Some(&Deletions);
        let released = Self::view(config, &service, Arc::default());
        *released.assembly.unused.lock() = Some(service);
        released
    }

    /// Returns whether a consumer may auto-create a missing subscription on the topic.
    pub async fn may_create_subscription(&self, topic: &TopicName) -> Result<bool, StoreError> {
        self.inner().may_create_subscription(topic).await.map_err(Into::into)
    }

    /// Records, on the leader, the fraction of each resource group's rates that a broker uses, and returns
    /// the fractions that it may use.
    pub fn divide_rates(&self, broker: &str, used: BTreeMap<String, Parts>) -> BTreeMap<String, Parts> {
        self.inner().divide_rates(broker, used)
    }
}

/// Builds the router for the whole REST API, including authentication and authorization.
pub fn router(service: Arc<BrokerService>) -> Router {
    inner::router(Arc::clone(service.inner()))
}
