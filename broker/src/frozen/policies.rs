//! Keeps the released form of a topic's policies.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_log::managed_ledger::{Quorums, Retention};
use magnetar_broker_topic::policies::cleanup::Cleanup;
use magnetar_broker_topic::policies::{AgeQuota, AutoScale, Inactive, Rate, ResourceGroup, StorageQuota};
use magnetar_common::topic_name::TopicName;
use magnetar_ledger::placement::Isolation;
use serde_json::{Map, Value};

use super::inner;

/// The effective policies of one topic. `None` means unlimited, unless the broker has a default for
/// that policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicPolicies {
    pub retention: Retention,
    /// The message TTL. An older entry is acknowledged for every subscription and never delivered.
    pub message_ttl: Option<Duration>,
    pub storage_quota: Option<StorageQuota>,
    pub age_quota: Option<AgeQuota>,
    pub deduplication: bool,
    /// Maximum interval between deduplication snapshots. `None` selects the broker's default.
    pub deduplication_snapshot: Option<Duration>,
    pub producers_max: Option<u32>,
    pub consumers_max: Option<u32>,
    pub consumers_per_subscription_max: Option<u32>,
    pub subscriptions_max: Option<u32>,
    /// Maximum unacknowledged messages per consumer. `None` selects the broker's limit, and `u32::MAX`
    /// means unlimited.
    pub unacked_per_consumer: Option<u32>,
    /// Maximum unacknowledged messages per subscription. `None` selects the broker's limit, and
    /// `u32::MAX` means unlimited.
    pub unacked_per_subscription: Option<u32>,
    /// Names of the allowed subscription types. An empty list allows all types.
    pub subscription_types: Vec<String>,
    /// Whether the delivery times that producers set are honoured.
    pub delayed_delivery: bool,
    /// Maximum delivery delay. A message that requests a longer delay is rejected.
    pub delay_max: Option<Duration>,
    /// Whether producers that do not encrypt their messages are rejected.
    pub encryption_required: bool,
    /// Number of uncompacted bytes that triggers an automatic compaction.
    pub compaction_threshold: Option<u64>,
    /// The redelivery limits and dead-letter topics of the subscriptions.
    pub dead_letters: DeadLetterPolicies,
    /// Whether the `properties` entry filter is enabled, which delivers only the entries that match a
    /// subscription's properties.
    pub filter_by_properties: bool,
    /// Publish rate limit, shared by all producers of the topic.
    pub publish_rate: Rate,
    /// Dispatch rate limit, shared by all subscriptions of the topic.
    pub dispatch_rate: Rate,
    /// Dispatch rate limit of each subscription.
    pub subscription_dispatch_rate: Rate,
    /// Subscribe rate limit of each consumer, which is identified by its name and its host.
    pub subscribe_rate: Rate,
    /// Maximum message size. Larger messages are rejected.
    pub message_bytes_max: Option<usize>,
    /// Ensemble size and quorums of new ledgers. `None` selects the broker's default.
    pub quorums: Option<Quorums>,
    /// Whether a missing subscription is created for its first consumer. `None` selects the broker's
    /// default.
    pub creates_subscriptions: Option<bool>,
    /// The rule for deleting a topic that has no clients. `None` means that the topic is never deleted
    /// automatically.
    pub inactive: Option<Inactive>,
    /// Time after which a subscription without consumers is deleted.
    pub subscription_expiry: Option<Duration>,
    /// The rule for splitting and merging the segments of a scalable topic. `None` selects
    /// `AutoScale::default`.
    pub auto_scale: Option<Arc<AutoScale>>,
    /// The bookie groups on which new ledgers may be placed. This policy is stored in a separate record.
    pub isolation: Isolation,
    /// The resource groups of the topic's cluster, tenant and namespace. They are stored in separate
    /// records.
    pub resource_groups: Vec<ResourceGroup>,
}

impl TopicPolicies {
    /// Reads the policies from a namespace's record and a topic's own record, both in Pulsar's
    /// format. The topic overrides the namespace policy by policy.
    pub fn new(namespace: &Map<String, Value>, topic: &Map<String, Value>) -> Self {
        inner::TopicPolicies::new(namespace, topic).into()
    }

    /// Returns the policies that apply to the named topic. Inactivity deletion and subscription expiry are
    /// disabled for a segment, because its consumers may still be reading its parent.
    pub fn of(self, topic: &TopicName) -> Self {
        inner::TopicPolicies::from(self).of(topic).into()
    }

    /// Returns the age at which unacknowledged entries are acknowledged automatically, by the message TTL or
    /// by backlog quota eviction.
    pub fn expiry(&self) -> Option<Duration> {
        inner::TopicPolicies::from(self.clone()).expiry()
    }

