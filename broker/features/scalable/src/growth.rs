//! Detects when partitions are added to a partitioned topic.

use std::time::Duration;

use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::namespace::{StoreError, TopicFeed};
use magnetar_common::backoff::Backoff;
use magnetar_common::topic_name::TopicName;

/// Initial delay before the partition count is read again. New partitions are created before the record
/// counts them. The delay doubles, because a partition may never be counted.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(60));

pub(super) struct PartitionWatch {
    topic: TopicName,
    partitions: u32,
    feed: TopicFeed,
}

impl PartitionWatch {
    /// Starts watching a topic whose partition count was last read as `partitions`. Growth since that read is
    /// detected too.
    pub(super) async fn of(
        service: &BrokerService,
        topic: TopicName,
        partitions: u32,
    ) -> Result<Self, StoreError> {
        Ok(PartitionWatch { feed: service.feeds.follow(topic.namespace()).await?, topic, partitions })
    }

    /// Waits until the topic has more partitions, and returns the new count. Cancel-safe.
    pub(super) async fn next(&mut self, node: &Node) -> u32 {
        let mut backoff = BACKOFF;
        loop {
            if self.feed.topics().binary_search(&self.topic.with_partition(self.partitions)).is_err() {
                backoff.reset();
                // If the metadata store has shut down, the count can never change.
                if !self.feed.changed().await {
                    std::future::pending::<()>().await;
                }
                continue;
            }
            match node.store.partitions(&self.topic).await {
                Ok(Some(record)) if record.partitions > self.partitions => {
                    self.partitions = record.partitions;
                    return self.partitions;
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(topic = %self.topic, %error, "could not read the topic's partition count; retrying")
                }
            }
            node.clock.sleep(backoff.after_failure()).await;
        }
    }
}
