//! Implements the server side of the Kafka protocol. Each connection has one task, which sends responses in
//! request order.
//!
//! The broker's accept loop calls this crate. The crate turns requests into calls to topics, which it reads
//! and writes by message index, and to group coordinators. It must never depend on how entries are stored, or
//! on Pulsar commands.

mod access;
mod close_reason;
mod commits;
mod config;
mod configs;
mod connection;
mod consumer_groups;
mod context;
mod declared_settings;
mod error;
mod failed_batches;
mod fetch;
mod group_limits;
mod group_requests;
mod groups;
mod inspection;
mod login;
mod metadata;
mod mirror;
mod nodes;
mod offset_relay;
mod offsets;
mod offsets_view;
mod produce;
mod quotas;
mod registration;
mod replicas;
mod requests;
mod sasl;
mod settings;
mod share;
mod state;
mod stored_groups;
mod topic_partitions;
mod topics;
mod transactions;

use std::ops::Range;
use std::sync::Arc;

use magnetar_broker_core::service::BrokerService;

pub use config::{KafkaConfig, KafkaPort};
use nodes::Node;
pub use registration::KafkaProtocol;
use state::Kafka;

/// Maximum number of partitions, topics or groups in one request, and maximum number of open partitions per
/// connection.
const REQUEST_ITEMS_MAX: usize = 10_000;

/// The Kafka protocol handler. Holds the state that all Kafka connections of a broker share.
pub(crate) struct KafkaHandler {
    service: Arc<BrokerService>,
    kafka: Kafka,
    config: KafkaConfig,
    node: Node,
    quotas: Arc<quotas::Quotas>,
    /// Unused producer ids from this broker's current block.
    producer_ids: tokio::sync::Mutex<Range<i64>>,
}

impl KafkaHandler {
    fn new(kafka: Kafka, config: KafkaConfig, node: Node, quotas: Arc<quotas::Quotas>) -> Arc<Self> {
        let service = Arc::clone(&kafka.service);
        Arc::new(KafkaHandler { service, kafka, config, node, quotas, producer_ids: Default::default() })
    }
}
