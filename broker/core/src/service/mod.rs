//! What a broker serves from: records, policies, topics, and the way to the other brokers of its cluster.
//!
//! The protocols and the admin API work on one [`BrokerService`], which `magnetar-broker` puts together. This module must never
//! know a protocol's commands or requests.

pub mod balancing;
mod budgets;
mod census;
mod connections;
mod entry_store;
pub mod group_rates;
pub mod idle;
mod keyed_locks;
mod listings;
pub mod loader;
mod lookups;
mod non_persistent;
mod outside_usage;
pub mod partitions;
pub mod peers;
mod quotas;
mod searches;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use keyed_locks::KeyedLocks;
use magnetar_broker_message::schemas::is_of_bytes;
use magnetar_broker_topic::ResourceGroups;
use magnetar_common::Environment;
use magnetar_common::budget::ByteBudget;
use magnetar_common::clock::SharedClock;
use magnetar_common::identity::Authenticator;
use magnetar_common::metadata::SharedMetadata;
use magnetar_common::net::tls::TlsClient;
use magnetar_common::random::SharedRandom;
use magnetar_common::topic_name::TopicName;
use parking_lot::Mutex;

pub use census::Census;
pub use connections::{Connection, Connections};
pub use entry_store::EntryStore;
pub use listings::ListError;
pub use non_persistent::THIS_BROKER;
pub use searches::TooManySearches;

use crate::access::Access;
use crate::balance::{Parts, Shares};
use crate::client::Relay;
use crate::config::BrokerConfig;
use crate::namespace::{
    AutoCreate, Cluster, LoadTopic, NamespaceStore, Owner, Ownership, PolicyCache, SchemaRegistry,
    SingleBroker, StoreError, TopicFeeds, TopicRegistry,
};
use crate::session::RequestMemory;
use crate::unloaded::Unloaded;
use crate::{controller, protocol};

/// What all fronts of a broker share.
pub struct BrokerService {
    pub config: BrokerConfig,
    /// Clusters, tenants, namespaces, partitioned topics.
    pub store: NamespaceStore,
    pub schemas: SchemaRegistry,
    pub policies: Arc<PolicyCache>,
    /// The topics in memory, and the way to load others.
    pub topics: Arc<TopicRegistry>,
    /// Figures of the topics that this broker owns and does not hold in memory.
    pub unloaded: Arc<Unloaded>,
    /// Lists of topics for clients that watch them.
    pub feeds: Arc<TopicFeeds>,
    pub ownership: Arc<dyn Ownership>,
    /// This broker's part in a cluster; `None` where it is the only one.
    pub cluster: Option<Arc<Cluster>>,
    pub access: Access,
    /// For calls to other brokers.
    pub peers: peers::PeerClient,
    pub environment: Environment,
    /// The addresses that clients and tools are told.
    pub advertised: Owner,
    pub connections: Connections,
    lookups: lookups::Lookups,
    listings: listings::Listings,
    pub searches: searches::Searches,
    /// The connections to the topics of other brokers.
    pub(crate) relay: Relay,
    census: census::Last,
    /// Every wire protocol of the broker, with or without a port.
    pub protocols: Vec<Arc<dyn protocol::Protocol>>,
    pub scalable: controller::Scalable,
    /// For questions to bookies about themselves.
    pub ledgers: Option<magnetar_ledger::Client>,
    /// For the leader: which broker has which part of resource groups' rates.
    shares: Mutex<Shares>,
    /// Bytes of messages received and not yet durable, over all topics without a rate.
    pub publish_budget: ByteBudget,
    limited_budgets: budgets::LimitedBudgets,
    /// The memory of large requests that are being received or handled.
    pub request_memory: RequestMemory,
    /// The rates that the topics of tenants and resource groups share.
    #[doc(hidden)]
    pub resource_groups: Arc<ResourceGroups>,
    publish_quotas: quotas::PublishQuotas,
    outside_counts: outside_usage::Counts,
    pub metadata: SharedMetadata,
    pub clock: SharedClock,
    pub random: SharedRandom,
}

