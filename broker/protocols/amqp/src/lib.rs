//! Serves AMQP 0-9-1 as RabbitMQ's clients speak it, and RabbitMQ's management API.
//!
//! The broker registers [`AmqpProtocol`], which translates frames and requests into calls of the queue layer. This crate must
//! never store a message or a record, choose a consumer, or follow a queue to its broker: the queue layer and the topic do that.

mod connection;
mod exception;
mod host;
mod inspection;
mod management;
mod monitoring;
mod publication;
mod registration;
mod replaying;
mod replies;

use std::collections::HashMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};

use magnetar_broker_cluster::jobs;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::cache::Cache;
use magnetar_broker_queue::QueueLayer;
use magnetar_broker_topic::accounts::Account;
use magnetar_common::shutdown::Gate;
use magnetar_common::topic_name::NamespaceName;
use parking_lot::Mutex;

pub use self::management::management_routes;
pub use self::registration::{AmqpPorts, AmqpProtocol};

/// The version of RabbitMQ that the broker claims to be. Clients choose features by it, and this is the last line
/// with transient queues and a prefetch limit for a whole channel.
const RABBITMQ_VERSION: &str = "3.13.7";

/// A broker together with its queues and its AMQP state. Clones share them.
#[derive(Clone)]
struct Amqp {
    service: Arc<BrokerService>,
    layer: QueueLayer,
    state: Arc<State>,
}

/// The AMQP state of one broker. The broker's service owns it, so it must not refer to the service.
#[derive(Default)]
struct State {
    /// The ports that this broker has bound for AMQP.
    ports: std::sync::OnceLock<Vec<magnetar_broker_core::service::protocol::Port>>,
    replies: replies::Replies,
    /// Number of published messages that were routed to no queue.
    unroutable: AtomicU64,
    /// Counts the open client connections.
    connections: Gate,
    /// Each connection to a virtual host holds one strong reference.
    connections_by_host: Mutex<HashMap<NamespaceName, Weak<()>>>,
    /// The namespaces that are known to exist.
    /// Connections take turns here, so that only the first one reads the metadata store.
    live_hosts: tokio::sync::Mutex<Cache<NamespaceName, ()>>,
}

impl Amqp {
    fn account_of(&self, namespace: &NamespaceName) -> Account {
        self.service.accounts.of_tenant(namespace.tenant())
    }

    /// Returns the result of `work`, or `None` if it takes longer than `timeout`.
    async fn within<T>(&self, timeout: std::time::Duration, work: impl Future<Output = T>) -> Option<T> {
        jobs::within(&self.service.clock, timeout, work).await
    }
}
