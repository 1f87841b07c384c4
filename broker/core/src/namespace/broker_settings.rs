//! Dynamic configuration: settings that operators change while brokers run, under Pulsar's names. Most are the defaults of policies.

use std::collections::BTreeMap;
use std::sync::Arc;

use magnetar_broker_topic::dispatch::Limits;
use magnetar_common::layout;
use magnetar_common::topic_name::NamespaceName;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::bootstrap::SYSTEM_TENANT;
use super::error::StoreError;
use super::policies::{BY_CLUSTER, Policies};
use super::store::NamespaceStore;

/// Limits the lookups that a broker answers at a time.
pub const LOOKUPS: &str = "maxConcurrentLookupRequest";

/// What a value may be.
#[derive(Clone, Copy)]
enum Kind {
    Flag,
    Number,
    /// Of partitions.
    Count,
    /// The first value is the default.
    OneOf(&'static [&'static str]),
}

const MODES: Kind = Kind::OneOf(&["delete_when_no_subscriptions", "delete_when_subscriptions_caught_up"]);
const TYPES: Kind = Kind::OneOf(&["non-partitioned", "partitioned"]);
const ACTIONS: Kind =
    Kind::OneOf(&["producer_request_hold", "producer_exception", "consumer_backlog_eviction"]);

/// A setting, its kind, and where a namespace's record holds the policy that it is the default of (empty: of none).
#[rustfmt::skip]
const SETTINGS: &[(&str, Kind, &str)] = &[
    (LOOKUPS, Kind::Number, ""),
    ("allowAutoSubscriptionCreation", Kind::Flag, "autoSubscriptionCreationOverride/allowAutoSubscriptionCreation"),
    ("allowAutoTopicCreation", Kind::Flag, "autoTopicCreationOverride/allowAutoTopicCreation"),
    ("allowAutoTopicCreationType", TYPES, "autoTopicCreationOverride/topicType"),
    ("backlogQuotaDefaultLimitBytes", Kind::Number, "backlog_quota_map/destination_storage/limitSize"),
    ("backlogQuotaDefaultLimitSecond", Kind::Number, "backlog_quota_map/message_age/limitTime"),
    ("backlogQuotaDefaultRetentionPolicy", ACTIONS, "backlog_quota_map/destination_storage/policy"),
    ("backlogQuotaDefaultRetentionPolicy", ACTIONS, "backlog_quota_map/message_age/policy"),
    ("brokerDeduplicationEnabled", Kind::Flag, "deduplicationEnabled"),
    ("brokerDeleteInactiveTopicsEnabled", Kind::Flag, "inactive_topic_policies/deleteWhileInactive"),
    ("brokerDeleteInactiveTopicsMaxInactiveDurationSeconds", Kind::Number, "inactive_topic_policies/maxInactiveDurationSeconds"),
    ("brokerDeleteInactiveTopicsMode", MODES, "inactive_topic_policies/inactiveTopicDeleteMode"),
    ("defaultNumPartitions", Kind::Count, "autoTopicCreationOverride/defaultNumPartitions"),
    ("defaultRetentionSizeInMB", Kind::Number, "retention_policies/retentionSizeInMB"),
    ("defaultRetentionTimeInMinutes", Kind::Number, "retention_policies/retentionTimeInMinutes"),
    ("dispatchThrottlingRatePerSubscriptionInByte", Kind::Number, "subscriptionDispatchRate/dispatchThrottlingRateInByte"),
    ("dispatchThrottlingRatePerSubscriptionInMsg", Kind::Number, "subscriptionDispatchRate/dispatchThrottlingRateInMsg"),
    ("dispatchThrottlingRatePerTopicInByte", Kind::Number, "topicDispatchRate/dispatchThrottlingRateInByte"),
    ("dispatchThrottlingRatePerTopicInMsg", Kind::Number, "topicDispatchRate/dispatchThrottlingRateInMsg"),
    ("isAllowAutoUpdateSchemaEnabled", Kind::Flag, "is_allow_auto_update_schema"),
    ("isSchemaValidationEnforced", Kind::Flag, "schema_validation_enforced"),
    ("maxConsumersPerSubscription", Kind::Number, "max_consumers_per_subscription"),
    ("maxConsumersPerTopic", Kind::Number, "max_consumers_per_topic"),
    ("maxProducersPerTopic", Kind::Number, "max_producers_per_topic"),
    ("maxPublishRatePerTopicInBytes", Kind::Number, "publishMaxMessageRate/publishThrottlingRateInByte"),
    ("maxPublishRatePerTopicInMessages", Kind::Number, "publishMaxMessageRate/publishThrottlingRateInMsg"),
    ("maxSubscriptionsPerTopic", Kind::Number, "max_subscriptions_per_topic"),
    ("maxTopicsPerNamespace", Kind::Number, "max_topics_per_namespace"),
    ("maxUnackedMessagesPerConsumer", Kind::Number, "max_unacked_messages_per_consumer"),
    ("maxUnackedMessagesPerSubscription", Kind::Number, "max_unacked_messages_per_subscription"),
    ("subscribeRatePeriodPerConsumerInSecond", Kind::Number, "clusterSubscribeRate/ratePeriodInSecond"),
    ("subscribeThrottlingRatePerConsumer", Kind::Number, "clusterSubscribeRate/subscribeThrottlingRatePerConsumer"),
    ("subscriptionExpirationTimeMinutes", Kind::Number, "subscription_expiration_time_minutes"),
    ("ttlDurationDefaultInSeconds", Kind::Number, "message_ttl_in_seconds"),
];

