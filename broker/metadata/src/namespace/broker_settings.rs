//! Implements dynamic configuration: settings that operators change at runtime, under Pulsar's names. Most of
//! them are defaults for policies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::LazyLock;

use futures::future::try_join;
use magnetar_broker_topic::dispatch::Limits;
use magnetar_broker_topic::policies::limits;
use magnetar_common::layout;
use magnetar_common::metadata::Version;
use magnetar_common::topic_name::NamespaceName;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::SYSTEM_TENANT;
use super::error::StoreError;
use super::policies::{BY_CLUSTER, Policies};
use super::store::NamespaceStore;

/// The name of the setting that limits a broker's concurrent lookups.
pub const LOOKUPS: &str = "maxConcurrentLookupRequest";

const RETENTION_SIZE: &str = "defaultRetentionSizeInMB";
const RETENTION_TIME: &str = "defaultRetentionTimeInMinutes";
/// The names of the settings for how long a topic without a subscription and a retention policy keeps its messages.
pub const UNREAD_TIME: &str = "unreadRetentionTimeInMinutes";
const UNREAD_SIZE: &str = "unreadRetentionSizeInMB";

/// The key of the defaults with which the cluster was installed. An upgraded cluster has none, and keeps its behaviour.
pub(super) const INSTALLED_DEFAULTS: &str = "/magnetar/installed-defaults";

/// The settings whose defaults differ in a new installation.
pub(super) const NEW_DEFAULTS: [(&str, &str); 1] = [(UNREAD_TIME, "10080")];

/// The type of a setting's value.
#[derive(Clone, Copy)]
enum Kind {
    Flag,
    Number,
    /// A positive number of partitions.
    Count,
    /// One of the listed strings. The first is the default.
    OneOf(&'static [&'static str]),
}

const MODES: Kind = Kind::OneOf(&["delete_when_no_subscriptions", "delete_when_subscriptions_caught_up"]);
const TYPES: Kind = Kind::OneOf(&["non-partitioned", "partitioned"]);
const ACTIONS: Kind =
    Kind::OneOf(&["producer_request_hold", "producer_exception", "consumer_backlog_eviction"]);

/// The dynamic settings. Each entry holds the name, the value type, and the path in a namespace's record of
/// the policy that it is the default for (empty if there is none).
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
    (RETENTION_SIZE, Kind::Number, "retention_policies/retentionSizeInMB"),
    (RETENTION_TIME, Kind::Number, "retention_policies/retentionTimeInMinutes"),
    ("dispatchThrottlingRatePerSubscriptionInByte", Kind::Number, "subscriptionDispatchRate/dispatchThrottlingRateInByte"),
    ("dispatchThrottlingRatePerSubscriptionInMsg", Kind::Number, "subscriptionDispatchRate/dispatchThrottlingRateInMsg"),
    ("dispatchThrottlingRatePerTopicInByte", Kind::Number, "topicDispatchRate/dispatchThrottlingRateInByte"),
    ("dispatchThrottlingRatePerTopicInMsg", Kind::Number, "topicDispatchRate/dispatchThrottlingRateInMsg"),
    ("isAllowAutoUpdateSchemaEnabled", Kind::Flag, "is_allow_auto_update_schema"),
    ("isSchemaValidationEnforced", Kind::Flag, "schema_validation_enforced"),
    ("maxPublishRatePerTopicInBytes", Kind::Number, "publishMaxMessageRate/publishThrottlingRateInByte"),
    ("maxPublishRatePerTopicInMessages", Kind::Number, "publishMaxMessageRate/publishThrottlingRateInMsg"),
    ("subscribeRatePeriodPerConsumerInSecond", Kind::Number, "clusterSubscribeRate/ratePeriodInSecond"),
    ("subscribeThrottlingRatePerConsumer", Kind::Number, "clusterSubscribeRate/subscribeThrottlingRatePerConsumer"),
    ("subscriptionExpirationTimeMinutes", Kind::Number, "subscription_expiration_time_minutes"),
    ("ttlDurationDefaultInSeconds", Kind::Number, "message_ttl_in_seconds"),
    (UNREAD_SIZE, Kind::Number, "unread_retention/retentionSizeInMB"),
    (UNREAD_TIME, Kind::Number, "unread_retention/retentionTimeInMinutes"),
];

/// Returns the [`SETTINGS`], and the default of each limit in the table of policies.
fn settings() -> &'static [(&'static str, Kind, &'static str)] {
    static ALL: LazyLock<Vec<(&str, Kind, &str)>> = LazyLock::new(|| {
        let defaults = limits().map(|policy| (policy.namespace_path, Kind::Number, policy.property));
        SETTINGS.iter().copied().chain(defaults).collect()
    });
    &ALL
}

