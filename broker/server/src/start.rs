//! Starts a broker and shuts it down.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_amqp::AmqpProtocol;
use magnetar_broker_cluster::balance::{BrokerRecord, Listener};
use magnetar_broker_cluster::fitness;
use magnetar_broker_cluster::loading::Loader;
use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_cluster::node::{Node, policy_store};
use magnetar_broker_cluster::ownership::{Cluster, ClusterSettings};
use magnetar_broker_core::service::features::Features;
use magnetar_broker_core::service::protocol::Registration;
use magnetar_broker_core::service::{Assembly, BrokerService, EntryStore};
use magnetar_broker_core::transactions;
use magnetar_broker_kafka::KafkaProtocol;
use magnetar_broker_log::failing_jobs::FailingJobs;
use magnetar_broker_log::managed_ledger::MlEnv;
use magnetar_broker_log::offload::Tier;
use magnetar_broker_maintenance::deletion::delete_unused;
use magnetar_broker_maintenance::secrets;
use magnetar_broker_maintenance::storage_quotas::tenant_limits;
use magnetar_broker_maintenance::usage;
use magnetar_broker_metadata::config::{BrokerConfig, Membership};
use magnetar_broker_metadata::namespace::{ClusterData, StoreError, bootstrap};
use magnetar_broker_metadata::policies::PolicyCache;
use magnetar_broker_openwire::OpenWireProtocol;
use magnetar_broker_queue::QueueLayer;
use magnetar_broker_replication::GeoReplication;
use magnetar_broker_rocketmq::RocketMqProtocol;
use magnetar_broker_scalable as controller;
use magnetar_broker_topic::accounts::Accounts;
use magnetar_broker_topic::meters::Meters;
use magnetar_broker_topic::{ProducerNames, ResourceGroups, TailBudget, TopicEnv, TopicLimits};
use magnetar_common::format_version::{self, FormatVersion};
use magnetar_common::identity::sign_on::SignOn;
use magnetar_common::identity::{Authenticator, ConfigError};
use magnetar_common::metadata::SharedMetadata;
use magnetar_common::net::BindError;
use magnetar_common::net::tls::{TlsClient, TlsError};
use magnetar_common::shutdown::{Gate, Signal};
use magnetar_common::{Environment, version};
use magnetar_ledger::Client;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;

use super::accept::Acceptor;
use super::background;
use super::http::HttpHandler;
use super::ports::Ports;
use super::protocols::Protocols;

/// The metadata key of the counter of broker starts. As in Pulsar, its value is part of generated producer
/// names.
const PRODUCER_NAME_COUNTER: &str = "/counters/producer-name";

/// Maximum number of topics that a broker compacts concurrently. Each compaction may use half of its tenant's
/// share of the memory for compactions.
const CONCURRENT_COMPACTIONS_MAX: usize = 2;

/// Timeout for closing all topics at shutdown, which flushes their cursors to the bookies. Topics that are
/// still open are recovered at their next load. Together with the next timeouts, it keeps a shutdown under 4
/// s.
const CLOSE_TOPICS_TIMEOUT: Duration = Duration::from_millis(2_500);

/// Timeout for writing each connection's last frames at shutdown.
const CLOSE_CONNECTIONS_TIMEOUT: Duration = Duration::from_millis(700);

/// Timeout for aborted connections to end at shutdown.
const ABORT_TIMEOUT: Duration = Duration::from_millis(100);

/// Timeout for HTTP requests in progress to complete at shutdown.
const HTTP_TIMEOUT: Duration = Duration::from_millis(300);

/// Timeout for handing over all bundles to other brokers at shutdown. The remaining bundles are released when
/// the lease ends.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Time for which the broker keeps serving lookups after it has handed over its bundles, so that clients can
/// find the new owners.
const LOOKUP_GRACE_PERIOD: Duration = Duration::from_millis(500);

/// Timeout for revoking the broker's lease at shutdown.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for the last write of usage. Without that write, the month is reported as incomplete.
const USAGE_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why a broker could not start. The message states how to fix it.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Auth(#[from] ConfigError),
    #[error("cannot write the metadata of cluster {cluster}: {source}")]
    Bootstrap { cluster: String, source: StoreError },
    #[error("cannot join cluster {cluster}: {source}")]
    Join { cluster: String, source: StoreError },
}

