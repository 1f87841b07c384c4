//! Holds a broker's shared state: metadata records, policies, loaded topics, and the clients for other
//! brokers.
//!
//! The protocol handlers and the admin API share one [`BrokerService`], which `magnetar-broker-server` assembles.
//! This module must never depend on a protocol's commands or requests.

mod access_changes;
pub mod balancing;
mod budgets;
mod census;
pub mod clients;
mod connections;
mod creation;
mod entry_store;
pub mod group_lag;
pub mod group_rates;
pub mod history;
pub mod idle;
pub mod indexing;
mod lookups;
pub mod message_sizes;
mod non_persistent;
pub mod object_sweep;
mod outside_usage;
pub mod partitions;
mod policy_changes;
mod quotas;
mod searches;
pub mod tenant_limits;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use census::Census;
pub use connections::{Closer, Connection, Connections};
pub use entry_store::{DEAD_LETTER_SUBSCRIPTION, EntryStore};
pub use lookups::Lookup;
use magnetar_broker_cluster::balance::{Parts, Shares};
use magnetar_broker_cluster::calls::Calls;
use magnetar_broker_cluster::calls::http::PeerClient;
use magnetar_broker_cluster::catalog::Catalog;
use magnetar_broker_cluster::loading::{AutoCreate, LoadTopic, TopicRegistry};
use magnetar_broker_cluster::lookup::{Owner, Ownership, SingleBroker};
use magnetar_broker_cluster::ownership::Cluster;
use magnetar_broker_message::schemas::is_of_bytes;
use magnetar_broker_metadata::access::Access;
use magnetar_broker_metadata::cache::Cache;
use magnetar_broker_metadata::config::BrokerConfig;
use magnetar_broker_metadata::listings::Listings;
use magnetar_broker_metadata::namespace::{NamespaceStore, StoreError, TopicFeeds};
use magnetar_broker_metadata::outages::Reads;
use magnetar_broker_metadata::policies::PolicyCache;
use magnetar_broker_metadata::records::RecordStore;
use magnetar_broker_metadata::schemas::SchemaRegistry;
use magnetar_broker_topic::accounts::Accounts;
use magnetar_broker_topic::meters::Meters;
use magnetar_broker_topic::storage_quota::StorageQuotas;
use magnetar_broker_topic::{RateQuota, ResourceGroups};
use magnetar_common::Environment;
use magnetar_common::budget::ByteBudget;
use magnetar_common::clock::SharedClock;
use magnetar_common::identity::Authenticator;
use magnetar_common::metadata::SharedMetadata;
use magnetar_common::net::tls::TlsClient;
use magnetar_common::random::SharedRandom;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use parking_lot::Mutex;
pub use searches::{Searches, TooManySearches};

use crate::client::Relay;
use crate::features::Features;
use crate::fitness::Fitness;
use crate::protocol;
use crate::session::{RequestMemory, StalledReaders};
use crate::unloaded::Unloaded;

/// The state that all protocol handlers of a broker share.
pub struct BrokerService {
    pub config: BrokerConfig,
    /// The records of clusters, tenants, namespaces and partitioned topics.
    pub store: NamespaceStore,
    /// The records that protocols declare, such as exchanges, queues and bindings.
    pub records: Arc<RecordStore>,
    pub reads: Reads,
    pub catalog: Catalog,
    /// The memory and the objects that each tenant or role holds on this broker.
    pub accounts: Accounts,
    pub stalled_readers: StalledReaders,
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
    pub fitness: Fitness,
    pub access: Access,
    pub calls: Arc<Calls>,
    pub environment: Environment,
    /// The addresses that this broker advertises to clients and tools.
    pub advertised: Owner,
    pub connections: Connections,
    /// The users, addresses and traffic of the open connections.
    pub clients: clients::Clients,
    /// The console's client of an identity provider, if it has one.
    pub sign_on: Option<Arc<magnetar_common::identity::sign_on::SignOn>>,
    lookups: lookups::Lookups,
    pub listings: Listings,
    pub searches: Searches,
    /// The connections to the topics of other brokers.
    pub(crate) relay: Relay,
    census: census::CensusCache,
    pub(crate) replicas: crate::losses::RecentCount,
    pub features: Features,
    pub meters: Arc<Meters>,
    pub history: history::History,
    group_lag: group_lag::Reports,
    /// Every wire protocol of the broker, with or without a port.
    pub protocols: Vec<Arc<dyn protocol::Protocol>>,
    pub(crate) transactions: crate::transactions::Transactions,
    /// The ledger client, used to query bookies for their status.
    pub ledgers: Option<magnetar_ledger::Client>,
    /// The broker's object stores, if it has any.
    pub tier: Option<Arc<magnetar_broker_log::offload::Tier>>,
    pub backup_hold: Arc<magnetar_broker_topic::BackupHold>,
    /// The brokers' shares of the resource groups' rate limits. Only the leader uses this field.
    shares: Mutex<Shares>,
    /// The memory budget for messages that were received but are not yet durable. All topics without a
    /// publish rate limit share it.
    pub publish_budget: ByteBudget,
    limited_budgets: budgets::LimitedBudgets,
    /// The memory of large requests that are being received or handled.
    pub request_memory: RequestMemory,
    /// The rates that the topics of tenants and resource groups share.
    pub resource_groups: Arc<ResourceGroups>,
    pub storage_quotas: Arc<StorageQuotas>,
    pub(crate) storage_leader: crate::storage_quotas::Leader,
    pub(crate) registrations: crate::readers::Registrations,
    /// Caching a quota also preserves its overdraft while the tenant has no loaded topic.
    publish_quotas: Cache<NamespaceName, RateQuota>,
    outside_counts: outside_usage::Counts,
    pub metadata: SharedMetadata,
    pub clock: SharedClock,
    pub random: SharedRandom,
}

