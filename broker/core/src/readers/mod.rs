//! Registers queues and groups in the records of the topics that they read.
//!
//! Topics and protocol handlers call this module. It must never decide what a topic keeps.

pub mod groups;
mod migration;

use magnetar_broker_metadata::keyed_locks::KeyedLocks;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_topic::retention::{ReaderChange, TopicRecord};
use magnetar_common::topic_name::TopicName;

pub use self::migration::RegisterOlderReaders;
use crate::service::BrokerService;

#[derive(Default)]
pub(crate) struct Registrations {
    /// A lock for each topic, so that its partitions on this broker do not compete for the record.
    turns: KeyedLocks<TopicName, ()>,
}

/// Changes a topic's record durably, and returns it.
#[magnetar_common::boxed]
pub async fn change(
    service: &BrokerService,
    topic: &TopicName,
    changes: &[ReaderChange],
) -> Result<TopicRecord, StoreError> {
    let _turn = service.registrations.turns.lock(&topic.whole()).await;
    if let [ReaderChange::RemoveDeleted(name)] = changes {
        let record = service.store.topic_record(topic).await?;
        if !record.subscriptions.contains_key(name)
            || has_subscription_in_any_partition(service, topic, name).await?
        {
            return Ok(record);
        }
    }
    service.store.change_topic_record(topic, changes, service.clock.unix_ms()).await
}

async fn has_subscription_in_any_partition(
    service: &BrokerService,
    topic: &TopicName,
    name: &str,
) -> Result<bool, StoreError> {
    let whole = topic.whole();
    let partitions = service.store.partitions(&whole).await?.map_or(0, |record| record.partitions);
    // A subscription is usually deleted from the first partition on, so the last one answers at once.
    for number in (0..partitions).rev() {
        if service.store.has_subscription(&whole.with_partition(number), name).await? {
            return Ok(true);
        }
    }
    Ok(false)
}
