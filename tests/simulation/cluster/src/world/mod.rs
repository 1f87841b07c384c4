//! The machines, network and metadata store that a simulated cluster runs on.
//!
//! Each simulated process has its own single-threaded tokio runtime. The scheduler runs these in turn on one thread,
//! and moves time forward when all of them are idle. This module knows nothing about brokers, bookies or clients.

mod machine;
mod metadata;
mod network;
mod scheduler;
mod time;
mod traffic;
mod traps;

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use magnetar_common::Environment;
use magnetar_common::metadata::SharedMetadata;
use magnetar_common::net::Network;
use magnetar_common::random::SeededRandom;
use magnetar_common::storage::MemoryStorage;
use parking_lot::Mutex;
use tokio::sync::Notify;

pub(crate) use self::metadata::MetadataServer;
pub(crate) use self::scheduler::{Process, run, running_host};
pub(crate) use self::time::{sleep, sleep_until, within};
pub(crate) use self::traffic::Load;
use crate::dice::Dice;
use crate::system_calls::START_UNIX;
pub(crate) use crate::system_calls::now;

/// A machine, which keeps its address and its wall clock when its process restarts.
pub(crate) struct Host {
    pub(crate) name: String,
    pub(crate) address: IpAddr,
    /// Notified whenever the host's process reads bytes from a connection.
    pub(crate) received: Notify,
    /// The difference between the host's wall clock and true time.
    clock_skew_ms: AtomicI64,
    /// The host's process does not run before this time.
    paused_until: Mutex<Duration>,
    /// Peers do not learn before this time that the host's connections have closed.
    powered_off_until: Mutex<Duration>,
    /// The CPU time that the host's process measures. Only a scenario adds to it.
    cpu_time: Mutex<Duration>,
}

impl Host {
    pub(crate) fn new(name: String, address: Ipv4Addr) -> Arc<Self> {
        Arc::new(Self {
            name,
            address: address.into(),
            received: Notify::new(),
            clock_skew_ms: AtomicI64::new(0),
            paused_until: Mutex::default(),
            powered_off_until: Mutex::default(),
            cpu_time: Mutex::default(),
        })
    }

    /// Returns the time that the host's wall clock shows.
    pub(crate) fn unix_ms(&self) -> u64 {
        let true_ms = (START_UNIX + now()).as_millis() as u64;
        true_ms.saturating_add_signed(self.clock_skew_ms.load(Ordering::Relaxed))
    }

    pub(crate) fn set_clock_skew(&self, skew_ms: i64) {
        self.clock_skew_ms.store(skew_ms, Ordering::Relaxed);
    }

    pub(crate) fn spend_cpu(&self, time: Duration) {
        *self.cpu_time.lock() += time;
    }

    /// Suspends the host's process, as SIGSTOP does. Its connections stay open.
    pub(crate) fn pause(&self, duration: Duration) {
        extend(&mut self.paused_until.lock(), duration);
    }

    /// Makes the host silent. The caller also kills its process.
    pub(crate) fn power_off(&self, duration: Duration) {
        extend(&mut self.powered_off_until.lock(), duration);
    }
}

fn extend(deadline: &mut Duration, duration: Duration) {
    *deadline = (*deadline).max(now() + duration);
}

/// The state that all simulated processes share.
pub(crate) struct World {
    pub(crate) dice: Dice,
    /// The typical one-way latency of the network.
    latency: Duration,
    /// The shortest step of time. A large world needs one, because each step visits every process.
    step_min: Duration,
    /// The time at which each cut link, from one address to another, works again.
    cut_until: Mutex<BTreeMap<(IpAddr, IpAddr), Duration>>,
    sockets: Mutex<network::Sockets>,
    processes: Mutex<Vec<Arc<Process>>>,
    traps: Mutex<Vec<traps::Trap>>,
    /// A hash of everything that was sent, with its time. Two runs with the same hash behaved identically.
    trace: Mutex<DefaultHasher>,
}

impl World {
    pub(crate) fn new(seed: u64, latency: Duration, step_min: Duration) -> Arc<Self> {
        Arc::new(Self {
            dice: Dice::new(seed),
            latency,
            step_min,
            cut_until: Mutex::default(),
            sockets: Mutex::default(),
            processes: Mutex::default(),
            traps: Mutex::default(),
            trace: Mutex::default(),
        })
    }

    /// Returns the network as `host` sees it.
    pub(crate) fn network(self: &Arc<Self>, host: &Arc<Host>) -> Arc<dyn Network> {
        Arc::new(network::Interface { world: Arc::clone(self), host: Arc::clone(host) })
    }

    /// Returns the environment of a process on `host`, and its client of the metadata store.
    pub(crate) fn environment(
        self: &Arc<Self>,
        host: &Arc<Host>,
        disk: MemoryStorage,
        metadata: &Arc<MetadataServer>,
    ) -> (Environment, SharedMetadata) {
        let environment = Environment {
            network: self.network(host),
            storage: Arc::new(disk),
            clock: Arc::new(time::HostClock(Arc::clone(host))),
            random: Arc::new(SeededRandom::new(self.dice.seed())),
        };
        (environment, metadata.client(host))
    }

    /// Holds back all traffic from one host to another. As with TCP, the traffic arrives when the link works again.
    pub(crate) fn cut(&self, from: &Host, to: &Host, duration: Duration) {
        extend(self.cut_until.lock().entry((from.address, to.address)).or_default(), duration);
    }

    /// Returns the time at which a packet arrives if it is sent now.
    fn arrival(&self, from: IpAddr, to: IpAddr) -> Duration {
        let cut_until = self.cut_until.lock().get(&(from, to)).copied().unwrap_or_default();
        cut_until.max(now()) + self.dice.latency(self.latency)
    }

    fn trace(&self, item: impl Hash) {
        (now(), item).hash(&mut *self.trace.lock());
    }

    pub(crate) fn trace_hash(&self) -> u64 {
        self.trace.lock().finish()
    }
}