/// The policies that limit a tenant or discard its messages. Their defaults do not apply to the system's tenant.
const LIMITS: [&str; 14] = [
    "backlog_quota_map",
    "clusterSubscribeRate",
    "max_consumers_per_subscription",
    "max_consumers_per_topic",
    "max_producers_per_topic",
    "max_subscriptions_per_topic",
    "max_topics_per_namespace",
    "max_unacked_messages_per_consumer",
    "max_unacked_messages_per_subscription",
    "message_ttl_in_seconds",
    "publishMaxMessageRate",
    "subscriptionDispatchRate",
    "subscription_expiration_time_minutes",
    "topicDispatchRate",
];

/// Returns the value that holds while a setting is unset.
fn default_text(name: &str, kind: Kind) -> String {
    let limits = Limits::default();
    match (name, kind) {
        (LOOKUPS, _) => "50000".into(),
        ("allowAutoSubscriptionCreation" | "allowAutoTopicCreation", _) => "true".into(),
        ("brokerDeleteInactiveTopicsEnabled" | "isAllowAutoUpdateSchemaEnabled", _) => "true".into(),
        ("backlogQuotaDefaultLimitBytes" | "backlogQuotaDefaultLimitSecond", _) => "-1".into(),
        ("brokerDeleteInactiveTopicsMaxInactiveDurationSeconds", _) => "60".into(),
        ("maxUnackedMessagesPerConsumer", _) => limits.unacked_per_consumer.to_string(),
        ("maxUnackedMessagesPerSubscription", _) => limits.unacked_per_subscription.to_string(),
        ("subscribeRatePeriodPerConsumerInSecond", _) => "30".into(),
        (_, Kind::Flag) => "false".into(),
        (_, Kind::Number) => "0".into(),
        (_, Kind::Count) => "1".into(),
        (_, Kind::OneOf(values)) => values[0].into(),
    }
}

impl Kind {
    /// As JSON, if it may be that.
    fn parse(self, text: &str) -> Option<Value> {
        match self {
            Kind::Flag => text.parse::<bool>().ok().map(Value::from),
            Kind::Number => text.parse::<i64>().ok().filter(|number| *number >= -1).map(Value::from),
            Kind::Count => text.parse::<u32>().ok().filter(|number| *number > 0).map(Value::from),
            Kind::OneOf(values) => values.contains(&text).then(|| text.into()),
        }
    }

    fn called(self) -> String {
        match self {
            Kind::Flag => "true or false".into(),
            Kind::Number => "a whole number from -1".into(),
            Kind::Count => "a whole number from 1".into(),
            Kind::OneOf(values) => format!("one of {}", values.join(", ")),
        }
    }
}

/// The settings that are set, and unknown ones of the same record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BrokerSettings {
    texts: BTreeMap<String, String>,
}

