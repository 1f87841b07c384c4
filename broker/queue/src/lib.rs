//! Owns the queues of a cluster: their records, their routing, their tasks, their clients' links and their dead letters.
//!
//! The server starts the layer if any queue protocol has a port. A protocol finds and declares queues through `catalog`, or
//! through [`host`] if it has exchanges too, and reaches plain topics through `subscribers`. Every broker has all records in
//! memory ([`topology`]), so the publisher's broker routes a message. Each client uses [`Links`] and the rules in
//! [`session`]. A message takes this path:
//!
//! ```text
//! client ─▶ links ─(tunnel)─▶ owner ─▶ topic ─▶ owner ─(tunnel)─▶ links ─▶ client
//! ```
//!
//! Each queue is one task (`owner`) on the broker that owns its topic, which may be in memory. That task is the topic's producer
//! for all clients, and passes their consumers to the topic's engine. A protocol whose clients connect to the owner themselves,
//! as those of share groups do, uses [`PullQueues`] instead. This crate must never know a connection or its frames, store a message or
//! choose its consumer: durability, order, limits, quotas, rates and transactions are the topic's.

mod calls;
mod catalog;
mod commits;
mod contract;
mod definition;
mod error;
pub mod forms;
pub mod guards;
pub mod host;
mod links;
pub mod names;
mod owner;
mod pages;
mod pulling;
mod routing;
pub mod schedules;
pub mod session;
mod subscribers;
pub mod topology;
mod transient;
mod turns;
pub mod xa;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use magnetar_broker_cluster::calls::Tunnels;
use magnetar_broker_cluster::jobs;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::records::RecordType;
use magnetar_broker_topic::accounts::Account;
use magnetar_common::shutdown::{Gate, Signal};
use magnetar_common::topic_name::NamespaceName;

pub use self::calls::{TUNNEL, announcement};
pub use self::catalog::{Declaration, DeclaredSettings, permission_to, queue_of, topic_of};
pub use self::commits::Commit;
pub use self::contract::{
    Attempt, ConsumerSpec, Counts, Delivery, Lease, LinkId, Message, Outcome, Reply, Request, Settlement,
    StreamOffset,
};
pub use self::definition::{
    DeadLetterTarget, Home, JMS_DEAD_LETTER_QUEUE, Overflow, Queue, QueueKind, Settings,
};
pub use self::error::{ErrorCode, QueueError};
pub use self::forms::neutral;
pub use self::links::{LinkEvent, Links, REQUEST_TIMEOUT};
pub use self::pulling::{PullQueue, PullQueues};
pub use self::routing::Route;
use self::session::client_ids;
pub use self::subscribers::{Role, Subscriber};
pub use self::turns::Turns;

/// The subscription from which a durable queue delivers.
pub const SUBSCRIPTION: &str = magnetar_broker_topic::AMQP_SUBSCRIPTION;

/// Time for which the queues go on after the broker has begun to shut down, so that they report their last receipts.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(4);

/// A broker together with its queues. Clones share both.
#[derive(Clone)]
pub struct QueueLayer {
    service: Arc<BrokerService>,
    state: Arc<QueueState>,
}

/// The queues of one broker. The broker's service owns it, so it must not refer to the service.
#[derive(Default)]
struct QueueState {
    topology: topology::Topology,
    queues: owner::Registry,
    changes: catalog::Changes,
    /// Counts the open connections of all protocols. At a shutdown, the queues go on for a while until it is empty.
    clients: Gate,
    client_ids: Arc<client_ids::Clients>,
    tunnels: Tunnels<calls::Calls>,
    direct_receiver: OnceLock<calls::DirectReceiver>,
    lease: transient::MemoryLease,
    pages: pages::Book,
    schedules: schedules::Runners,
    /// Whether the broker serves queues.
    is_on: AtomicBool,
    /// Whether the cluster's format version is known to allow XA.
    has_xa: AtomicBool,
    /// Given once the queues of the broker's previous process are removed, and clients may use the others.
    started: Signal,
    /// Ends all tasks of this crate when the broker shuts down.
    stopped: Signal,
}

impl QueueLayer {
    /// Returns the layer of a broker. It has no queues unless the broker has called [`Self::start`].
    pub fn of(service: &Arc<BrokerService>) -> Self {
        let state = Arc::clone(service.features.state::<Arc<QueueState>>());
        QueueLayer { service: Arc::clone(service), state }
    }

    /// Runs the layer in the background until `stop` is triggered. Returns the types of its records, which the caller must have
    /// the record store follow.
    #[must_use]
    pub fn start(&self, stop: &Signal) -> Vec<RecordType> {
        self.state.is_on.store(true, Ordering::Release);
        tokio::spawn(self.clone().run(stop.clone()));
        let mut record_types = topology::record_types(&self.state);
        record_types.push(client_ids::record_type(&self.state.client_ids));
        record_types
    }

    async fn run(self, stop: Signal) {
        tokio::select! {
            biased;
            () = stop.triggered() => {}
            () = self.open(&stop) => stop.triggered().await,
        }
        // Connections outlive the signal, and their exclusive queues are deleted when they close.
        self.within(SHUTDOWN_GRACE, self.state.clients.empty()).await;
        self.state.stopped.trigger();
        self.state.lease.end();
    }

    /// Waits for the copies of all records, lets clients use the queues, and starts the periodic jobs.
    async fn open(&self, stop: &Signal) {
        self.service.records.loaded().await;
        self.remove_queues_of_previous_process().await;
        self.state.started.trigger();
        jobs::spawn(&self.service.node, stop, owner::WakeQueues(self.clone()));
        jobs::spawn(&self.service.node, stop, transient::RemoveDeadQueues::new(self));
        jobs::spawn(&self.service.node, stop, pages::SweepPages(self.clone()));
        jobs::spawn(&self.service.node, stop, host::SweepBindings(self.clone()));
        jobs::spawn(&self.service.node, stop, client_ids::SweepClientIds(self.clone()));
    }

    /// Returns whether this broker serves queues.
    pub fn is_on(&self) -> bool {
        self.state.is_on.load(Ordering::Acquire)
    }

    /// Returns the signal that is given once this broker knows all queues, and clients may use them.
    pub fn started(&self) -> &Signal {
        &self.state.started
    }

    /// Returns this broker's index of the queues, exchanges, bindings and policies.
    pub fn topology(&self) -> &topology::Topology {
        &self.state.topology
    }

    /// Returns the gate that each client's connection must be inside.
    pub fn clients(&self) -> &Gate {
        &self.state.clients
    }

    /// Runs `work` in a task of its own, until it ends or the layer stops.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        jobs::spawn_until(&self.state.stopped, work);
    }

    fn account_of(&self, namespace: &NamespaceName) -> Account {
        self.service.accounts.of_tenant(namespace.tenant())
    }

    /// Returns the current form of a queue, unless it was deleted.
    fn current(&self, queue: &Arc<Queue>) -> Option<Arc<Queue>> {
        if !queue.is_declared() {
            return Some(self.with_policy(queue));
        }
        self.find(queue.namespace(), queue.name()).filter(|current| current.id() == queue.id())
    }

    /// Returns the result of `work`, or `None` if it takes longer than `timeout`.
    async fn within<T>(&self, timeout: Duration, work: impl Future<Output = T>) -> Option<T> {
        jobs::within(&self.service.clock, timeout, work).await
    }
}