/// The policies that limit a tenant, or that discard or keep its messages. Their broker-level defaults do not apply to
/// the system tenant, and neither do those of the table's limits.
const LIMITS: [&str; 8] = [
    "backlog_quota_map",
    "clusterSubscribeRate",
    "message_ttl_in_seconds",
    "publishMaxMessageRate",
    "subscriptionDispatchRate",
    "subscription_expiration_time_minutes",
    "topicDispatchRate",
    "unread_retention",
];

/// Returns the value that applies while a setting is unset.
fn default_text(name: &str, kind: Kind) -> String {
    let limits = Limits::default();
    match (name, kind) {
        (LOOKUPS, _) => "50000".into(),
        (UNREAD_SIZE, _) => "-1".into(),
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
    /// Parses a setting's text into JSON. Returns `None` if the text is not valid for this type.
    fn parse(self, text: &str) -> Option<Value> {
        match self {
            Kind::Flag => text.parse::<bool>().ok().map(Value::from),
            Kind::Number => text.parse::<i64>().ok().filter(|number| *number >= -1).map(Value::from),
            Kind::Count => text.parse::<u32>().ok().filter(|number| *number > 0).map(Value::from),
            Kind::OneOf(values) => values.contains(&text).then(|| text.into()),
        }
    }

    fn describe(self) -> String {
        match self {
            Kind::Flag => "true or false".into(),
            Kind::Number => "an integer of at least -1".into(),
            Kind::Count => "an integer of at least 1".into(),
            Kind::OneOf(values) => format!("one of {}", values.join(", ")),
        }
    }
}

/// The dynamic settings that are set, including unknown ones that are stored in the same record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BrokerSettings {
    texts: BTreeMap<String, String>,
}

