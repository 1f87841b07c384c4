//! Serves RocketMQ's clients: the remoting protocol with its name server, and the gRPC API of version 5.
//!
//! The broker registers [`RocketMqProtocol`]. A request takes this path:
//!
//! ```text
//! remoting ─┐
//!           ├─▶ sending, receiving ─▶ calls ─(tunnel)─▶ partition ─▶ topic
//! grpc ─────┘
//! ```
//!
//! A queue is a partition, and a consumer group is a durable subscription on it. Any broker serves any queue, and passes
//! the work to the partition's owner. Pops use the topic's engine, and delayed, retried and half messages the broker's
//! scheduler (`holding`). This crate must never store a message or an offset itself: durability, quotas and rates are the topic's.

mod access;
mod calls;
mod catalog;
mod clients;
mod entries;
mod failure;
mod filter;
mod groups;
mod grpc;
mod holding;
mod inspection;
mod monitoring;
mod names;
mod partition;
mod positions;
mod receiving;
mod registration;
mod remoting;
mod retries;
mod sending;
mod timing;
mod tunnel;

use std::net::SocketAddrV4;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use magnetar_broker_cluster::calls::Tunnels;
use magnetar_broker_cluster::jobs;
use magnetar_broker_core::scheduler::KnownLogs;
use magnetar_broker_core::service::BrokerService;
use magnetar_common::net::tls::TlsServer;
use magnetar_common::shutdown::{Gate, Signal};

pub use self::access::{AccessKeys, KeysError};
use self::failure::{Kind, Outcome};
pub use self::grpc::GRPC_METHODS;
pub use self::registration::{RocketMqProtocol, RocketMqSettings};
pub use self::remoting::REQUEST_CODES;
pub use self::timing::Timing;

/// A broker together with its RocketMQ state. Clones share both.
#[derive(Clone)]
struct RocketMqBroker {
    service: Arc<BrokerService>,
    state: Arc<State>,
}

/// The RocketMQ state of one broker. The broker's service owns it, so it must not refer to the service.
#[derive(Default)]
struct State {
    settings: RocketMqSettings,
    /// The addresses of this broker, once its ports are bound.
    addresses: OnceLock<Addresses>,
    catalog: catalog::Catalog,
    clients: clients::Clients,
    known_logs: KnownLogs,
    partitions: partition::Registry,
    tunnels: Tunnels<tunnel::Calls>,
    inflating: entries::Inflating,
    /// Counts the open client connections.
    connections: Gate,
    /// Counts the remoting connections that have sent a message.
    producers: Gate,
    /// Is given when the broker has left its cluster, and waits for its producers to follow.
    draining: Signal,
    /// Serves the clients that use TLS on the port without it. It is made for the first of them.
    self_signed: OnceLock<Option<Arc<TlsServer>>>,
    /// Ends all tasks of this crate when the broker shuts down.
    stopped: Signal,
}

struct Addresses {
    /// The `host:port` for clients, without TLS and with TLS.
    advertised: [Option<String>; 2],
    /// The address in the ids of messages, which has room only for IPv4.
    in_ids: SocketAddrV4,
}

impl RocketMqBroker {
    /// Runs `work` in a task of its own, until it ends or the broker shuts down.
    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        jobs::spawn_until(&self.state.stopped, work);
    }

    /// Returns the result of `work`, which goes on if the caller is cancelled.
    async fn uncancelled<T: Send + 'static>(
        &self,
        work: impl Future<Output = Outcome<T>> + Send + 'static,
    ) -> Outcome<T> {
        let (sender, outcome) = tokio::sync::oneshot::channel();
        self.spawn(async move { drop(sender.send(work.await)) });
        outcome.await.unwrap_or_else(|_| Err(Kind::Unavailable.because("the broker is shutting down")))
    }

    /// Returns the result of `work`, or `None` if it takes longer than `timeout`.
    async fn within<T>(&self, timeout: Duration, work: impl Future<Output = T>) -> Option<T> {
        jobs::within(&self.service.clock, timeout, work).await
    }

    fn now(&self) -> Duration {
        self.service.clock.now()
    }

    fn timing(&self) -> &Timing {
        &self.state.settings.timing
    }

    fn addresses(&self) -> &Addresses {
        self.state.addresses.get().expect("the protocol is registered before it serves anything")
    }
}
