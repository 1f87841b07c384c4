//! Real brokers and bookies on simulated hosts, with a supervisor that restarts them.

mod faults;
mod ledger_states;
mod losses;
mod objects;
mod replicas;
mod roles;
mod switches;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use magnetar_broker_cluster::fitness::Stance;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_topic::accounts::Purpose;
use magnetar_common::local_damage::LocalDamage;
use magnetar_common::metadata::MetadataStore;
use magnetar_common::storage::{MemoryStorage, Unsynced};
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;
use magnetar_proto_bookkeeper::paths;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use self::ledger_states::LedgerStates;
use self::objects::ObjectServer;
use crate::plan::{Node, Plan};
use crate::world::{Host, MetadataServer, Process, World, now, sleep, sleep_until};

pub(crate) const CLUSTER_NAME: &str = "simulated";
pub(crate) const PULSAR_PORT: u16 = 6650;
pub(crate) const HTTP_PORT: u16 = 8080;
pub(crate) const KAFKA_PORT: u16 = 9092;
pub(crate) const AMQP_PORT: u16 = 5672;
pub(crate) const ROCKETMQ_PORT: u16 = 9876;
pub(crate) const OPENWIRE_PORT: u16 = 61616;

/// The name and the addresses of a cluster.
#[derive(Clone, Copy)]
pub(crate) struct Site {
    pub(crate) name: &'static str,
    host_prefix: &'static str,
    /// The first byte of the addresses of its hosts.
    network: u8,
}

impl Site {
    pub(crate) const HOME: Site = Site { name: CLUSTER_NAME, host_prefix: "", network: 10 };
    pub(crate) const FAR: Site = Site { name: "far", host_prefix: "far-", network: 11 };
}

pub(crate) struct Cluster {
    pub(crate) world: Arc<World>,
    pub(crate) metadata: Arc<MetadataServer>,
    pub(crate) clients: Arc<Host>,
    plan: Arc<Plan>,
    objects: ObjectServer,
    brokers: Vec<Arc<Server>>,
    bookies: Vec<Arc<Server>>,
    /// The lock that a loss of storage holds until it is repaired.
    losing: tokio::sync::Mutex<()>,
}

/// A host that runs one broker or one bookie.
struct Server {
    node: Node,
    cluster: &'static str,
    host: Arc<Host>,
    /// Whether the server should run.
    is_on: watch::Sender<bool>,
    /// Asks the running process to shut down cleanly.
    terminate: Notify,
    /// Asks a running bookie to verify its entry logs now.
    scrub: Notify,
    state: Mutex<ServerState>,
}

#[derive(Default)]
struct ServerState {
    process: Option<Arc<Process>>,
    is_running: bool,
    /// Whether the running process has finished its start.
    is_ready: bool,
    /// Whether a bookie has run on the present disk.
    has_data: bool,
    service: Weak<BrokerService>,
    /// The damage that a running bookie knows of.
    damage: Option<Weak<dyn LocalDamage>>,
    disk: MemoryStorage,
    /// The fate of unsynced writes, if the power was cut since the last start.
    power_cut: Option<Unsynced>,
    down_until: Duration,
    /// The interval of a bookie's integrity check from its next start on, if that is not the default.
    integrity_interval: Option<Duration>,
}

impl Server {
    fn note_start(&self, process: Arc<Process>) {
        let mut state = self.state.lock();
        state.process = Some(process);
        state.is_running = true;
        state.has_data = matches!(self.node, Node::Bookie(_));
    }

    fn note_exit(&self) {
        let mut state = self.state.lock();
        state.is_running = false;
        state.is_ready = false;
    }
}

