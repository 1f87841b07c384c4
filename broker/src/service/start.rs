//! Start and end of a broker.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_core::balance::{BrokerRecord, Listener};
use magnetar_broker_core::config::{BrokerConfig, Membership};
use magnetar_broker_core::deletion::{delete_unused, resume_deletions};
use magnetar_broker_core::namespace::{
    Cluster, ClusterData, ClusterSettings, LoadTopic, Owner, PolicyCache, StoreError, bootstrap,
    follow_policies,
};
use magnetar_broker_core::protocol::Registration;
use magnetar_broker_core::service::loader::Loader;
use magnetar_broker_core::service::{BrokerService, EntryStore, balancing, group_rates, idle, policy_store};
use magnetar_broker_core::{controller, unloaded};
use magnetar_broker_kafka::KafkaProtocol;
use magnetar_broker_log::managed_ledger::MlEnv;
use magnetar_broker_topic::policies::PolicySource;
use magnetar_broker_topic::{
    ProducerNames, ResourceGroups, StoreElsewhere, TailBudget, TopicEnv, TopicLimits,
};
use magnetar_common::Environment;
use magnetar_common::identity::{Authenticator, ConfigError};
use magnetar_common::metadata::SharedMetadata;
use magnetar_common::net::BindError;
use magnetar_common::net::tls::{TlsClient, TlsError};
use magnetar_common::shutdown::{Gate, Signal};
use magnetar_ledger::Client;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;

use super::accept::Acceptor;
use super::http::HttpHandler;
use super::ports::Ports;
use super::protocols;

/// Counts the starts of brokers: part of the producer names that they make up (as in Pulsar).
const PRODUCER_NAMES: &str = "/counters/producer-name";

/// Topics that a broker compacts at the same time: each may take a quarter of a GiB for its keys.
const COMPACTIONS: usize = 2;

/// Closing topics flushes cursors to the bookies; what is not done by then is recovered at the next start. Together
/// with the two below it keeps a shutdown under 4 s.
const TOPICS_PATIENCE: Duration = Duration::from_millis(2_500);

/// For the last frames of each connection to leave.
const CONNECTIONS_PATIENCE: Duration = Duration::from_millis(700);

/// For those that are cut off to be gone.
const ABORT_PATIENCE: Duration = Duration::from_millis(100);

/// For HTTP requests under way.
const HTTP_PATIENCE: Duration = Duration::from_millis(300);

/// For handing over every bundle of a cluster's broker; those that are not by then are free when the lease ends.
const DRAIN_PATIENCE: Duration = Duration::from_secs(10);

/// After that clients still look their topics up here before the sockets close.
const LOOKUP_PATIENCE: Duration = Duration::from_millis(500);

/// For ending the lease.
const LEAVE_PATIENCE: Duration = Duration::from_secs(2);

/// Why a broker did not start; the text says what to do.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Auth(#[from] ConfigError),
    #[error("cannot write the records of cluster {cluster}: {source}")]
    Bootstrap { cluster: String, source: StoreError },
    #[error("cannot join the brokers of cluster {cluster}: {source}")]
    Join { cluster: String, source: StoreError },
}

/// A running broker. Dropping it leaves its tasks running: call [`Broker::shutdown`].
pub struct Broker {
    service: Arc<BrokerService>,
    broker_addr: SocketAddr,
    http_addr: SocketAddr,
    stop_accepting: Signal,
    connections: Gate,
    http_connections: Gate,
    accepting: Vec<JoinHandle<()>>,
    /// The registration of each protocol that has a port, by its name.
    registrations: BTreeMap<&'static str, Registration>,
    /// Tells topics of changed policies.
    following: JoinHandle<()>,
}

