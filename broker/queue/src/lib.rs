//! Runs queues across brokers: their tasks, their clients' links, their dead letters and their pages.
//!
//! One protocol gives the layer a [`Handler`], which keeps the records of the queues. Other protocols reach those through
//! `catalog`, and plain topics through `subscribers`. Each client uses [`Links`]. A message takes this path:
//!
//! ```text
//! client ─▶ links ─(tunnel)─▶ owner ─▶ topic ─▶ owner ─(tunnel)─▶ links ─▶ client
//! ```
//!
//! Each queue is one task (`owner`) on the broker that owns its topic, which may be in memory. That task is the topic's producer
//! for all clients, and passes their consumers to the topic's engine. A protocol whose clients connect to the owner themselves,
//! as those of share groups do, uses [`PullQueues`] instead. This crate must never know frames or routing, store a message or
//! choose its consumer: durability, order, limits, quotas, rates and transactions are the topic's.

mod calls;
mod catalog;
mod commits;
mod contract;
mod definition;
mod error;
pub mod guards;
mod handler;
mod links;
pub mod neutral;
mod owner;
mod pages;
mod pulling;
pub mod schedules;
mod subscribers;
mod transient;
mod turns;

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_cluster::calls::Tunnels;
use magnetar_broker_cluster::jobs;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_topic::accounts::Account;
use magnetar_common::shutdown::{Gate, Signal};
use magnetar_common::topic_name::NamespaceName;

pub use self::calls::announcement;
pub use self::catalog::{Changes, Declaration, QueueProvider, permission_to, queue_of, topic_of};
pub use self::commits::Commit;
pub use self::contract::{
    Attempt, ConsumerSpec, Counts, Delivery, Lease, LinkId, Message, Outcome, Reply, Request, Settlement,
    StreamOffset,
};
pub use self::definition::{
    DeadLetterTarget, Home, JMS_DEAD_LETTER_QUEUE, Overflow, Queue, QueueKind, Settings,
};
pub use self::error::{ErrorCode, QueueError};
pub use self::handler::{Codec, Decoded, Handler, Mark, RoutedLetter, UnroutedLetter};
pub use self::links::{LinkEvent, Links, REQUEST_TIMEOUT};
pub use self::owner::{lend_retention, registration};
pub use self::pulling::{PullQueue, PullQueues};
pub use self::subscribers::{Role, Subscriber};
pub use self::turns::Turns;

/// The subscription from which a durable queue delivers.
pub const SUBSCRIPTION: &str = magnetar_broker_topic::AMQP_SUBSCRIPTION;

/// A broker together with its queues. Clones share both.
#[derive(Clone)]
pub struct QueueLayer {
    service: Arc<BrokerService>,
    state: Arc<QueueState>,
    handler: Arc<dyn Handler>,
}

/// The queues of one broker. The broker's service owns it, so it must not refer to the service.
#[derive(Default)]
pub struct QueueState {
    pub queues: owner::Registry,
    pub changes: Changes,
    /// Counts the open connections of all protocols. At a shutdown, the queues go on for a while until it is empty.
    pub clients: Gate,
    tunnels: Tunnels<calls::Calls>,
    lease: transient::MemoryLease,
    pages: pages::Book,
    schedules: schedules::Runners,
    /// Given once the queues of the broker's previous process are removed, and clients may use the others.
    pub started: Signal,
    /// Ends all tasks of this crate when the broker shuts down.
    stopped: Signal,
}

impl QueueLayer {
    pub fn new(service: &Arc<BrokerService>, state: &Arc<QueueState>, handler: Arc<dyn Handler>) -> Self {
        QueueLayer { service: Arc::clone(service), state: Arc::clone(state), handler }
    }

    /// Waits for the copies of all records, lets clients use the queues, and runs the background work until `stop` is triggered.
    pub async fn start(&self, stop: &Signal) {
        self.service.records.loaded().await;
        self.remove_queues_of_previous_process().await;
        self.state.started.trigger();
        jobs::spawn(&self.service.node, stop, owner::WakeQueues(self.clone()));
        jobs::spawn(&self.service.node, stop, transient::RemoveDeadQueues::new(self));
        jobs::spawn(&self.service.node, stop, pages::SweepPages(self.clone()));
    }

    /// Returns the gate that each client's connection must be inside.
    pub fn clients(&self) -> &Gate {
        &self.state.clients
    }

    /// Ends all queues and tunnels of this broker.
    pub fn stop(&self) {
        self.state.stopped.trigger();
        self.state.lease.end();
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
            return Some(Arc::clone(queue));
        }
        self.handler.find(queue.namespace(), queue.name()).filter(|current| current.id() == queue.id())
    }

    /// Returns the result of `work`, or `None` if it takes longer than `timeout`.
    async fn within<T>(&self, timeout: Duration, work: impl Future<Output = T>) -> Option<T> {
        jobs::within(&self.service.clock, timeout, work).await
    }
}