/// The stores in which a broker keeps its state.
pub struct Stores {
    pub metadata: SharedMetadata,
    pub ledgers: Client,
    /// The object stores for offloading and backups, if there are any.
    pub tier: Option<Arc<Tier>>,
}

/// A running broker. Dropping it leaves its tasks running; call [`Broker::shutdown`] to stop them.
pub struct Broker {
    service: Arc<BrokerService>,
    broker_addr: SocketAddr,
    http_addr: SocketAddr,
    stop_accepting: Signal,
    connections: Gate,
    http_connections: Gate,
    accepting: Vec<JoinHandle<()>>,
    /// The registration of each protocol that has a port, by protocol name.
    registrations: BTreeMap<&'static str, Registration>,
    /// The task that notifies topics of policy changes.
    following: JoinHandle<()>,
    /// The task that keeps the copies of the users, the rules and the protocols' records current.
    following_records: JoinHandle<()>,
}

impl Broker {
    /// Starts a broker: binds its ports, writes the initial metadata if the cluster is new, and begins to
    /// serve. On failure, only that metadata may be left behind.
    #[magnetar_common::boxed]
    pub async fn start(
        config: BrokerConfig,
        protocols: Protocols,
        stores: Stores,
        environment: Environment,
    ) -> Result<Broker, StartError> {
        let Stores { metadata, ledgers, tier } = stores;
        if let Some(rack) = &config.rack {
            ledgers.set_rack(rack);
        }
        let authenticator = config
            .auth
            .clone()
            .map(|auth| Authenticator::load(auth, Arc::clone(&environment.clock)))
            .transpose()?;
        let sign_on =
            config.sign_on.clone().map(|sign_on| SignOn::new(sign_on, Arc::clone(&environment.clock)));
        let sign_on = sign_on.transpose()?;
        let peer_tls = config.peer_tls.clone().map(TlsClient::load).transpose()?;
        let has_queues = protocols.has_queues();
        let protocols = protocols.into_all();
        let ports = Ports::bind(&config, &protocols, &*environment.network).await?;
        let broker_addr = ports.of_pulsar()[0].listener.local_addr();
        let http_addr = ports.http[0].listener.local_addr();
        let advertised = ports.advertised(&config.advertised_host());
        write_initial_metadata(&config, &metadata, &advertised).await?;

        let entries = Arc::<EntryStore>::default();
        let accounts = Accounts::new(config.memory_bytes);
        let store = policy_store(&config, &metadata)
            .with_metadata_quotas(accounts.clone(), Arc::clone(&environment.clock));
        store.measure_space().await;
        let policies = Arc::new(PolicyCache::new(store));
        let (unused, reported) = mpsc::unbounded_channel();
        let groups = Arc::<ResourceGroups>::default();
        let meters = Arc::<Meters>::default();
        meters.traffic.start(usage::is_metered);
        let backup_hold = Arc::default();
        let storage_quotas = Arc::default();
        let start = metadata.next_sequence(PRODUCER_NAME_COUNTER).await;
        let start = start.map_err(|error| bootstrap_error(&config, error.into()))?;
        let loader = Arc::new(Loader(TopicEnv {
            managed_ledgers: MlEnv {
                ledgers: ledgers.clone(),
                metadata: Arc::clone(&metadata),
                clock: Arc::clone(&environment.clock),
                random: Arc::clone(&environment.random),
                failing_jobs: FailingJobs::new(Arc::clone(&environment.clock)),
            },
            config: config.managed_ledgers(),
            environment: environment.clone(),
            limits: TopicLimits {
                compaction_bytes: config.compaction_bytes,
                dispatch: config.dispatch_limits,
                ..TopicLimits::with_tail_cache(config.tail_cache_bytes)
            },
            message_bytes_max: config.max_message_bytes,
            names: Arc::new(ProducerNames::new(format!("{}-{start}", config.cluster))),
            broker: advertised.broker_url.as_str().into(),
            policies: policies.clone(),
            tail_budget: Arc::new(TailBudget::new(config.tail_cache_bytes)),
            read_budget: Arc::new(TailBudget::new(config.read_ahead_bytes)),
            accounts,
            compactions: Arc::new(Semaphore::new(CONCURRENT_COMPACTIONS_MAX)),
            dead_letters: entries.clone(),
            coordinators: Some(entries.clone()),
            replicators: Some(entries.clone()),
            readers: Some(entries.clone()),
            storage_quotas: Arc::clone(&storage_quotas),
            backup_hold: Arc::clone(&backup_hold),
            policies_validity: Arc::default(),
            metadata_silence: Default::default(),
            tier: tier.clone(),
            meters: Some(Arc::clone(&meters)),
            groups: Arc::clone(&groups),
            unused,
        }));
        let registrations =
            ports.register(&config, &metadata).await.map_err(|error| bootstrap_error(&config, error))?;
        let announced = announcements(&config, &registrations, has_queues);
        let cluster = join(&config, &metadata, &environment, &advertised, announced).await?;
        let name = config.cluster.clone();
        let mut node = Node::new(
            config,
            metadata,
            policies,
            environment,
            advertised,
            loader,
            cluster,
            authenticator,
            peer_tls,
        );
        node.ledgers = Some(ledgers.clone());
        node.tier = tier;
        node.meters = meters;
        let mut features = Features::default();
        features.replication = Some(&GeoReplication);
        features.controller = Some(&controller::Deletions);
        let assembly =
            Assembly { protocols, features, sign_on, resource_groups: groups, storage_quotas, backup_hold };
        let service = BrokerService::new(Arc::new(node), assembly);
        entries.belongs_to(&service);
        if service.cluster.is_some() {
            service.distrust_view();
        }
        let following = tokio::spawn(service.follow_policies());
        let stop_accepting = Signal::new();
        let connections = Gate::new();
        let http_connections = Gate::new();
        tokio::spawn(controller::follow_records(Arc::clone(&service), stop_accepting.clone()));
        tokio::spawn(tenant_limits::follow(Arc::clone(&service.storage), stop_accepting.clone()).await);
        tokio::spawn(
            service.sessions.stalled_readers.clone().run(Arc::clone(&service.clock), stop_accepting.clone()),
        );
        let mut record_types = service.access.record_types();
        record_types.extend(magnetar_broker_registry::record_types());
        if has_queues {
            record_types.extend(QueueLayer::of(&service).start(&stop_accepting));
        }
        record_types.extend(ports.of_protocols.iter().flat_map(|(protocol, _)| protocol.records()));
        let following_records = {
            let service = Arc::clone(&service);
            tokio::spawn(async move {
                service.records.follow(record_types, &service.fitness.view.watches, &service.clock).await
            })
        };
        let accepting = accept(&service, ports, &stop_accepting, &connections, &http_connections);
        let stop = &stop_accepting;
        background::start(&service, entries, stop);
        tokio::spawn(delete_unused(Arc::clone(&service.deletions), stop.clone(), reported));
        if let Some(cluster) = &service.cluster {
            let names = service.protocols.iter().map(|protocol| protocol.name());
            let listeners = names.filter(|name| service.serves(name)).collect();
            fitness::start(&service.node, cluster, &ledgers, listeners, service.connections.clone(), stop)
                .await;
            // Once this broker is registered, other brokers redirect clients to it.
            let peers = Arc::new(service.calls.peers.clone());
            let registered = cluster.register(&service.topics, peers).await;
            registered.map_err(|error| StartError::Join { cluster: name, source: error.into() })?;
            background::start_in_cluster(&service, cluster, stop);
        }
        Ok(Broker {
            service,
            broker_addr,
            http_addr,
            stop_accepting,
            connections,
            http_connections,
            accepting,
            registrations,
            following,
            following_records,
        })
    }

