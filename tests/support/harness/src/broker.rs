//! Starts the broker and its bookie, and lets them run.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use magnetar_bookie::simulated::ThreadlessBookie;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::config::BrokerConfig;
use magnetar_broker_server::{
    AmqpPorts, Broker, KafkaConfig, KafkaPort, OpenWirePorts, Protocols, RocketMqSettings, Stores,
};
use magnetar_common::clock::Clock;
use magnetar_common::metadata::{MemoryStore, SharedMetadata};
use magnetar_common::net::PrivateNetwork;
use magnetar_common::random::SeededRandom;
use magnetar_common::storage::MemoryStorage;
use magnetar_common::{Environment, cluster};
use magnetar_ledger::{Client, ClientConfig};

use crate::Wire;
use crate::clock::SimulatedClock;
use crate::process::Process;

/// Simulated time after which a wait fails the test.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Simulated time between two checks in [`TestBroker::wait_until`].
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const WITH_AMQP: AmqpPorts = AmqpPorts { plain: Some(0), tls: None };

/// A listener of the broker.
#[derive(Clone, Copy, Debug)]
pub enum Port {
    Pulsar,
    Http,
    Kafka,
    Amqp,
    OpenWire,
    RocketMq,
}

/// A standalone broker without authentication, which serves every protocol. Its clones are the same broker.
#[derive(Clone)]
pub struct TestBroker(Rc<System>);

struct System {
    broker: RefCell<Option<Broker>>,
    broker_process: RefCell<Process>,
    bookie: RefCell<Option<ThreadlessBookie>>,
    bookie_process: Process,
    metadata: SharedMetadata,
    environment: Environment,
    clock: Arc<SimulatedClock>,
}

impl TestBroker {
    /// Starts a new installation.
    pub fn start() -> Self {
        let clock = Arc::new(SimulatedClock::default());
        let environment = Environment {
            network: Arc::new(PrivateNetwork::default()),
            storage: Arc::new(MemoryStorage::new()),
            clock: clock.clone(),
            random: Arc::new(SeededRandom::new(1)),
        };
        let test_broker = Self(Rc::new(System {
            broker: RefCell::default(),
            broker_process: RefCell::new(Process::new()),
            bookie: RefCell::default(),
            bookie_process: Process::new(),
            metadata: Arc::new(MemoryStore::new()),
            environment,
            clock,
        }));
        test_broker.start_bookie();
        test_broker.start_broker(WITH_AMQP);
        test_broker
    }

    fn start_bookie(&self) {
        let metadata = Arc::clone(&self.0.metadata);
        let environment = self.0.environment.clone();
        let config = magnetar_bookie::Config {
            segment_bytes: 1 << 20,
            ..magnetar_bookie::Config::new("/journal".into(), vec!["/ledgers".into()])
        };
        let mut starting = self.0.bookie_process.runtime.spawn(async move {
            cluster::initialize(&metadata, &*environment.random).await.expect("the cluster is created");
            ThreadlessBookie::start(config, metadata, environment).await
        });
        let started = self.run_until(|| (&mut starting).now_or_never()).expect("the start does not panic");
        self.0.bookie.replace(Some(started.expect("the bookie starts")));
    }

    fn start_broker(&self, amqp: AmqpPorts) {
        let metadata = Arc::clone(&self.0.metadata);
        let environment = self.0.environment.clone();
        let config = BrokerConfig { ensemble: 1, write_quorum: 1, ack_quorum: 1, ..BrokerConfig::default() };
        let protocols = Protocols {
            kafka: Some(KafkaConfig {
                port: Some(KafkaPort { number: 0, advertise: None }),
                tls_port: None,
                namespace: "public/default".parse().expect("the name is valid"),
                partitions: 1,
            }),
            amqp,
            openwire: OpenWirePorts { plain: Some(0), tls: None },
            rocketmq: RocketMqSettings { port: Some(0), ..RocketMqSettings::default() },
        };
        let started = self.run(async move {
            let ledgers = Client::new(Arc::clone(&metadata), environment.clone(), ClientConfig::default());
            let ledgers = ledgers.await.expect("the ledger client starts");
            Broker::start(config, protocols, Stores { metadata, ledgers, tier: None }, environment).await
        });
        self.0.broker.replace(Some(started.expect("the broker starts")));
    }

