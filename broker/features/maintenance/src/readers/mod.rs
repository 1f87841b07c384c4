//! Registers queues and groups in the records of the topics that they read.
//!
//! Topics and protocol handlers call this module. It must never decide what a topic keeps.

pub mod groups;
mod migration;

use std::sync::Arc;

use magnetar_broker_cluster::groups::GroupStores;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::keyed_locks::KeyedLocks;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_topic::retention::{ReaderChange, TopicRecord};
use magnetar_common::topic_name::TopicName;

pub use self::migration::RegisterOlderReaders;

pub struct Readers {
    node: Arc<Node>,
    groups: GroupStores,
    /// A lock for each topic, so that its partitions on this broker do not compete for the record.
    turns: KeyedLocks<TopicName, ()>,
}

impl Readers {
    pub fn new(node: &Arc<Node>, groups: GroupStores) -> Self {
        Readers { node: Arc::clone(node), groups, turns: KeyedLocks::default() }
    }
}

/// Changes a topic's record durably, and returns it.
#[magnetar_common::boxed]
pub async fn change(
    readers: &Readers,
    topic: &TopicName,
    changes: &[ReaderChange],
) -> Result<TopicRecord, StoreError> {
    let _turn = readers.turns.lock(&topic.whole()).await;
    if let [ReaderChange::RemoveDeleted(name)] = changes {
        let record = readers.node.store.topic_record(topic).await?;
        if !record.subscriptions.contains_key(name)
            || has_subscription_in_any_partition(&readers.node, topic, name).await?
        {
            return Ok(record);
        }
    }
    readers.node.store.change_topic_record(topic, changes, readers.node.clock.unix_ms()).await
}

/// Returns whether a partition of the same partitioned topic has this durable subscription.
pub async fn has_subscription_in_any_partition(
    node: &Node,
    topic: &TopicName,
    name: &str,
) -> Result<bool, StoreError> {
    let whole = topic.whole();
    let partitions = node.store.partitions(&whole).await?.map_or(0, |record| record.partitions);
    // A subscription is usually deleted from the first partition on, so the last one answers at once.
    for number in (0..partitions).rev() {
        if node.store.has_subscription(&whole.with_partition(number), name).await? {
            return Ok(true);
        }
    }
    Ok(false)
}
