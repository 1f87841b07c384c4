//! Hears when a partitioned topic gets more partitions.

use std::time::Duration;

use magnetar_common::topic_name::TopicName;

use crate::namespace::{StoreError, TopicFeed};
use crate::service::BrokerService;

/// Partitions are made before the record counts them: it is read again so soon, then later and later, as there may be one
/// that is never counted.
const LOOK_AFTER: Duration = Duration::from_millis(50);
const LOOK_AFTER_MAX: Duration = Duration::from_secs(60);

pub(super) struct Growth {
    topic: TopicName,
    partitions: u32,
    feed: TopicFeed,
}

impl Growth {
    /// Of a topic with so many partitions, from the moment on when they were counted.
    pub(super) async fn of(
        service: &BrokerService,
        topic: TopicName,
        partitions: u32,
    ) -> Result<Self, StoreError> {
        Ok(Growth { feed: service.feeds.follow(topic.namespace()).await?, topic, partitions })
    }

    /// The next number of partitions. Cancel-safe.
    pub(super) async fn next(&mut self, service: &BrokerService) -> u32 {
        let mut look_after = LOOK_AFTER;
        loop {
            if self.feed.topics().binary_search(&self.topic.with_partition(self.partitions)).is_err() {
                look_after = LOOK_AFTER;
                // Never, when the store has gone.
                if !self.feed.changed().await {
                    std::future::pending::<()>().await;
                }
                continue;
            }
            match service.store.partitions(&self.topic).await {
                Ok(Some(record)) if record.partitions > self.partitions => {
                    self.partitions = record.partitions;
                    return self.partitions;
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(topic = %self.topic, %error, "read how many partitions there are")
                }
            }
            service.clock.sleep(look_after).await;
            look_after = (look_after * 2).min(LOOK_AFTER_MAX);
        }
    }
}