    /// Returns the local address of the plaintext Pulsar port.
    pub fn broker_addr(&self) -> SocketAddr {
        self.broker_addr
    }

    /// Returns the local address of the plaintext HTTP port.
    pub fn http_addr(&self) -> SocketAddr {
        self.http_addr
    }

    /// Returns the `host:port` that is advertised to Kafka clients, without TLS and with TLS.
    pub fn kafka_addresses(&self) -> [Option<String>; 2] {
        self.addresses_of(KafkaProtocol::NAME)
    }

    /// Returns the `host:port` for AMQP clients, without TLS and with TLS.
    pub fn amqp_addresses(&self) -> [Option<String>; 2] {
        self.addresses_of(AmqpProtocol::NAME)
    }

    /// Returns the `host:port` that is advertised to RocketMQ clients, without TLS and with TLS.
    pub fn rocketmq_addresses(&self) -> [Option<String>; 2] {
        self.addresses_of(RocketMqProtocol::NAME)
    }

    /// Returns the `host:port` for OpenWire clients, without TLS and with TLS.
    pub fn openwire_addresses(&self) -> [Option<String>; 2] {
        self.addresses_of(OpenWireProtocol::NAME)
    }

    fn addresses_of(&self, protocol: &str) -> [Option<String>; 2] {
        let registration = self.registrations.get(protocol).cloned().unwrap_or_default();
        [registration.address, registration.tls_address]
    }