impl BrokerSettings {
    /// Every setting that can be changed.
    pub fn names() -> Vec<&'static str> {
        let mut names: Vec<&str> = SETTINGS.iter().map(|(name, ..)| *name).collect();
        names.dedup();
        names
    }

    /// A number that is positive.
    pub fn limit(&self, name: &str) -> Option<usize> {
        self.texts.get(name)?.parse().ok().filter(|number| *number > 0)
    }

    /// Returns every known setting with the value in force. The result is for display only: an inactivity rule that is set
    /// deletes more topics than the default rule does.
    pub fn with_defaults(&self) -> BrokerSettings {
        let in_force = |&(name, kind, _): &(&str, Kind, &str)| {
            let set = self.texts.get(name).filter(|text| kind.parse(text).is_some());
            (name.to_owned(), set.cloned().unwrap_or_else(|| default_text(name, kind)))
        };
        BrokerSettings { texts: SETTINGS.iter().map(in_force).collect() }
    }

    pub fn into_texts(self) -> BTreeMap<String, String> {
        self.texts
    }

    fn without_limits(&self) -> BrokerSettings {
        let mut texts = self.texts.clone();
        for (name, _, path) in SETTINGS {
            if path.split('/').next().is_some_and(|property| LIMITS.contains(&property)) {
                texts.remove(*name);
            }
        }
        BrokerSettings { texts }
    }

    /// Sets the policies that are unset. `cluster`: whose value it is, where a record holds one for each.
    pub fn complete(&self, policies: &mut Policies, cluster: &str) {
        let mut defaults = Map::new();
        for (name, kind, path) in SETTINGS.iter().filter(|(_, _, path)| !path.is_empty()) {
            let Some(value) = self.texts.get(*name).and_then(|text| kind.parse(text)) else { continue };
            let mut parts = path.split('/').peekable();
            let mut place = &mut defaults;
            while let Some(part) = parts.next() {
                if parts.peek().is_none() {
                    place.insert(part.to_owned(), value);
                    break;
                }
                let Value::Object(next) = place.entry(part).or_insert_with(|| json!({})) else { break };
                place = next;
            }
        }
        // Pulsar's defaults where only a part of these is set.
        for (property, part, value) in [
            ("autoTopicCreationOverride", "allowAutoTopicCreation", json!(true)),
            ("clusterSubscribeRate", "ratePeriodInSecond", json!(30)),
        ] {
            if let Some(Value::Object(parts)) = defaults.get_mut(property) {
                parts.entry(part).or_insert(value);
            }
        }
        for (property, value) in defaults {
            match property.as_str() {
                "autoTopicCreationOverride" => fill(&mut policies.auto_topic_creation, value),
                "autoSubscriptionCreationOverride" => fill(&mut policies.auto_subscription_creation, value),
                "backlog_quota_map" => join(policies, property, value),
                name if BY_CLUSTER.contains(&name) => join(policies, property, json!({ cluster: value })),
                _ => drop(policies.others.entry(property).or_insert(value)),
            }
        }
    }
}

/// A value that does not fit was written by another program, and is ignored.
fn fill<T: DeserializeOwned>(policy: &mut Option<T>, value: Value) {
    if policy.is_none() {
        *policy = serde_json::from_value(value).ok();
    }
}

/// Adds the parts of an object that are not there yet.
fn join(policies: &mut Policies, property: String, value: Value) {
    let (there, Value::Object(parts)) = (policies.others.entry(property).or_insert(Value::Null), value)
    else {
        return;
    };
    if there.is_null() {
        *there = json!({});
    }
    let Value::Object(there) = there else { return };
    for (name, part) in parts {
        there.entry(name).or_insert(part);
    }
}

impl NamespaceStore {
    /// The settings as stored now, or as they were read since the last change.
    pub async fn broker_settings(&self) -> Result<Arc<BrokerSettings>, StoreError> {
        let changes = self.policy_changes().count();
        let remembered = self.settings.lock().clone();
        if let Some((_, settings)) = remembered.filter(|(at, _)| *at == changes) {
            return Ok(settings);
        }
        let stored: Option<BTreeMap<String, String>> =
            self.records.get(layout::DYNAMIC_CONFIGURATION).await?;
        let mut texts = (*self.started_with).clone();
        texts.extend(stored.unwrap_or_default());
        let settings = Arc::new(BrokerSettings { texts });
        let mut remembered = self.settings.lock();
        *remembered = Some((changes, Arc::clone(&settings)));
        Ok(settings)
    }

    /// What operators have set.
    pub async fn set_broker_settings(&self) -> Result<BTreeMap<String, String>, StoreError> {
        Ok(self.records.get(layout::DYNAMIC_CONFIGURATION).await?.unwrap_or_default())
    }