    /// Returns the retention and compaction rules that Kafka's `cleanup.policy` adds.
    pub fn cleanup(&self) -> Cleanup {
        self.dead_letters.0.cleanup
    }

    /// Returns whether the topic is compacted automatically.
    pub fn compacts(&self) -> bool {
        inner::TopicPolicies::from(self.clone()).compacts()
    }

    /// Returns the retention policy if it has a limit at which individual entries expire. Without retention,
    /// acknowledged entries are deleted with their whole ledger.
    pub fn retention_limits(&self) -> Option<Retention> {
        inner::TopicPolicies::from(self.clone()).retention_limits()
    }

    /// Returns the lowest backlog age that triggers an action: the message TTL or the backlog age quota.
    pub fn shortest_age(&self) -> Option<Duration> {
        inner::TopicPolicies::from(self.clone()).shortest_age()
    }
}

impl Default for TopicPolicies {
    fn default() -> Self {
        inner::TopicPolicies::default().into()
    }
}

/// Implements both conversions. The policies that have no released field travel in `dead_letters`, as they did in the
/// release.
macro_rules! convert {
    ($($field:ident),*) => {
        impl From<TopicPolicies> for inner::TopicPolicies {
            fn from(released: TopicPolicies) -> Self {
                Self { $($field: released.$field,)* ..*released.dead_letters.0 }
            }
        }

        impl From<inner::TopicPolicies> for TopicPolicies {
            fn from(mut current: inner::TopicPolicies) -> Self {
                let defaults = inner::TopicPolicies::default();
                Self {
                    $($field: std::mem::replace(&mut current.$field, defaults.$field),)*
                    dead_letters: DeadLetterPolicies(Box::new(current)),
                }
            }
        }
    };
}

convert! {
    retention, message_ttl, storage_quota, age_quota, deduplication, deduplication_snapshot, producers_max,
    consumers_max, consumers_per_subscription_max, subscriptions_max, unacked_per_consumer,
    unacked_per_subscription, subscription_types, delayed_delivery, delay_max, encryption_required,
    compaction_threshold, filter_by_properties, publish_rate, dispatch_rate, subscription_dispatch_rate,
    subscribe_rate, message_bytes_max, quorums, creates_subscriptions, inactive, subscription_expiry,
    auto_scale, isolation, resource_groups
}

/// The dead-letter policies of a topic's subscriptions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeadLetterPolicies(Box<inner::TopicPolicies>);

impl DeadLetterPolicies {
    /// Reads the dead-letter policies. The topic's record overrides the namespace's, and invalid values are
    /// ignored.
    pub fn new(namespace: &Map<String, Value>, topic: &Map<String, Value>) -> Self {
        TopicPolicies::new(namespace, topic).dead_letters
    }

    /// Returns the subscription's redelivery limit and dead-letter topic, or `None` if there is no limit. A
    /// `-DLQ` topic has no dead-letter topic of its own unless the policy names one.
    pub fn of(&self, topic: &str, subscription: &str) -> Option<(u32, TopicName)> {
        self.0.dead_letters.of(topic, subscription)
    }
}

/// Upper limits that resource groups put on a tenant's policies. `None` means unlimited.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ceilings {
    pub namespaces_per_tenant: Option<u32>,
    pub topics_per_namespace: Option<u32>,
    inner: inner::Ceilings,
}

impl Ceilings {
    /// Returns, for each limit, the lowest value in any of these resource group records.
    pub fn new<'a>(records: impl Iterator<Item = &'a Value> + Clone) -> Self {
        let inner = inner::Ceilings::new(records);
        Self {
            namespaces_per_tenant: inner.namespaces_per_tenant,
            topics_per_namespace: inner.topics_per_namespace,
            inner,
        }
    }

    /// Lowers every policy that exceeds its ceiling.
    pub fn cap(&self, policies: TopicPolicies) -> TopicPolicies {
        self.inner.cap(policies.into()).into()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn policies_without_a_released_field_survive_a_change_of_the_others() {
        let namespace = json!({ "replication_clusters": ["a", "b"], "message_ttl_in_seconds": 5 });
        let current = inner::TopicPolicies::new(namespace.as_object().unwrap(), &Map::new());
        assert!(current.replication.is_some() && current.message_ttl.is_some());
        let changed = TopicPolicies { message_ttl: None, ..current.clone().into() };
        assert_eq!(
            inner::TopicPolicies::from(changed),
            inner::TopicPolicies { message_ttl: None, ..current }
        );
        assert_eq!(TopicPolicies::default().dead_letters, DeadLetterPolicies::default());
    }
}