    pub fn service(&self) -> &Arc<BrokerService> {
        &self.service
    }

    /// Shuts the broker down: stops accepting connections, closes all topics (their clients receive
    /// CLOSE_PRODUCER and CLOSE_CONSUMER, and cursors are flushed), and then closes all connections. Takes
    /// less than 4 s, even if bookies or clients do not respond. A broker in a cluster first hands over its
    /// bundles, while it still accepts connections, and may take 17 s in total, plus the time for which a protocol
    /// waits for its clients to leave. The last write of usage adds up to 2 s if the metadata store does not respond.
    pub async fn shutdown(self) {
        if let Some(cluster) = &self.service.cluster {
            let clock = &self.service.clock;
            tokio::select! {
                () = cluster.drain() => {}
                () = clock.sleep(DRAIN_TIMEOUT) => tracing::warn!(
                    "timed out handing over bundles at shutdown; the others are released when the lease ends"
                ),
            }
            if self.service.connections.count() > 0 {
                clock.sleep(LOOKUP_GRACE_PERIOD).await;
            }
            for protocol in &self.service.protocols {
                protocol.drain(&self.service).await;
            }
        }
        self.stop_accepting.trigger();
        self.following.abort();
        if tokio::time::timeout(CLOSE_TOPICS_TIMEOUT, self.service.topics.shutdown()).await.is_err() {
            tracing::warn!(
                "timed out closing topics at shutdown; the remaining topics are recovered when they are \
                 next loaded"
            );
        }
        for connection in self.service.connections.all() {
            connection.close();
        }
        let mut timeout = CLOSE_CONNECTIONS_TIMEOUT;
        while tokio::time::timeout(timeout, self.connections.empty()).await.is_err() {
            // Aborting also interrupts a blocked write. It is repeated because a new connection may have
            // registered while the others were being closed.
            for connection in &self.service.connections.all() {
                connection.abort();
            }
            timeout = ABORT_TIMEOUT;
        }
        let _ = tokio::time::timeout(HTTP_TIMEOUT, self.http_connections.empty()).await;
        // The accept loops stop on the signal that was sent above.
        futures::future::join_all(self.accepting).await;
        self.following_records.abort();
        let written = tokio::time::timeout(USAGE_TIMEOUT, Box::pin(self.service.metering.finish())).await;
        if !matches!(written, Ok(Ok(()))) {
            tracing::warn!(
                ?written,
                "could not write the last usage at shutdown; the month is reported as incomplete"
            );
        }
        if let Some(cluster) = &self.service.cluster {
            tokio::select! {
                () = cluster.stop() => {}
                () = self.service.clock.sleep(LEAVE_TIMEOUT) => {}
            }
        }
    }
}

/// Returns the entries with which the broker's registration tells other brokers what it supports.
fn announcements(
    config: &BrokerConfig,
    registrations: &BTreeMap<&'static str, Registration>,
    has_queues: bool,
) -> BTreeMap<String, String> {
    let announced = registrations.values().flat_map(|registration| registration.announced.clone());
    let (feature, level) = transactions::ANNOUNCEMENT;
    let features = [
        (feature.to_owned(), level.to_owned()),
        (format_version::PROPERTY.to_owned(), FormatVersion::NEWEST.to_string()),
    ];
    let queues = has_queues.then(magnetar_broker_queue::announcement);
    announced
        .chain(queues)
        .chain(features)
        .chain(config.pool.announcement())
        .chain(secrets::announcement(&config.secret_keys))
        .collect()
}

