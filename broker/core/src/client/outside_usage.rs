//! Counts the consumers that protocols keep outside a topic, such as groups at a coordinator, against the topic's limits.

use std::time::Duration;

use magnetar_broker_cluster::groups::GroupsError;
use magnetar_broker_metadata::keyed_locks::KeyedLocks;
use magnetar_broker_topic::{ConsumerUsage, Handle};
use magnetar_common::topic_name::{Domain, Form, TopicName};

use super::Messaging;

/// Timeout for counting a topic's consumer groups. After it, a subscribe request proceeds with the topic's
/// previous count.
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);

/// The latest count for each topic that is being counted, so that requests which arrive together share one.
pub(super) type Counts = KeyedLocks<TopicName, Option<Count>>;

#[derive(Clone, Copy)]
pub(super) struct Count {
    started_at: Duration,
    usage: ConsumerUsage,
}

impl Messaging {
    /// Counts a topic's consumer groups in other protocols and reports the result to the topic, if it limits
    /// its consumers or subscriptions. A protocol calls this before it subscribes or creates a subscription.
    /// An unavailable coordinator does not block the topic's own consumers.
    pub async fn count_outside_consumers(&self, topic: &TopicName, handle: &Handle) {
        if topic.domain() != Domain::Persistent || topic.form() != Form::Regular {
            return;
        }
        let counted = tokio::select! {
            biased;
            counted = self.outside_usage(topic) => counted,
            () = self.node.clock.sleep(COUNT_TIMEOUT) => Err(GroupsError::CoordinatorUnavailable("timeout".into())),
        };
        match counted {
            // If the topic has closed, the caller's next request fails too.
            Ok(Some(usage)) => drop(handle.set_outside_usage(usage).await),
            Ok(None) => {}
            Err(error) => {
                tracing::warn!(%topic, %error, "could not count the topic's consumer groups; its limits use the last count");
            }
        }
    }

    /// Returns the subscriptions and consumers that protocols keep outside the topic, or `None` if the topic
    /// has no limits.
    async fn outside_usage(&self, topic: &TopicName) -> Result<Option<ConsumerUsage>, GroupsError> {
        let policies = self.node.policies.of(topic).await?;
        if policies.consumers_max.is_none() && policies.subscriptions_max.is_none() {
            return Ok(None);
        }
        let whole = topic.without_partition();
        let asked_at = self.node.clock.now();
        let mut latest = self.outside_counts.lock(&whole).await;
        if let Some(count) = latest.filter(|count| count.started_at > asked_at) {
            return Ok(Some(count.usage));
        }
        let started_at = self.node.clock.now();
        let mut usage = ConsumerUsage::default();
        for (_, groups) in self.groups.all() {
            usage += groups.usage(&whole).await?;
        }
        *latest = Some(Count { started_at, usage });
        Ok(Some(usage))
    }
}
