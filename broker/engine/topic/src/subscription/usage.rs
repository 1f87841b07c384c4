//! Tracks subscriptions and consumers that count against a topic's limits although they are managed outside
//! the topic.

use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

use crate::error::TopicError;
use crate::handle::Handle;

/// The numbers of subscriptions and consumers that count against `maxSubscriptionsPerTopic` and
/// `maxConsumersPerTopic`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerUsage {
    pub subscriptions: usize,
    pub consumers: usize,
}

impl AddAssign for ConsumerUsage {
    fn add_assign(&mut self, other: Self) {
        self.subscriptions += other.subscriptions;
        self.consumers += other.consumers;
    }
}

impl Handle {
    /// Sets the subscriptions and consumers that coordinators manage for this topic. Later subscribe and
    /// create requests count them against the topic's limits.
    pub async fn set_outside_usage(&self, usage: ConsumerUsage) -> Result<(), TopicError> {
        self.run_sync(move |topic| {
            topic.subscriptions.outside = usage;
            Ok(())
        })
        .await
    }
}
