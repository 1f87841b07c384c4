//! The topics of a plan and their policies.

use std::ops::Range;
use std::time::Duration;

/// A topic. Each has its own namespace, and all have the same local name.
#[derive(Debug)]
pub(crate) struct TopicPlan {
    pub(crate) tenant: String,
    pub(crate) namespace: String,
    pub(crate) kind: TopicKind,
    /// The number of partitions or first segments, or 0 for a topic without partitions.
    pub(crate) partitions: u32,
    /// Whether Kafka's CreateTopics creates the topic, which then has a random id.
    pub(crate) is_created_by_kafka: bool,
    pub(crate) deduplication: bool,
    pub(crate) retention: RetentionPlan,
    pub(crate) compaction: CompactionPlan,
    pub(crate) message_ttl: Option<Duration>,
    /// Whether the broker moves a message to a dead-letter topic after one redelivery.
    pub(crate) has_dead_letters: bool,
    /// Whether subscriptions expire after [`SUBSCRIPTION_EXPIRY`]. Such a topic has one that is never used.
    pub(crate) expires_subscriptions: bool,
    /// Whether the topic is also a durable AMQP queue, which has a second queue for its dead letters.
    pub(crate) is_queue: bool,
}

/// This is longer than any outage, so that a subscription with consumers expires only during a suspension.
pub(crate) const SUBSCRIPTION_EXPIRY: Duration = Duration::from_secs(30 * 60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TopicKind {
    Regular,
    NonPersistent,
    Scalable {
        scales_itself: bool,
    },
    /// A regular topic with the clients of a scalable topic, which an operation can migrate.
    Migrating,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetentionPlan {
    None,
    Unlimited,
    /// The shortest retention time of a Pulsar namespace.
    OneMinute,
    /// Kafka's `retention.ms`.
    KafkaTime(Duration),
    /// Kafka's `retention.bytes`.
    KafkaBytes(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CompactionPlan {
    None,
    /// Only an operation starts a compaction.
    Manual,
    /// Pulsar's compaction threshold in bytes.
    Threshold(u64),
    /// Kafka's `cleanup.policy=compact`, or `compact,delete` if it `deletes`.
    Kafka {
        deletes: bool,
        lag_max: Duration,
        keeps_tombstones: Duration,
    },
}

impl TopicPlan {
    /// Returns `tenant/namespace/topic`, which is also the name for Kafka's clients.
    pub(crate) fn path(&self) -> String {
        format!("{}/orders", self.namespace)
    }

    pub(crate) fn domain(&self) -> &'static str {
        if self.kind == TopicKind::NonPersistent { "non-persistent" } else { "persistent" }
    }

    pub(crate) fn pulsar_name(&self, partition: u32) -> String {
        let suffix = if self.partitions == 0 { String::new() } else { format!("-partition-{partition}") };
        format!("{}://{}{suffix}", self.domain(), self.path())
    }

    pub(crate) fn partition_indexes(&self) -> Range<u32> {
        0..self.partitions.max(1)
    }

    /// Returns whether clients find the topic's partitions in a layout of segments.
    pub(crate) fn has_segments(&self) -> bool {
        matches!(self.kind, TopicKind::Scalable { .. } | TopicKind::Migrating)
    }

    /// Returns the settings that are made through Kafka's protocol. They are deleted with the topic.
    pub(crate) fn kafka_settings(&self) -> Vec<(&'static str, String)> {
        let millis = |time: Duration| time.as_millis().to_string();
        let mut settings = match self.retention {
            RetentionPlan::KafkaTime(time) => vec![("retention.ms", millis(time))],
            RetentionPlan::KafkaBytes(bytes) => vec![("retention.bytes", bytes.to_string())],
            RetentionPlan::None | RetentionPlan::Unlimited | RetentionPlan::OneMinute => Vec::new(),
        };
        if let CompactionPlan::Kafka { deletes, lag_max, keeps_tombstones } = self.compaction {
            let policy = if deletes { "compact,delete" } else { "compact" };
            settings.extend([
                ("cleanup.policy", policy.into()),
                ("max.compaction.lag.ms", millis(lag_max)),
                ("delete.retention.ms", millis(keeps_tombstones)),
            ]);
        }
        settings
    }
}