/// Starts the protocols, and returns the tasks that accept connections on their ports and on the HTTP ports.
fn accept(
    service: &Arc<BrokerService>,
    ports: Ports,
    stop_accepting: &Signal,
    connections: &Gate,
    http_connections: &Gate,
) -> Vec<JoinHandle<()>> {
    let mut accepting = Vec::new();
    for (protocol, bound) in ports.of_protocols {
        let handler = protocol.listen(service);
        let background = {
            let protocol = Arc::clone(&protocol);
            let service = Arc::clone(service);
            let stop = stop_accepting.clone();
            async move { protocol.run(&service, &stop).await }
        };
        tokio::spawn(background);
        let acceptor = Acceptor::new(service, Some(protocol), handler, stop_accepting, connections);
        accepting.push(tokio::spawn(acceptor.run(bound)));
    }
    let served = Arc::clone(service);
    let stop = stop_accepting.clone();
    let gate = http_connections.clone();
    // Building the routes takes milliseconds, so it runs in the background. The HTTP ports are already
    // bound.
    accepting.push(tokio::spawn(async move {
        let handler = Arc::new(HttpHandler::new(&served, &stop));
        Acceptor::new(&served, None, handler, &stop, &gate).run(ports.http).await;
    }));
    accepting
}

async fn write_initial_metadata(
    config: &BrokerConfig,
    metadata: &SharedMetadata,
    advertised: &Owner,
) -> Result<(), StartError> {
    let data = ClusterData {
        service_url: Some(advertised.http_url.clone()),
        broker_service_url: Some(advertised.broker_url.clone()),
        service_url_tls: advertised.http_url_tls.clone(),
        broker_service_url_tls: advertised.broker_url_tls.clone(),
        ..ClusterData::default()
    };
    bootstrap(metadata, &config.cluster, &data, config.default_bundles)
        .await
        .map_err(|source| bootstrap_error(config, source))
}

async fn join(
    config: &BrokerConfig,
    metadata: &SharedMetadata,
    environment: &Environment,
    advertised: &Owner,
    protocols: BTreeMap<String, String>,
) -> Result<Option<Arc<Cluster>>, StartError> {
    let Membership::Cluster { lease } = config.membership else { return Ok(None) };
    let listener = |(name, urls): (&String, &String)| {
        let url = |scheme| urls.split(',').find(|url| url.starts_with(scheme)).map(str::to_owned);
        (
            name.clone(),
            Listener {
                broker_service_url: url("pulsar://"),
                broker_service_url_tls: url("pulsar+ssl://"),
                ..Listener::default()
            },
        )
    };
    let record = BrokerRecord {
        broker_id: advertised.http_url.trim_start_matches("http://").to_owned(),
        web_service_url: advertised.http_url.clone(),
        pulsar_service_url: advertised.broker_url.clone(),
        web_service_url_tls: advertised.http_url_tls.clone(),
        pulsar_service_url_tls: advertised.broker_url_tls.clone(),
        advertised_listeners: config.listeners.iter().map(listener).collect(),
        protocols,
        persistent_topics_enabled: true,
        broker_version_string: format!("magnetar-{}", version::full()),
        start_timestamp: environment.clock.unix_ms(),
        last_update: environment.clock.unix_ms(),
        load_report_type: "LocalBrokerData".into(),
        load_manager_class_name: "magnetar".into(),
        ..BrokerRecord::default()
    };
    let settings = ClusterSettings { name: config.cluster.clone(), record, lease };
    let joined = Cluster::join(Arc::clone(metadata), environment, settings).await;
    joined.map(Some).map_err(|source| StartError::Join { cluster: config.cluster.clone(), source })
}

fn bootstrap_error(config: &BrokerConfig, source: StoreError) -> StartError {
    StartError::Bootstrap { cluster: config.cluster.clone(), source }
}