    /// Kills the broker and starts a new one. The bookie and the metadata store keep running.
    pub fn kill_and_restart(&self) {
        self.replace_broker(WITH_AMQP);
    }

    /// Works like [`Self::kill_and_restart`], and gives the new broker no port for AMQP.
    pub fn restart_without_amqp(&self) {
        self.replace_broker(AmqpPorts::default());
    }

    fn replace_broker(&self, amqp: AmqpPorts) {
        self.0.broker_process.replace(Process::new());
        self.0.broker.take();
        self.start_broker(amqp);
    }

    /// Opens a connection, and sends nothing.
    pub fn connect(&self, port: Port) -> Wire {
        let address = self.address(port).expect("the broker serves every protocol");
        let network = Arc::clone(&self.0.environment.network);
        let stream = self.run(async move { network.connect(&address).await });
        Wire::new(self.clone(), stream.expect("the port is open"))
    }

    fn address(&self, port: Port) -> Option<String> {
        let broker = self.0.broker.borrow();
        let broker = broker.as_ref()?;
        let [plain, _with_tls] = match port {
            Port::Pulsar => return Some(broker.broker_addr().to_string()),
            Port::Http => return Some(broker.http_addr().to_string()),
            Port::Kafka => broker.kafka_addresses(),
            Port::Amqp => broker.amqp_addresses(),
            Port::OpenWire => broker.openwire_addresses(),
            Port::RocketMq => broker.rocketmq_addresses(),
        };
        plain
    }

    /// Returns the inside of the broker, for a state that no request can set up or show.
    pub fn service(&self) -> Arc<BrokerService> {
        Arc::clone(self.0.broker.borrow().as_ref().expect("the broker runs").service())
    }

    /// Runs a future as a task of the broker, and returns its output.
    #[track_caller]
    pub fn run<T: Send + 'static>(&self, future: impl Future<Output = T> + Send + 'static) -> T {
        let mut task = self.0.broker_process.borrow().runtime.spawn(future);
        self.run_until(|| (&mut task).now_or_never()).expect("the task does not panic")
    }

    /// Returns the time that the broker's wall clock shows.
    pub fn unix_ms(&self) -> u64 {
        self.0.clock.unix_ms()
    }

    /// Lets the servers do everything that needs no time to pass.
    pub fn settle(&self) {
        let broker_process = self.0.broker_process.borrow();
        let bookie_process = &self.0.bookie_process;
        loop {
            broker_process.take_turn();
            bookie_process.take_turn();
            if let Some(bookie) = &*self.0.bookie.borrow() {
                let _in_process = bookie_process.runtime.enter();
                bookie.sync_journal();
            }
            if !broker_process.has_work() && !bookie_process.has_work() {
                return;
            }
        }
    }

    /// Lets the servers run while this much simulated time passes.
    pub fn pass(&self, duration: Duration) {
        let end = self.0.clock.now() + duration;
        self.settle();
        while self.0.clock.now() < end {
            self.0.clock.advance_towards(end);
            self.settle();
        }
    }

    pub fn pass_seconds(&self, seconds: u64) {
        self.pass(Duration::from_secs(seconds));
    }

    /// Lets time pass until a condition holds. The condition may send requests.
    #[track_caller]
    pub fn wait_until(&self, mut condition: impl FnMut() -> bool) {
        let deadline = self.0.clock.now() + TIMEOUT;
        while !condition() {
            assert!(self.0.clock.now() < deadline, "the condition did not hold within {TIMEOUT:?}");
            self.pass(CHECK_INTERVAL);
        }
    }

    /// Lets the servers run until `poll` returns a value. Time passes only while they have nothing else to do.
    #[track_caller]
    pub(crate) fn run_until<T>(&self, mut poll: impl FnMut() -> Option<T>) -> T {
        let deadline = self.0.clock.now() + TIMEOUT;
        loop {
            self.settle();
            if let Some(value) = poll() {
                return value;
            }
            assert!(self.0.clock.now() < deadline, "the broker did not answer within {TIMEOUT:?}");
            self.0.clock.advance_towards(deadline);
        }
    }
}