impl BrokerSettings {
    /// Returns the names of all settings that can be changed at runtime.
    pub fn names() -> Vec<&'static str> {
        let mut names: Vec<&str> = settings().iter().map(|(name, ..)| *name).collect();
        names.sort_unstable();
        names.dedup();
        names
    }

    /// Returns the setting's value if it is set to a positive number.
    pub fn limit(&self, name: &str) -> Option<usize> {
        self.texts.get(name)?.parse().ok().filter(|number| *number > 0)
    }

    /// Returns every known setting with its effective value. The result is for display only, because an
    /// explicitly set inactivity rule deletes more topics than the default rule does.
    pub fn with_defaults(&self) -> BrokerSettings {
        let in_force = |&(name, kind, _): &(&str, Kind, &str)| {
            let set = self.text(name).filter(|text| kind.parse(text).is_some());
            (name.to_owned(), set.map_or_else(|| default_text(name, kind), str::to_owned))
        };
        BrokerSettings { texts: settings().iter().map(in_force).collect() }
    }

    /// Returns a setting's text. If only one limit of the default retention is set, the other is unlimited, because a
    /// limit of 0 would delete the messages that the operator wants to keep.
    fn text(&self, name: &str) -> Option<&str> {
        if let Some(text) = self.texts.get(name) {
            return Some(text);
        }
        let other = match name {
            RETENTION_SIZE => RETENTION_TIME,
            RETENTION_TIME => RETENTION_SIZE,
            _ => return None,
        };
        let limit = Kind::Number.parse(self.texts.get(other)?)?;
        (limit != 0).then_some("-1")
    }

    pub fn into_texts(self) -> BTreeMap<String, String> {
        self.texts
    }

    fn without_limits(&self) -> BrokerSettings {
        let mut texts = self.texts.clone();
        for (name, _, path) in settings() {
            if path.split('/').next().is_some_and(|property| {
                LIMITS.contains(&property) || limits().any(|policy| policy.property == property)
            }) {
                texts.remove(*name);
            }
        }
        BrokerSettings { texts }
    }

    /// Fills unset policies with the defaults from these settings. `cluster` is the key for policies that
    /// have one value per cluster.
    pub fn complete(&self, policies: &mut Policies, cluster: &str) {
        let mut defaults = Map::new();
        for (name, kind, path) in settings().iter().filter(|(_, _, path)| !path.is_empty()) {
            let Some(value) = self.text(name).and_then(|text| kind.parse(text)) else { continue };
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
        // If only some fields of these policies are set, the other fields get Pulsar's defaults.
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

/// Sets the policy if it is unset. A value that cannot be deserialized was written by another program, and is
/// ignored.
fn fill<T: DeserializeOwned>(policy: &mut Option<T>, value: Value) {
    if policy.is_none() {
        *policy = serde_json::from_value(value).ok();
    }
}

/// Merges the fields of `value` into a policy object, without overwriting existing fields.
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

fn check_setting(name: &str, text: Option<&str>) -> Result<(), StoreError> {
    let found = settings().iter().find(|(setting, ..)| *setting == name);
    let Some((_, kind, _)) = found else {
        let text = format!(
            "{name} is not a dynamic setting; list-dynamic-config shows the settings that can be \
                 changed at runtime"
        );
        return Err(StoreError::Invalid(text));
    };
    if text.is_some_and(|text| kind.parse(text).is_none()) {
        return Err(StoreError::Invalid(format!("{name} must be {}", kind.describe())));
    }
    Ok(())
}

fn put_setting(texts: &mut BTreeMap<String, String>, name: &str, text: Option<&str>) {
    match text {
        Some(text) => drop(texts.insert(name.to_owned(), text.to_owned())),
        None => drop(texts.remove(name)),
    }
}

impl NamespaceStore {
    /// Returns the current dynamic settings. The result is cached until the next policy change.
    #[magnetar_common::boxed]
    pub async fn broker_settings(&self) -> Result<Arc<BrokerSettings>, StoreError> {
        let changes = self.policy_changes().count();
        let cached = self.settings.lock().clone();
        if let Some((_, settings)) = cached.filter(|(at, _)| *at == changes) {
            return Ok(settings);
        }
        let settings = Arc::new(self.read_broker_settings(|_| {}).await?);
        let mut cached = self.settings.lock();
        *cached = Some((changes, Arc::clone(&settings)));
        Ok(settings)
    }

    /// Returns the settings that would apply after [`Self::set_broker_setting`], or its refusal. It changes nothing.
    #[magnetar_common::boxed]
    pub async fn broker_settings_after(
        &self,
        name: &str,
        text: Option<&str>,
    ) -> Result<BrokerSettings, StoreError> {
        check_setting(name, text)?;
        self.read_broker_settings(|stored| put_setting(stored, name, text)).await
    }

    async fn read_broker_settings(
        &self,
        edit_stored: impl FnOnce(&mut BTreeMap<String, String>),
    ) -> Result<BrokerSettings, StoreError> {
        let read = |key| self.records.get::<BTreeMap<String, String>>(key);
        let (installed, stored) =
            try_join(read(INSTALLED_DEFAULTS), read(layout::DYNAMIC_CONFIGURATION)).await?;
        let mut stored = stored.unwrap_or_default();
        edit_stored(&mut stored);
        let mut texts = installed.unwrap_or_default();
        texts.extend((*self.started_with).clone());
        texts.extend(stored);
        Ok(BrokerSettings { texts })
    }

    /// Returns the settings that operators have set, without defaults. Despite its name, this function only
    /// reads.
    #[magnetar_common::boxed]
    pub async fn set_broker_settings(&self) -> Result<BTreeMap<String, String>, StoreError> {
        Ok(self.records.get(layout::DYNAMIC_CONFIGURATION).await?.unwrap_or_default())
    }

    /// Changes a dynamic setting for all brokers. `None` restores the default.
    #[magnetar_common::boxed]
    pub async fn set_broker_setting(&self, name: &str, text: Option<&str>) -> Result<(), StoreError> {
        check_setting(name, text)?;
        let change = |texts: &mut BTreeMap<String, String>| {
            put_setting(texts, name, text);
            Ok(())
        };
        let what = "the dynamic broker configuration";
        self.records.upsert(layout::DYNAMIC_CONFIGURATION, what, change).await.map(drop)
    }

    /// Returns the namespace's effective policies: its own, with unset ones filled from the broker settings.
    #[magnetar_common::boxed]
    pub async fn policies_in_force(&self, name: &NamespaceName) -> Result<Option<Policies>, StoreError> {
        Ok(self.versioned_policies_in_force(name).await?.map(|(policies, _)| policies))
    }

    /// Works like [`Self::policies_in_force`], and also returns the version of the namespace's record.
    #[magnetar_common::boxed]
    pub async fn versioned_policies_in_force(
        &self,
        name: &NamespaceName,
    ) -> Result<Option<(Policies, Version)>, StoreError> {
        let found = self.records.read::<Policies>(&layout::namespace(name)).await?;
        let Some((mut policies, version)) = found else { return Ok(None) };
        let mut settings = self.broker_settings().await?;
        if name.tenant() == SYSTEM_TENANT {
            settings = Arc::new(settings.without_limits());
        }
        let cluster = self.own_cluster().unwrap_or_default();
        settings.complete(&mut policies, cluster);
        Ok(Some((policies, version)))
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
    fn a_setting_applies_where_the_namespace_has_no_policy() {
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
    fn one_limit_of_the_default_retention_leaves_the_other_unlimited() {
        for (name, time, size) in [(RETENTION_TIME, 30, -1), (RETENTION_SIZE, -1, 30)] {
            let mut policies = Policies::default();
            settings(&[(name, "30")]).complete(&mut policies, "here");
            let expected = json!({"retentionTimeInMinutes": time, "retentionSizeInMB": size});
            assert_eq!(policies.others["retention_policies"], expected);
        }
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
        assert_eq!(
            completed("defaultNumPartitions", "-1"),
            Policies::default(),
            "an invalid number is ignored"
        );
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
