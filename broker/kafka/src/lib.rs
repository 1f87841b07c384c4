//! Kafka's protocol, server side: one task for each connection, which answers in the order of the requests.
//!
//! The service's accept loop calls it. It turns requests into calls of topics, which it reads and writes by index, and of the
//! coordinators of groups. It must never know how entries are stored, nor anything of Pulsar's commands.
//!
//! This crate is internal: its interface may change in any release. `magnetar-broker` re-exports the released paths.

mod commits;
mod configs;
mod connection;
mod consumer_groups;
mod context;
mod fetch;
mod group_limits;
mod group_requests;
mod groups;
mod login;
mod metadata;
mod nodes;
mod offsets;
mod produce;
mod refusal;
mod registration;
mod requests;
mod sasl;
mod settings;
mod state;
mod topics;

use std::ops::Range;
use std::sync::Arc;

use magnetar_broker_core::config::KafkaConfig;
use magnetar_broker_core::service::BrokerService;
use magnetar_common::budget::ByteBudget;
use magnetar_common::memory::fitting;

use nodes::Node;
pub use registration::KafkaProtocol;
use state::Kafka;

/// Partitions, topics or groups that one request may name, and partitions that one connection may have open.
const NAMED_MAX: usize = 10_000;

/// What all connections of Kafka's clients share.
pub(crate) struct Front {
    service: Arc<BrokerService>,
    kafka: Kafka,
    config: KafkaConfig,
    node: Node,
    /// Those that this broker may still give out.
    producer_ids: tokio::sync::Mutex<Range<i64>>,
    /// The budget for fetched batches that are being sent.
    unsent: ByteBudget,
}

impl Front {
    fn new(kafka: Kafka, config: KafkaConfig, node: Node) -> Arc<Self> {
        let unsent = ByteBudget::new(fitting(128 << 20));
        let service = Arc::clone(&kafka.service);
        Arc::new(Front { service, kafka, config, node, producer_ids: Default::default(), unsent })
    }
}
