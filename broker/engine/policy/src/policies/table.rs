//! Lists every policy in one table: its admin API paths, its property in the records, its valid values and
//! its parser.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_log::managed_ledger::{Quorums, Retention};
use magnetar_broker_log::offload::OffloadPolicy;
use magnetar_common::topic_name::{Form, TopicName};
use magnetar_ledger::placement::Isolation;
use serde_json::{Map, Value};

use super::auto_scale::{AUTO_SCALE, AutoScale};
use super::cleanup::{Cleanup, OWN_PROPERTY};
use super::dead_letter::{DEAD_LETTER_POLICY, DeadLetterPolicies};
use super::entry_filters::ENTRY_FILTERS;
use super::kind::Kind;
use super::offload::{DELETION_LAG, OFFLOAD_POLICIES, THRESHOLD_BYTES, THRESHOLD_SECONDS};
use super::rate::Rate;
use super::read::{self, Records};
use super::replication::{self, Replication};
use super::scalar::{Input, Scalar, Unit};
use super::values::{AgeQuota, Inactive, QuotaAction, ResourceGroup, StorageQuota};

/// The property in which the brokers' settings pass the retention of unread messages. No record stores it.
const UNREAD_RETENTION: &str = "unread_retention";

/// The property of a topic's record that holds a copy of the retention that an AMQP stream has set there.
pub const LENT_RETENTION: &str = "magnetarStreamRetention";

/// The property of a topic's record that holds a copy of the retention that RocketMQ's handler has given the new topic.
pub const DEFAULT_RETENTION: &str = "magnetarDefaultRetention";

/// The storage property, value type and admin API paths of one policy.
pub struct Policy {
    /// The policy's property name, which is the same in namespace and topic records.
    pub property: &'static str,
    pub kind: Kind,
    /// Last segment of the policy's admin API path below a namespace. Empty if the policy cannot be set on a
    /// namespace.
    pub namespace_path: &'static str,
    /// Last segment of the policy's admin API path below a topic. Empty if the policy cannot be set on a
    /// topic.
    pub topic_path: &'static str,
    /// The description for the tools, if the policy is one value.
    pub scalar: Option<Scalar>,
}