impl Cluster {
    /// Starts all servers. The metadata store and the supervisors run within the calling process.
    pub(crate) fn start(world: &Arc<World>, clients: &Arc<Host>, plan: &Arc<Plan>, site: Site) -> Arc<Self> {
        let server = |node, role: &str, subnet, index: usize| {
            let [.., high, low] = index.to_be_bytes();
            let host = Host::new(
                format!("{}{role}-{index}", site.host_prefix),
                Ipv4Addr::new(site.network, high, subnet, low),
            );
            Arc::new(Server {
                node,
                cluster: site.name,
                host,
                is_on: watch::Sender::new(plan.cluster.starts(node)),
                terminate: Notify::new(),
                scrub: Notify::new(),
                state: Mutex::default(),
            })
        };
        let ledger_states = Mutex::new(LedgerStates::default());
        let cluster = Arc::new(Self {
            world: Arc::clone(world),
            metadata: MetadataServer::new(
                world,
                Host::new(format!("{}metadata", site.host_prefix), Ipv4Addr::new(site.network, 0, 3, 0)),
                move |sender, ops| ledger_states.lock().check(sender, ops),
            ),
            clients: Arc::clone(clients),
            plan: Arc::clone(plan),
            objects: ObjectServer::default(),
            losing: Default::default(),
            brokers: (0..plan.cluster.brokers).map(|n| server(Node::Broker(n), "broker", 1, n)).collect(),
            bookies: (0..plan.cluster.bookies).map(|n| server(Node::Bookie(n), "bookie", 2, n)).collect(),
        });
        for server in cluster.bookies.iter().chain(&cluster.brokers) {
            tokio::spawn(Arc::clone(&cluster).supervise(Arc::clone(server)));
        }
        cluster
    }

    pub(crate) fn broker_address(&self, broker: usize, port: u16) -> String {
        SocketAddr::new(self.brokers[broker].host.address, port).to_string()
    }

    pub(crate) fn broker_hosts(&self) -> impl Iterator<Item = &Host> {
        self.brokers.iter().map(|broker| &*broker.host)
    }

    /// Returns the names of the topics that each broker has in memory. No request lists those of a deleted namespace.
    pub(crate) fn loaded_topics(&self) -> Vec<Vec<String>> {
        let names = |broker: &Arc<Server>| {
            let service = broker.state.lock().service.upgrade();
            let topics = service.into_iter().flat_map(|service| service.topics.loaded());
            topics.map(|topic| topic.name().to_string()).collect()
        };
        self.brokers.iter().map(names).collect()
    }

    /// Returns the number of bundles that each broker holds.
    pub(crate) fn bundle_counts(&self) -> Vec<usize> {
        let count = |broker: &Arc<Server>| {
            let service = broker.state.lock().service.upgrade();
            service.and_then(|service| service.cluster.clone()).map_or(0, |cluster| cluster.held().len())
        };
        self.brokers.iter().map(count).collect()
    }

    /// Returns the memory that a broker has charged to queues, and one tenant's share of that.
    pub(crate) fn queue_memory(&self, broker: usize) -> (usize, usize) {
        let service = self.brokers[broker].state.lock().service.upgrade().expect("the broker is running");
        (service.accounts.held(Purpose::Queues), service.accounts.share(Purpose::Queues))
    }

    /// Returns the names of the brokers that have stepped aside.
    pub(crate) fn brokers_aside(&self) -> Vec<&str> {
        let is_aside = |broker: &&Arc<Server>| {
            broker
                .state
                .lock()
                .service
                .upgrade()
                .is_some_and(|service| service.fitness.stance() != Stance::Serving)
        };
        self.brokers.iter().filter(is_aside).map(|broker| broker.host.name.as_str()).collect()
    }

    /// Returns the names of the objects that belong to no backup.
    pub(crate) fn offloaded_objects(&self) -> Vec<String> {
        self.objects
            .store
            .objects
            .lock()
            .keys()
            .filter(|name| !name.starts_with("backups/"))
            .cloned()
            .collect()
    }

    pub(crate) fn remove_first_object(&self, is_selected: impl Fn(&str) -> bool) {
        let mut objects = self.objects.store.objects.lock();
        let name = objects.keys().find(|name| is_selected(name)).expect("an object is selected").clone();
        objects.remove(&name);
    }

    pub(crate) fn remove_backups(&self) {
        self.objects.store.objects.lock().retain(|name, _| !name.starts_with("backups/"));
    }

