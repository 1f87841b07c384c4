//! Serves OpenWire, the protocol of ActiveMQ Classic's clients, as a translation to the queue layer.
//!
//! The broker registers [`OpenWireProtocol`]. A JMS queue is the layer's queue of that name, and a JMS topic is the topic of
//! that name. This crate must never store a message, choose its consumer, or follow a queue to its broker, and it never decodes
//! the body of an object message.

mod connection;
mod exception;
mod forwarding;
mod incoming;
mod names;
mod outgoing;
mod registration;
mod scheduling;
mod window;

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_cluster::jobs;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_queue::QueueLayer;

pub use self::registration::{OpenWirePorts, OpenWireProtocol};

/// A broker together with its queues. Clones share both.
#[derive(Clone)]
struct OpenWire {
    service: Arc<BrokerService>,
    layer: QueueLayer,
}

impl OpenWire {
    /// Returns the maximum size of a message, which all queue protocols share.
    fn message_bytes_max(&self) -> usize {
        self.service.config.amqp_max_message_bytes
    }

    /// Returns a random number that JSON tools keep exact.
    fn new_id(&self) -> u64 {
        self.service.random.next_u64() >> 11
    }

    /// Returns the result of `work`, or `None` if it takes longer than `timeout`.
    async fn within<T>(&self, timeout: Duration, work: impl Future<Output = T>) -> Option<T> {
        jobs::within(&self.service.clock, timeout, work).await
    }
}