impl BrokerService {
    /// Over any way to load topics. Without a `cluster` it is the only broker.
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
        let ownership: Arc<dyn Ownership> = match &cluster {
            Some(cluster) => Arc::clone(cluster) as Arc<dyn Ownership>,
            None => Arc::new(SingleBroker(advertised.clone())),
        };
        let store = policies.store().clone();
        let auto_create =
            AutoCreate { topics: config.auto_create_topics, partitions_max: config.max_partitions };
        let tls_required = config.tls.as_ref().is_some_and(|tls| tls.required);
        BrokerService {
            access: Access::new(authenticator, tls_required, (*policies).clone()),
            peers: peers::PeerClient::new(environment.clone(), peer_tls, config.peer_credentials.clone()),
            listings: Default::default(),
            searches: Default::default(),
            relay: Relay::default(),
            census: Default::default(),
            protocols: Vec::new(),
            scalable: Default::default(),
            ledgers: None,
            schemas: SchemaRegistry::new(Arc::clone(&metadata), Arc::clone(&environment.clock))
                .with_limits(store.clone()),
            topics: TopicRegistry::new(store.clone(), loader, auto_create, Arc::clone(&ownership)),
            unloaded: Arc::default(),
            feeds: TopicFeeds::new(store.clone(), Arc::clone(&environment.clock)),
            policies,
            store,
            ownership,
            cluster,
            environment: environment.clone(),
            advertised,
            connections: Connections::default(),
            lookups: Default::default(),
            shares: Default::default(),
            resource_groups: Arc::default(),
            publish_quotas: Default::default(),
            outside_counts: Default::default(),
            limited_budgets: Default::default(),
            request_memory: RequestMemory::new(Arc::clone(&environment.clock)),
            publish_budget: ByteBudget::new(config.publish_buffer_bytes),
            metadata,
            clock: environment.clock,
            random: environment.random,
            config,
        }
    }

    /// The only broker of its cluster, without its ports.
    #[cfg(any(test, feature = "testing"))]
    pub fn alone(
        config: BrokerConfig,
        metadata: SharedMetadata,
        environment: Environment,
        advertised: Owner,
        loader: Arc<dyn LoadTopic>,
    ) -> Self {
        let policies = Arc::new(PolicyCache::new(policy_store(&config, &metadata)));
        Self::new(config, metadata, policies, environment, advertised, loader, None, None, None)
    }

    /// Whether a first consumer creates its subscription.
    pub async fn may_create_subscription(&self, topic: &TopicName) -> Result<bool, StoreError> {
        let policies = self.policies.of(topic).await?;
        Ok(policies.creates_subscriptions.unwrap_or(self.config.auto_create_subscriptions))
    }

    /// Whether the topic has a schema, and its policies want producers to have one.
    pub(crate) async fn enforces_schema(&self, topic: &TopicName) -> Result<bool, StoreError> {
        let is_enforced = self.policies.schema_rule(topic).await?.enforced;
        Ok(is_enforced
            && self.schemas.latest(topic).await?.is_some_and(|(_, latest)| !is_of_bytes(&latest.schema)))
    }

    /// For the leader: takes which part of resource groups' rates a broker uses, and gives the part that it may use.
    pub fn divide_rates(&self, broker: &str, used: BTreeMap<String, Parts>) -> BTreeMap<String, Parts> {
        let mut shares = self.shares.lock();
        shares.tell(self.clock.now(), broker, used)
    }
}

/// The records of the broker's cluster, with what the broker was started with as defaults of policies.
pub fn policy_store(config: &BrokerConfig, metadata: &SharedMetadata) -> NamespaceStore {
    let creates = [
        ("allowAutoTopicCreation", config.auto_create_topics),
        ("allowAutoSubscriptionCreation", config.auto_create_subscriptions),
    ];
    let defaults = creates.into_iter().filter(|(_, may)| !may).map(|(name, _)| (name.into(), "false".into()));
    NamespaceStore::new(Arc::clone(metadata)).of_cluster(&config.cluster).with_settings(defaults.collect())
}
