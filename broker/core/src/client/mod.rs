//! Provides the producer and the consumer that protocol handlers, the admin API and the broker itself use.
//!
//! Both have the same interface for local topics and for topics of other brokers, which they reach through
//! the relay. They must never depend on the caller's protocol. The caller checks its user's permissions
//! before it opens a producer or consumer.

mod admission;
mod attachment;
mod batch_writer;
mod budgets;
mod consumer;
mod error;
mod following;
mod outside_usage;
mod permits;
mod producer;
mod receipts;
mod relay;
mod retry;
#[cfg(test)]
mod tests;
mod window;

use std::sync::Arc;

use magnetar_broker_cluster::groups::GroupStores;
use magnetar_broker_cluster::node::Node;
use magnetar_common::budget::ByteBudget;

pub use admission::{Admitted, check_writable};
pub use batch_writer::BatchWriter;
pub(crate) use batch_writer::partition_for;
pub use consumer::{Consumer, ConsumerOptions};
pub use error::ClientError;
pub use producer::{EntrySchema, Producer, ProducerEvent, ProducerOptions, Stored};
pub use relay::{ForeignCluster, ForeignProducer};

/// Number of bytes by which an entry may exceed the largest message. The rest of a Pulsar frame's padding is for what the
/// broker adds, such as the headers of a dead letter. Pulsar's Java client cannot read past an entry that exceeds the frame.
const METADATA_ALLOWANCE_BYTES: usize = magnetar_proto_pulsar::frame::FRAME_PADDING / 2;

/// The state that all producers and consumers of a broker share.
pub struct Messaging {
    pub(crate) node: Arc<Node>,
    groups: GroupStores,
    /// The connections to the topics of other brokers.
    relay: relay::Relay,
    /// The memory budget for messages that were received but are not yet durable. All topics without a
    /// publish rate limit share it.
    pub publish_budget: ByteBudget,
    limited_budgets: budgets::LimitedBudgets,
    outside_counts: outside_usage::Counts,
}

impl Messaging {
    pub fn new(node: &Arc<Node>, groups: GroupStores) -> Self {
        Messaging {
            node: Arc::clone(node),
            groups,
            relay: Default::default(),
            publish_budget: ByteBudget::new(node.config.publish_buffer_bytes),
            limited_budgets: Default::default(),
            outside_counts: Default::default(),
        }
    }
}

/// Checks the size of a new entry, including its metadata, against a broker's maximum message size.
pub fn check_entry_size(bytes: usize, message_bytes_max: usize) -> Result<(), ClientError> {
    let bytes_max = message_bytes_max + METADATA_ALLOWANCE_BYTES;
    if bytes > bytes_max { Err(ClientError::TooLarge { bytes, bytes_max }) } else { Ok(()) }
}