impl BrokerService {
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
        let ownership: Arc<dyn Ownership> = match &cluster {
            Some(cluster) => Arc::clone(cluster) as Arc<dyn Ownership>,
            None => Arc::new(SingleBroker(advertised.clone())),
        };
        let store = policies.store().clone();
        let auto_create =
            AutoCreate { topics: config.auto_create_topics, partitions_max: config.max_partitions };
        let accounts = loader.accounts().cloned().unwrap_or_else(|| Accounts::new(config.memory_bytes));
        let records = Arc::new(RecordStore::new(store.clone(), accounts.clone()));
        let clock = Arc::clone(&environment.clock);
        let policies_validity = loader.environment().map(|env| Arc::clone(&env.policies_validity));
        let storage_quotas = loader.environment().map(|env| Arc::clone(&env.storage_quotas));
        let topics = TopicRegistry::new(store.clone(), loader, auto_create, Arc::clone(&ownership));
        let reads = Reads::new(Arc::clone(&metadata), policies.changes().clone(), Arc::clone(&clock));
        let access =
            Access::new(authenticator, &config, (*policies).clone(), Arc::clone(&records), &environment);
        let calls = Calls::new(
            PeerClient::new(environment.clone(), peer_tls, config.peer_credentials.clone()),
            Arc::clone(&ownership),
            cluster.clone(),
            advertised.clone(),
            Arc::clone(&topics),
            reads.clone(),
            access.is_on(),
        );
        BrokerService {
            fitness: Fitness::new(policies_validity.unwrap_or_default()),
            access,
            records,
            clients: clients::Clients::new(environment.random.next_u64() as u32),
            sign_on: None,
            catalog: Catalog::new(Arc::clone(&policies), Arc::clone(&topics), reads.clone()),
            reads,
            stalled_readers: StalledReaders::default(),
            calls: Arc::new(calls),
            listings: Listings::new(store.clone(), clock),
            searches: Default::default(),
            relay: Relay::default(),
            census: Default::default(),
            replicas: Default::default(),
            features: Features::default(),
            meters: Arc::default(),
            history: Default::default(),
            group_lag: Default::default(),
            protocols: Vec::new(),
            transactions: Default::default(),
            ledgers: None,
            tier: None,
            backup_hold: Arc::default(),
            schemas: SchemaRegistry::new(Arc::clone(&metadata), Arc::clone(&environment.clock))
                .with_limits(store.clone(), accounts.clone()),
            topics,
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
            storage_quotas: storage_quotas.unwrap_or_default(),
            storage_leader: Default::default(),
            registrations: Default::default(),
            publish_quotas: Default::default(),
            outside_counts: Default::default(),
            limited_budgets: Default::default(),
            request_memory: RequestMemory::new(accounts.clone(), Arc::clone(&environment.clock)),
            accounts,
            publish_budget: ByteBudget::new(config.publish_buffer_bytes),
            metadata,
            clock: environment.clock,
            random: environment.random,
            config,
        }
    }

    /// Creates a standalone broker service for tests, without binding any port.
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

    /// Returns whether this broker has a port for the protocol of this name.
    pub fn serves(&self, protocol: &str) -> bool {
        self.protocols.iter().any(|found| found.name() == protocol && !found.ports(&self.config).is_empty())
    }

    /// Returns whether a consumer may auto-create a missing subscription on the topic.
    pub async fn may_create_subscription(&self, topic: &TopicName) -> Result<bool, StoreError> {
        let policies = self.policies.of(topic).await?;
        Ok(policies.creates_subscriptions.unwrap_or(self.config.auto_create_subscriptions))
    }

    /// Returns whether the topic has a schema and its policies require producers to have one.
    pub(crate) async fn enforces_schema(&self, topic: &TopicName) -> Result<bool, StoreError> {
        let is_enforced = self.policies.schema_rule(topic).await?.enforced;
        Ok(is_enforced
            && self.schemas.latest(topic).await?.is_some_and(|(_, latest)| !is_of_bytes(&latest.schema)))
    }

    /// Records, on the leader, the fraction of each resource group's rates that a broker uses, and returns
    /// the fractions that it may use.
    pub fn divide_rates(&self, broker: &str, used: BTreeMap<String, Parts>) -> BTreeMap<String, Parts> {
        let mut shares = self.shares.lock();
        shares.tell(self.clock.now(), broker, used)
    }
}

/// Creates the namespace store for the broker's cluster, with the broker's startup settings as policy
/// defaults.
pub fn policy_store(config: &BrokerConfig, metadata: &SharedMetadata) -> NamespaceStore {
    let creates = [
        ("allowAutoTopicCreation", config.auto_create_topics),
        ("allowAutoSubscriptionCreation", config.auto_create_subscriptions),
    ];
    let defaults = creates.into_iter().filter(|(_, may)| !may).map(|(name, _)| (name.into(), "false".into()));
    NamespaceStore::new(Arc::clone(metadata)).of_cluster(&config.cluster).with_settings(defaults.collect())
}