/// Generates [`TopicPolicies`] and [`POLICIES`]. A row is `field: type = parser("property")`. A policy that
/// the generic admin API routes set adds `, kind, "path below a namespace", "path below a topic"`, and one that is a
/// single value also `=> scalar`. Rows of the second part have no field, because other modules read them from the records.
macro_rules! policies {
    (@optional) => { None };
    (@optional $value:expr) => { Some($value) };
    (
        read by topics {
            $( $(#[$doc:meta])* $field:ident: $type:ty = $read:ident($property:expr)
                $(, $kind:ident, $namespace:expr, $topic:expr $(=> $scalar:expr)?)?; )*
        }
        not read by topics {
            $( $stored:expr, $stored_kind:ident, $stored_namespace:expr, $stored_topic:expr $(=> $stored_scalar:expr)?; )*
        }
    ) => {
        /// The effective policies of one topic. `None` means unlimited, unless the broker has a default for
        /// that policy.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct TopicPolicies {
            $( $(#[$doc])* pub $field: $type, )*
        }

        impl TopicPolicies {
            /// Reads the policies from a namespace's record and a topic's own record, both in Pulsar's
            /// format. The topic overrides the namespace policy by policy.
            pub fn new(namespace: &Map<String, Value>, topic: &Map<String, Value>) -> Self {
                let records = Records { namespace, topic };
                TopicPolicies { $( $field: read::$read(&records, $property), )* }
            }
        }

        pub const POLICIES: &[Policy] = &[
            $( $( Policy {
                property: $property,
                kind: Kind::$kind,
                namespace_path: $namespace,
                topic_path: $topic,
                scalar: policies!(@optional $($scalar)?),
            }, )? )*
            $( Policy {
                property: $stored,
                kind: Kind::$stored_kind,
                namespace_path: $stored_namespace,
                topic_path: $stored_topic,
                scalar: policies!(@optional $($stored_scalar)?),
            }, )*
        ];
    };
}

policies! {
    read by topics {
        retention: Retention = retention("retention_policies"), Retention, "retention", "retention";
        /// Whether the topic, its namespace or the brokers set a retention, even one that keeps nothing.
        has_retention: bool = is_set("retention_policies");
        /// Whether the retention is that of a stream which was declared on the existing topic. It deletes only whole
        /// ledgers, and none that a consumer group needs.
        is_retention_lent: bool = is_lent("retention_policies");
        /// Whether the retention is the default of Kafka or RocketMQ, which nobody has set. It too deletes only whole ledgers
        /// that no consumer group needs.
        is_retention_default: bool = is_default("retention_policies");
        /// The retention of the messages that nobody has consumed, in a topic without a retention policy.
        unread_retention: Option<Retention> = unread_retention(UNREAD_RETENTION);
        /// The message TTL. An older entry is acknowledged for every subscription and never delivered.
        message_ttl: Option<Duration> = seconds("message_ttl_in_seconds"), Count, "messageTTL", "messageTTL" => Scalar {
                name: "message-ttl", title: "Message TTL", unit: Unit::Seconds, can_delete: true,
                about: "the message TTL: the age at which unacknowledged messages expire",
                input: Input {
                    option: "messageTTL", short: None, label: "Expire after", zero: "never",
                    help: "Age at which a message is acknowledged automatically, e.g. 1h; 0 disables expiry",
                },
            };
        storage_quota: Option<StorageQuota> = storage_quota("backlog_quota_map");
        age_quota: Option<AgeQuota> = age_quota("backlog_quota_map");
        deduplication: bool = flag("deduplicationEnabled"), Flag, "deduplication", "deduplicationEnabled" => Scalar {
                name: "deduplication", title: "Deduplication", unit: Unit::Switch, can_delete: false,
                about: "whether message deduplication is enabled",
                input: Input {
                    option: "enable", short: Some('e'), label: "On", zero: "off",
                    help: "Enable deduplication; without this flag, it is disabled",
                },
            };
        /// Maximum interval between deduplication snapshots. `None` selects the broker's default.
        deduplication_snapshot: Option<Duration> = seconds("deduplicationSnapshotIntervalSeconds"),
            Count, "deduplicationSnapshotInterval", "deduplicationSnapshotInterval";
        producers_max: Option<u32> = limit("max_producers_per_topic"), Count, "maxProducersPerTopic", "maxProducers"
            => Scalar::limit("max-producers-per-topic", "Maximum producers", "the maximum number of producers per topic");
        consumers_max: Option<u32> = limit("max_consumers_per_topic"), Count, "maxConsumersPerTopic", "maxConsumers"
            => Scalar::limit("max-consumers-per-topic", "Maximum consumers", "the maximum number of consumers per topic");
        consumers_per_subscription_max: Option<u32> = limit("max_consumers_per_subscription"),
            Count, "maxConsumersPerSubscription", "maxConsumersPerSubscription"
            => Scalar::limit("max-consumers-per-subscription", "Maximum consumers of a subscription",
                "the maximum number of consumers per subscription");
        subscriptions_max: Option<u32> = limit("max_subscriptions_per_topic"),
            Count, "maxSubscriptionsPerTopic", "maxSubscriptionsPerTopic"
            => Scalar::limit("max-subscriptions-per-topic", "Maximum subscriptions",
                "the maximum number of subscriptions per topic");
        /// Maximum unacknowledged messages per consumer. `None` selects the broker's limit, and `u32::MAX`
        /// means unlimited.
        unacked_per_consumer: Option<u32> = limit_or_none("max_unacked_messages_per_consumer"),
            Count, "maxUnackedMessagesPerConsumer", "maxUnackedMessagesOnConsumer"
            => Scalar::limit("max-unacked-messages-per-consumer", "Maximum unacknowledged messages of a consumer",
                "the maximum number of unacknowledged messages per consumer");
        /// Maximum unacknowledged messages per subscription. `None` selects the broker's limit, and
        /// `u32::MAX` means unlimited.
        unacked_per_subscription: Option<u32> = limit_or_none("max_unacked_messages_per_subscription"),
            Count, "maxUnackedMessagesPerSubscription", "maxUnackedMessagesOnSubscription"
            => Scalar::limit("max-unacked-messages-per-subscription", "Maximum unacknowledged messages of a subscription",
                "the maximum number of unacknowledged messages per subscription");
        /// Names of the allowed subscription types. An empty list allows all types.
        subscription_types: Vec<String> = names("subscription_types_enabled"),
            List, "subscriptionTypesEnabled", "subscriptionTypesEnabled";
        /// Whether the delivery times that producers set are honoured.
        delayed_delivery: bool = is_active("delayed_delivery_policies"), Object, "delayedDelivery", "delayedDelivery";
        /// Maximum delivery delay. A message that requests a longer delay is rejected.
        delay_max: Option<Duration> = delay_max("delayed_delivery_policies");
        /// Whether producers that do not encrypt their messages are rejected.
        encryption_required: bool = flag("encryption_required"), Flag, "encryptionRequired", "";
        /// Number of uncompacted bytes that triggers an automatic compaction.
        compaction_threshold: Option<u64> = limit("compaction_threshold"),
            Count, "compactionThreshold", "compactionThreshold" => Scalar {
                name: "compaction-threshold", title: "Compaction threshold", unit: Unit::Bytes, can_delete: true,
                about: "the size at which topics are compacted automatically",
                input: Input {
                    option: "threshold", short: Some('t'), label: "Compact after", zero: "never",
                    help: "Amount of uncompacted data that triggers a compaction, e.g. 100M; 0 disables automatic compaction",
                },
            };
        /// The redelivery limits and dead-letter topics of the subscriptions.
        dead_letters: DeadLetterPolicies = dead_letters(DEAD_LETTER_POLICY),
            DeadLetters, "deadLetterPolicy", "deadLetterPolicy";
        /// Whether the `properties` entry filter is enabled, which delivers only the entries that match a
        /// subscription's properties.
        filter_by_properties: bool = filters_by_properties(ENTRY_FILTERS), EntryFilters, ENTRY_FILTERS, ENTRY_FILTERS;
        /// Publish rate limit, shared by all producers of the topic.
        publish_rate: Rate = publish_rate("publishMaxMessageRate"), Rate, "publishRate", "publishRate";
        /// Dispatch rate limit, shared by all subscriptions of the topic.
        dispatch_rate: Rate = dispatch_rate("topicDispatchRate"), Rate, "dispatchRate", "dispatchRate";
        /// Dispatch rate limit of each subscription.
        subscription_dispatch_rate: Rate = dispatch_rate("subscriptionDispatchRate"),
            Rate, "subscriptionDispatchRate", "subscriptionDispatchRate";
        /// Subscribe rate limit of each consumer, which is identified by its name and its host.
        subscribe_rate: Rate = subscribe_rate("clusterSubscribeRate"), Rate, "subscribeRate", "subscribeRate";
        /// Maximum message size. Larger messages are rejected.
        message_bytes_max: Option<usize> = limit("max_message_size"), Count, "", "maxMessageSize" => Scalar {
                name: "max-message-size", title: "Maximum message size", unit: Unit::Bytes, can_delete: false,
                about: "the maximum size of a message",
                input: Input {
                    option: "max-message-size", short: Some('m'), label: "Size", zero: "the brokers' limit",
                    help: "Maximum size, e.g. 1M; the brokers' limit still applies",
                },
            };
        /// Ensemble size and quorums of new ledgers. `None` selects the broker's default.
        quorums: Option<Quorums> = quorums_of("persistence"), Persistence, "persistence", "persistence";
        /// Whether a missing subscription is created for its first consumer. `None` selects the broker's
        /// default.
        creates_subscriptions: Option<bool> = creates_subscriptions("autoSubscriptionCreationOverride"),
            Object, "autoSubscriptionCreation", "autoSubscriptionCreation";
        /// The rule for deleting a topic that has no clients. `None` means that the topic is never deleted
        /// automatically.
        inactive: Option<Inactive> = inactive("inactive_topic_policies"),
            Inactive, "inactiveTopicPolicies", "inactiveTopicPolicies";
        /// Time after which a subscription without consumers is deleted.
        subscription_expiry: Option<Duration> = minutes("subscription_expiration_time_minutes"),
            Count, "subscriptionExpirationTime", "";
        /// The rule for splitting and merging the segments of a scalable topic. `None` selects
        /// [`AutoScale::default`].
        auto_scale: Option<Arc<AutoScale>> = auto_scale(AUTO_SCALE), AutoScale, AUTO_SCALE, "autoScalePolicy";
        /// The bookie groups on which new ledgers may be placed. This policy is stored in a separate record.
        isolation: Isolation = in_another_record("");
        /// The resource groups of the topic's cluster, tenant and namespace. They are stored in separate
        /// records.
        resource_groups: Vec<ResourceGroup> = in_another_record("");
        /// The retention and compaction rules that Kafka's `cleanup.policy` adds.
        cleanup: Cleanup = cleanup(OWN_PROPERTY);
        /// Whether the topic is a read-only copy of a topic in another Kafka cluster.
        is_mirror: bool = is_mirror(OWN_PROPERTY);
        /// The rules for moving ledgers to an object store. Most topics have none.
        offload: Option<Box<OffloadPolicy>> = offload(OFFLOAD_POLICIES), Object, "offloadPolicies", "offloadPolicies";
        /// The clusters that have the topic, if there are several.
        replication: Option<Box<Replication>> = replication(replication::CLUSTERS),
            Clusters, "replication", "replication";
    }

    not read by topics {
        replication::RATE, Rate, replication::RATE, replication::RATE;
        "allowed_clusters", List, "allowedClusters", "";
        "autoTopicCreationOverride", Object, "autoTopicCreation", "";
        "max_topics_per_namespace", Count, "maxTopicsPerNamespace", ""
            => Scalar::limit("max-topics-per-namespace", "Maximum topics", "the maximum number of topics in the namespace");
        "schema_compatibility_strategy", Text, "schemaCompatibilityStrategy", "schemaCompatibilityStrategy";
        "schema_auto_update_compatibility_strategy", Text, "schemaAutoUpdateCompatibilityStrategy", "";
        "is_allow_auto_update_schema", Flag, "isAllowAutoUpdateSchema", "";
        "schema_validation_enforced", Flag, "schemaValidationEnforced", "schemaValidationEnforced";
        "dispatcherPauseOnAckStatePersistentEnabled", Switch,
            "dispatcherPauseOnAckStatePersistent", "dispatcherPauseOnAckStatePersistent";
        "subscription_auth_mode", Text, "subscriptionAuthMode", "";
        "properties", Object, "properties", "";
        THRESHOLD_BYTES.property, Object, "offloadThreshold", "";
        THRESHOLD_SECONDS.property, Object, "offloadThresholdInSeconds", "";
        DELETION_LAG.property, Object, "offloadDeletionLagMs", "";
    }
}

impl TopicPolicies {
    /// Returns the policies that apply to the named topic. Inactivity deletion and subscription expiry are
    /// disabled for a segment, because its consumers may still be reading its parent.
    pub fn of(mut self, topic: &TopicName) -> Self {
        if super::offload::stays_on_bookies(topic) {
            self.offload = None;
        }
        if replication::stays_local(topic) {
            self.replication = None;
        }
        // A subscription outlives one deleted partition, and would miss the next messages in it.
        if topic.partition().is_some()
            && let Some(rule) = &mut self.inactive
            && rule.keeps == super::Keeps::Backlogs
        {
            rule.keeps = super::Keeps::Subscriptions;
        }
        match topic.form() {
            Form::Segment => TopicPolicies { inactive: None, subscription_expiry: None, ..self },
            Form::Regular | Form::Scalable => self,
        }
    }
}

impl Default for TopicPolicies {
    fn default() -> Self {
        TopicPolicies::new(&Map::new(), &Map::new())
    }
}

impl TopicPolicies {
    /// Returns the age at which unacknowledged entries are acknowledged automatically, by the message TTL or
    /// by backlog quota eviction.
    pub fn expiry(&self) -> Option<Duration> {
        let evicted =
            self.age_quota.filter(|quota| quota.action == QuotaAction::Evict).map(|quota| quota.age);
        self.message_ttl.into_iter().chain(evicted).min()
    }

    /// Returns the rules for moving ledgers to an object store.
    pub fn offload(&self) -> &OffloadPolicy {
        static MANUAL: OffloadPolicy = OffloadPolicy::MANUAL;
        self.offload.as_deref().unwrap_or(&MANUAL)
    }

    /// Returns the clusters to which the cluster `own` replicates the topic.
    pub fn remote_clusters<'a>(&'a self, own: &'a str) -> impl Iterator<Item = &'a str> {
        let clusters = self.replication.as_ref().map(|replication| &replication.clusters);
        let clusters = clusters.filter(|clusters| clusters.iter().any(|cluster| cluster == own));
        clusters.into_iter().flatten().map(String::as_str).filter(move |cluster| *cluster != own)
    }

    /// Returns the dispatch rate limit of one subscription, which may be a replicator's.
    pub fn dispatch_rate_of(&self, subscription: &str) -> Rate {
        match &self.replication {
            Some(replication) if subscription.starts_with(super::REPLICATOR_PREFIX) => replication.rate,
            _ => self.subscription_dispatch_rate,
        }
    }

    /// Returns whether the topic is compacted automatically.
    pub fn compacts(&self) -> bool {
        self.compaction_threshold.is_some() || self.cleanup.compaction.is_some()
    }

    /// Returns the retention policy if it has a limit at which individual entries expire. Without retention,
    /// acknowledged entries are deleted with their whole ledger.
    pub fn retention_limits(&self) -> Option<Retention> {
        let Retention { time, size_bytes } = self.retention;
        let keeps_nothing = time == Some(Duration::ZERO) || size_bytes == Some(0);
        let has_limit = time.is_some() || size_bytes.is_some();
        (has_limit && !keeps_nothing && !self.is_retention_lent && !self.is_retention_default)
            .then_some(self.retention)
    }

    /// Returns the lowest backlog age that triggers an action: the message TTL or the backlog age quota.
    pub fn shortest_age(&self) -> Option<Duration> {
        [self.message_ttl, self.age_quota.map(|quota| quota.age)].into_iter().flatten().min()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::values::Keeps;
    use super::*;

    fn object(value: Value) -> Map<String, Value> {
        value.as_object().cloned().expect("the value should be a JSON object")
    }

    #[test]
    fn an_inactive_topic_follows_its_policy_or_the_safe_default() {
        let none = Map::new();
        let inactive = |namespace: Value, topic: &Map<String, Value>| {
            TopicPolicies::new(&object(namespace), topic).inactive
        };
        assert_eq!(inactive(json!({}), &none), Some(Inactive::DEFAULT));
        let by_hand = json!({"autoTopicCreationOverride": {"allowAutoTopicCreation": false}});
        assert_eq!(
            inactive(by_hand, &none),
            None,
            "a topic that would not be auto-created again must not be deleted"
        );
        let rule = |is_on: bool, mode: &str| {
            json!({"inactive_topic_policies": {
                "deleteWhileInactive": is_on, "maxInactiveDurationSeconds": 5, "inactiveTopicDeleteMode": mode,
            }})
        };
        let after = Duration::from_secs(5);
        let expected = Some(Inactive { after, keeps: Keeps::Backlogs });
        assert_eq!(inactive(rule(true, "delete_when_subscriptions_caught_up"), &none), expected);
        assert_eq!(inactive(rule(false, "delete_when_no_subscriptions"), &none), None);
        let later = json!({"inactive_topic_policies": {"maxInactiveDurationSeconds": 5}});
        assert_eq!(
            inactive(later, &none),
            Some(Inactive { after, ..Inactive::DEFAULT }),
            "setting only a longer duration must not make more topics deletable"
        );
        let own = object(rule(true, "delete_when_no_subscriptions"));
        assert_eq!(inactive(json!({}), &own), Some(Inactive { after, keeps: Keeps::Subscriptions }));
    }

    #[test]
    fn pulsars_record_is_understood_and_the_topics_own_policies_win() {
        let namespace = object(json!({
            "retention_policies": {"retentionTimeInMinutes": 10, "retentionSizeInMB": -1},
            "message_ttl_in_seconds": 30,
            "backlog_quota_map": {
                "destination_storage": {"limitSize": 1000, "limitTime": -1, "policy": "producer_exception"},
                "message_age": {"limitSize": -1, "limitTime": 60, "policy": "consumer_backlog_eviction"},
            },
            "max_producers_per_topic": 0,
            "max_unacked_messages_per_consumer": 0,
            "deduplicationEnabled": true,
        }));
        let topic = object(json!({
            "message_ttl_in_seconds": 5,
            "max_consumers_per_topic": 2,
            "backlog_quota_map": {"destination_storage": {"limit": 7, "policy": "producer_request_hold"}},
        }));
        let expected = TopicPolicies {
            retention: Retention { time: Some(Duration::from_secs(600)), size_bytes: None },
            has_retention: true,
            message_ttl: Some(Duration::from_secs(5)),
            storage_quota: Some(StorageQuota { bytes: 7, action: QuotaAction::HoldProducers }),
            age_quota: Some(AgeQuota { age: Duration::from_secs(60), action: QuotaAction::Evict }),
            deduplication: true,
            consumers_max: Some(2),
            unacked_per_consumer: Some(u32::MAX),
            // A topic with its own policies is not deleted by default.
            inactive: None,
            ..TopicPolicies::default()
        };
        assert_eq!(TopicPolicies::new(&namespace, &topic), expected);
        assert_eq!(expected.shortest_age(), Some(Duration::from_secs(5)));
        assert_eq!(expected.expiry(), Some(Duration::from_secs(5)));
    }

    /// Regression test: a quota with a quoted number was stored and shown, but had no effect.
    #[test]
    fn numbers_may_stand_in_quotes() {
        let policies = |number: fn(i64) -> Value| {
            let namespace = json!({
                "retention_policies": {"retentionTimeInMinutes": number(10), "retentionSizeInMB": number(-1)},
                "backlog_quota_map": {
                    "destination_storage": {"limit": number(10240), "policy": "producer_request_hold"},
                    "message_age": {"limitTime": number(60), "policy": "producer_exception"},
                },
                "delayed_delivery_policies": {"active": true, "maxDeliveryDelayInMillis": number(5)},
                "persistence": {
                    "bookkeeperEnsemble": number(3), "bookkeeperWriteQuorum": number(2), "bookkeeperAckQuorum": number(2)
                },
            });
            TopicPolicies::new(&object(namespace), &Map::new())
        };
        let expected = policies(|number| json!(number));
        assert!(
            expected.storage_quota.is_some() && expected.quorums.is_some() && expected.delay_max.is_some()
        );
        assert_eq!(policies(|number| json!(number.to_string())), expected);
    }
}