impl Broker {
    /// Binds its ports, writes a new cluster's records, and serves. Nothing is left behind when it fails, but those
    /// records may be.
    #[magnetar_common::boxed]
    pub async fn start(
        config: BrokerConfig,
        metadata: SharedMetadata,
        ledgers: Client,
        environment: Environment,
    ) -> Result<Broker, StartError> {
        let authenticator = config
            .auth
            .clone()
            .map(|auth| Authenticator::load(auth, Arc::clone(&environment.clock)))
            .transpose()?;
        let peer_tls = config.peer_tls.clone().map(TlsClient::load).transpose()?;
        let protocols = protocols::all();
        let ports = Ports::bind(&config, &protocols, &*environment.network).await?;
        let broker_addr = ports.of_pulsar()[0].listener.local_addr();
        let http_addr = ports.http[0].listener.local_addr();
        let advertised = ports.advertised(&config.advertised_host());
        write_first_records(&config, &metadata, &advertised).await?;

        let entries = Arc::new(EntryStore::default());
        let shared = Arc::clone(&entries) as Arc<dyn StoreElsewhere>;
        let policies = Arc::new(PolicyCache::new(policy_store(&config, &metadata)));
        let source = Arc::clone(&policies);
        let (unused, reported) = mpsc::unbounded_channel();
        let groups = Arc::<ResourceGroups>::default();
        let held = Arc::clone(&groups);
        let loader = loader(
            &config,
            &metadata,
            source,
            ledgers.clone(),
            &environment,
            &advertised,
            shared,
            held,
            unused,
        )
        .await?;
        let registrations =
            ports.register(&config, &metadata).await.map_err(|error| bootstrap_error(&config, error))?;
        let announced =
            registrations.values().flat_map(|registration| registration.announced.clone()).collect();
        let cluster = join(&config, &metadata, &environment, &advertised, announced).await?;
        let name = config.cluster.clone();
        let mut service = BrokerService::new(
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
        service.ledgers = Some(ledgers);
        service.resource_groups = Arc::clone(&groups);
        service.protocols = protocols;
        let service = Arc::new(service);
        entries.belongs_to(&service);
        let following = follow_policies(
            Arc::clone(&service.metadata),
            Arc::clone(&service.topics),
            Arc::clone(&service.policies) as Arc<dyn PolicySource>,
            service.policies.changes().clone(),
            Arc::clone(&service.clock),
        );
        let following = tokio::spawn(following);
        let (stop_accepting, connections, http_connections) = (Signal::new(), Gate::new(), Gate::new());
        tokio::spawn(controller::follow_records(Arc::clone(&service), stop_accepting.clone()));
        let mut accepting = Vec::new();
        for (protocol, bound) in ports.of_protocols {
            let handler = protocol.listen(&service);
            let background = {
                let protocol = Arc::clone(&protocol);
                let service = Arc::clone(&service);
                let stop = stop_accepting.clone();
                async move { protocol.run(&service, &stop).await }
            };
            tokio::spawn(background);
            let acceptor = Acceptor::new(&service, Some(protocol), handler, &stop_accepting, &connections);
            accepting.push(tokio::spawn(acceptor.run(bound)));
        }
        let (served, stop, gate) = (Arc::clone(&service), stop_accepting.clone(), http_connections.clone());
        // Routes take milliseconds to build, and the start need not wait: their port is bound already.
        accepting.push(tokio::spawn(async move {
            let handler = Arc::new(HttpHandler::new(&served, &stop));
            Acceptor::new(&served, None, handler, &stop, &gate).run(ports.http).await;
        }));
        if let Some(idle) = service.config.idle_topics {
            tokio::spawn(idle::drop_idle_topics(Arc::clone(&service), stop_accepting.clone(), idle));
        }
        tokio::spawn(delete_unused(Arc::clone(&service), stop_accepting.clone(), reported));
        tokio::spawn(resume_deletions(Arc::clone(&service), stop_accepting.clone()));
        tokio::spawn(unloaded::look_after(Arc::clone(&service), stop_accepting.clone()));
        tokio::spawn(controller::look_after(Arc::clone(&service), stop_accepting.clone()));
        if let Some(cluster) = &service.cluster {
            // From here on others send clients here.
            let peers = Arc::new(service.peers.clone());
            let registered = cluster.register(&service.topics, peers).await;
            registered.map_err(|error| StartError::Join { cluster: name, source: error.into() })?;
            tokio::spawn(balancing::balance(Arc::clone(&service), Arc::clone(cluster)));
            let (service, cluster) = (Arc::clone(&service), Arc::clone(cluster));
            tokio::spawn(group_rates::share(service, cluster, groups, stop_accepting.clone()));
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
        })
    }