    /// Changes a setting of all brokers, or with `None` gives back its default.
    pub async fn set_broker_setting(&self, name: &str, text: Option<&str>) -> Result<(), StoreError> {
        let found = SETTINGS.iter().find(|(setting, ..)| *setting == name);
        let Some((_, kind, _)) = found else {
            let text = format!(
                "{name} is no setting that can be changed while brokers run; see list-dynamic-config"
            );
            return Err(StoreError::Invalid(text));
        };
        if text.is_some_and(|text| kind.parse(text).is_none()) {
            return Err(StoreError::Invalid(format!("{name} is {}", kind.called())));
        }
        let change = |texts: &mut BTreeMap<String, String>| {
            match text {
                Some(text) => drop(texts.insert(name.to_owned(), text.to_owned())),
                None => drop(texts.remove(name)),
            }
            Ok(())
        };
        let what = "the settings of brokers";
        self.records.upsert(layout::DYNAMIC_CONFIGURATION, what, change).await.map(drop)
    }

    /// The namespace's policies, completed by the brokers' settings.
    pub async fn policies_in_force(&self, name: &NamespaceName) -> Result<Option<Policies>, StoreError> {
        let Some(mut policies) = self.namespace(name).await? else { return Ok(None) };
        let mut settings = self.broker_settings().await?;
        if name.tenant() == SYSTEM_TENANT {
            settings = Arc::new(settings.without_limits());
        }
        let cluster = self.own_cluster().unwrap_or_default();
        settings.complete(&mut policies, cluster);
        Ok(Some(policies))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(pairs: &[(&str, &str)]) -> BrokerSettings {
        let texts = pairs.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect();
        BrokerSettings { texts }
    }

    #[test]
    fn a_setting_holds_where_a_namespace_says_nothing() {
        let settings = settings(&[
            ("ttlDurationDefaultInSeconds", "60"),
            ("maxProducersPerTopic", "5"),
            ("allowAutoTopicCreation", "false"),
            ("dispatchThrottlingRatePerTopicInMsg", "10"),
            ("backlogQuotaDefaultLimitBytes", "1000"),
            ("backlogQuotaDefaultRetentionPolicy", "producer_exception"),
            ("somethingOfAnApacheBroker", "7"),
        ]);
        let own = json!({
            "max_producers_per_topic": 2,
            "backlog_quota_map": {"message_age": {"limitTime": 3, "policy": "producer_request_hold"}},
        });
        let mut policies: Policies = serde_json::from_value(own).expect("policies");
        settings.complete(&mut policies, "here");
        let record = serde_json::to_value(&policies).expect("JSON");
        assert_eq!(record["message_ttl_in_seconds"], 60);
        assert_eq!(record["max_producers_per_topic"], 2);
        assert_eq!(record["autoTopicCreationOverride"]["allowAutoTopicCreation"], false);
        assert_eq!(record["topicDispatchRate"]["here"]["dispatchThrottlingRateInMsg"], 10);
        assert_eq!(record["backlog_quota_map"]["message_age"]["limitTime"], 3);
        let storage = json!({"limitSize": 1000, "policy": "producer_exception"});
        assert_eq!(record["backlog_quota_map"]["destination_storage"], storage);
        assert_eq!(record.get("somethingOfAnApacheBroker"), None);
    }

    #[test]
    fn a_part_of_a_policy_leaves_the_rest_as_it_is_in_pulsar() {
        let completed = |name: &str, text: &str| {
            let mut policies = Policies::default();
            settings(&[(name, text)]).complete(&mut policies, "here");
            policies
        };
        for (name, text) in [("defaultNumPartitions", "4"), ("allowAutoTopicCreationType", "partitioned")] {
            let rule = completed(name, text).auto_topic_creation.expect("a rule");
            assert!(rule.allow_auto_topic_creation, "{name}");
        }
        assert_eq!(completed("defaultNumPartitions", "-1"), Policies::default(), "no such number");
        let rate = &completed("subscribeThrottlingRatePerConsumer", "5").others["clusterSubscribeRate"];
        assert_eq!(rate["here"]["ratePeriodInSecond"], 30);
    }

    #[test]
    fn nothing_set_changes_nothing() {
        let mut policies = Policies::default();
        BrokerSettings::default().complete(&mut policies, "here");
        assert_eq!(policies, Policies::default());
    }
}
