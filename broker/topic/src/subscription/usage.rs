//! Subscriptions and consumers that count against a topic's limits although the topic does not hold them.

use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

use crate::error::TopicError;
use crate::handle::Handle;

/// The numbers that `maxSubscriptionsPerTopic` and `maxConsumersPerTopic` limit.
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
    /// Sets the usage that coordinators hold for this topic. Later subscribe and create requests are checked against the sum.
    pub async fn set_outside_usage(&self, usage: ConsumerUsage) -> Result<(), TopicError> {
        self.look(move |topic| {
            topic.subscriptions.outside = usage;
            Ok(())
        })
        .await
    }
}