    pub(crate) fn disk(&self, bookie: usize) -> MemoryStorage {
        self.bookies[bookie].state.lock().disk.clone()
    }

    /// Returns the number of tasks in each broker.
    pub(crate) fn broker_tasks(&self) -> Vec<usize> {
        self.brokers
            .iter()
            .map(|broker| broker.state.lock().process.as_ref().map_or(0, |process| process.tasks()))
            .collect()
    }

    /// Returns the number of ledgers whose metadata names one of these bookies.
    pub(crate) async fn ledgers_on(&self, bookies: impl Iterator<Item = usize>) -> usize {
        let address = |index: usize| SocketAddr::new(self.bookies[index].host.address, roles::BOOKIE_PORT);
        let ids: Vec<_> = bookies.map(|index| address(index).to_string()).collect();
        let records =
            self.metadata.store.scan(paths::ROOT, None, usize::MAX).await.expect("the store is open");
        let ledgers = records.iter().filter(|(key, _)| paths::parse_ledger_path(key).is_some());
        let texts = ledgers.map(|(_, value)| String::from_utf8_lossy(&value.bytes));
        texts.filter(|text| ids.iter().any(|id| text.contains(id))).count()
    }

    /// Returns each ledger with the name of its managed ledger, and the bookies that its metadata names.
    pub(crate) async fn ledger_places(&self) -> Vec<(LedgerId, String, Vec<usize>)> {
        let address =
            |index: usize| SocketAddr::new(self.bookies[index].host.address, roles::BOOKIE_PORT).to_string();
        let records =
            self.metadata.store.scan(paths::ROOT, None, usize::MAX).await.expect("the store is open");
        let mut places = Vec::new();
        for (key, value) in records {
            let Some(ledger) = paths::parse_ledger_path(&key) else { continue };
            let record = LedgerMetadata::decode(&value.bytes).expect("no record is damaged");
            let owner = record.custom.get("pulsar/managed-ledger").cloned().unwrap_or_default();
            let members = Vec::from_iter(record.segments.values().flatten().map(ToString::to_string));
            let bookies =
                (0..self.bookies.len()).filter(|index| members.contains(&address(*index))).collect();
            places.push((ledger, String::from_utf8_lossy(&owner).into_owned(), bookies));
        }
        places
    }

    fn server(&self, node: Node) -> &Arc<Server> {
        match node {
            Node::Broker(index) => &self.brokers[index],
            Node::Bookie(index) => &self.bookies[index],
            Node::Metadata | Node::Clients => unreachable!("plans stop only brokers and bookies"),
        }
    }

    fn host(&self, node: Node) -> &Host {
        match node {
            Node::Metadata => &self.metadata.host,
            Node::Clients => &self.clients,
            _ => &self.server(node).host,
        }
    }

    /// Starts the server's process again whenever it ends, while the server is switched on.
    async fn supervise(self: Arc<Self>, server: Arc<Server>) {
        let mut switch = server.is_on.subscribe();
        loop {
            drop(switch.wait_for(|is_on| *is_on).await);
            let disk = server.state.lock().disk.clone();
            let (environment, metadata) = self.world.environment(&server.host, disk, &self.metadata);
            let main = roles::run(
                Arc::clone(&server),
                Arc::clone(&self.plan),
                environment,
                metadata,
                self.objects.clone(),
            );
            let (process, exit) = self.world.spawn(&server.host, main);
            server.note_start(process);
            let exit = tokio::select! {
                biased;
                exit = exit => exit,
                never = self.end_when_off(&server) => match never {},
            };
            server.note_exit();
            if let Ok(Err(error)) = exit {
                tracing::warn!(host = server.host.name, "the process exited: {error}");
            }
            sleep(self.world.dice.millis(10..=500)).await;
            while now() < server.state.lock().down_until {
                let down_until = server.state.lock().down_until;
                sleep_until(down_until).await;
            }
            let mut state = server.state.lock();
            if let Some(unsynced) = state.power_cut.take() {
                state.disk = state.disk.crash(unsynced);
            }
        }
    }
}