    /// Where the binary protocol is served.
    pub fn broker_addr(&self) -> SocketAddr {
        self.broker_addr
    }

    /// Where HTTP is served.
    pub fn http_addr(&self) -> SocketAddr {
        self.http_addr
    }

    /// `host:port` as Kafka's clients are told it, without and with TLS.
    pub fn kafka_addresses(&self) -> [Option<String>; 2] {
        let registration = self.registrations.get(KafkaProtocol::NAME).cloned().unwrap_or_default();
        [registration.address, registration.tls_address]
    }

    pub fn service(&self) -> &Arc<BrokerService> {
        &self.service
    }

    /// Takes no more connections, closes all topics (their clients get CLOSE_PRODUCER and CLOSE_CONSUMER; cursors are
    /// flushed), then all connections. Takes less than 4 s, whatever does not answer. A cluster's broker hands its bundles
    /// over first, while it still takes connections, and may take 17 s in all.
    pub async fn shutdown(self) {
        if let Some(cluster) = &self.service.cluster {
            let clock = &self.service.clock;
            tokio::select! {
                () = cluster.drain() => {}
                () = clock.sleep(DRAIN_PATIENCE) => tracing::warn!("not every bundle was handed over in time"),
            }
            if self.service.connections.count() > 0 {
                clock.sleep(LOOKUP_PATIENCE).await;
            }
        }
        self.stop_accepting.give();
        self.following.abort();
        if tokio::time::timeout(TOPICS_PATIENCE, self.service.topics.shutdown()).await.is_err() {
            tracing::warn!("not every topic closed in time; those are recovered when they are loaded again");
        }
        for connection in self.service.connections.all() {
            connection.close();
        }
        let mut patience = CONNECTIONS_PATIENCE;
        while tokio::time::timeout(patience, self.connections.empty()).await.is_err() {
            // A writer looks at that first. One more may have come in while those before it were told.
            self.service.connections.all().iter().for_each(|connection| connection.abort());
            patience = ABORT_PATIENCE;
        }
        let _ = tokio::time::timeout(HTTP_PATIENCE, self.http_connections.empty()).await;
        // They stop at the signal, which was given first.
        futures::future::join_all(self.accepting).await;
        if let Some(cluster) = &self.service.cluster {
            tokio::select! {
                () = cluster.stop() => {}
                () = self.service.clock.sleep(LEAVE_PATIENCE) => {}
            }
        }
    }
}

async fn write_first_records(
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

async fn loader(
    config: &BrokerConfig,
    metadata: &SharedMetadata,
    policies: Arc<PolicyCache>,
    ledgers: Client,
    environment: &Environment,
    advertised: &Owner,
    entries: Arc<dyn StoreElsewhere>,
    groups: Arc<ResourceGroups>,
    unused: mpsc::UnboundedSender<Arc<str>>,
) -> Result<Arc<dyn LoadTopic>, StartError> {
    let start = metadata
        .next_sequence(PRODUCER_NAMES)
        .await
        .map_err(|error| bootstrap_error(config, error.into()))?;
    Ok(Arc::new(Loader(TopicEnv {
        managed_ledgers: MlEnv {
            ledgers,
            metadata: Arc::clone(metadata),
            clock: Arc::clone(&environment.clock),
            random: Arc::clone(&environment.random),
        },
        config: config.managed_ledgers(),
        environment: environment.clone(),
        limits: TopicLimits::default(),
        names: Arc::new(ProducerNames::new(format!("{}-{start}", config.cluster))),
        broker: advertised.broker_url.as_str().into(),
        policies,
        tail_budget: Arc::new(TailBudget::new(config.tail_cache_bytes)),
        read_budget: Arc::new(TailBudget::new(config.read_ahead_bytes)),
        compactions: Arc::new(Semaphore::new(COMPACTIONS)),
        elsewhere: entries,
        groups,
        unused,
    })))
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
        broker_version_string: concat!("magnetar-", env!("CARGO_PKG_VERSION")).to_owned(),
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
