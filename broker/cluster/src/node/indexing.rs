//! Indexes a partition on whichever broker serves it. Only an indexed partition keeps its messages for Kafka groups.

use magnetar_broker_log::managed_ledger::StoredLedgers;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_topic::{Handle, TopicError};
use magnetar_common::layout;
use magnetar_common::topic_name::TopicName;

use super::Node;
use crate::calls::{CallError, Endpoint, Route};

/// The request is the partition's name.
pub const INDEX: Endpoint<String, ()> = Endpoint::new(Route::KafkaIndex);

/// Indexes a partition unless it has an index, and has it read the record of its readers. It creates a partition that was never used.
#[magnetar_common::boxed]
pub async fn index_at_owner(node: &Node, partition: &TopicName) -> Result<(), CallError> {
    let here = || async {
        index_here(&node.topics.get_or_load(partition, false).await?).await.map_err(CallError::from)
    };
    node.calls.call_owner(partition, &INDEX.call(&partition.to_string()), here).await.required()
}

/// Does the work of [`index_at_owner`] in a loaded partition.
pub async fn index_here(partition: &Handle) -> Result<(), TopicError> {
    partition.index().await?;
    partition.refresh_record().await
}

/// Reads from a partition's record whether it has an index, without loading it.
pub async fn is_indexed(node: &Node, partition: &TopicName) -> Result<bool, StoreError> {
    let name = partition.managed_ledger_name();
    let key = layout::managed_ledger(&name);
    let Some(record) = node.metadata.get(&key).await? else { return Ok(false) };
    match StoredLedgers::read(&node.metadata, &name, &record.bytes).await {
        Ok(stored) => Ok(stored.list().next_index().is_some()),
        Err(error) => Err(StoreError::Metadata(error.to_string())),
    }
}
