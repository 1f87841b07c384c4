//! Defines after how many redeliveries a message moves to a dead-letter topic, and to which one.

use std::collections::BTreeMap;

use magnetar_common::topic_name::{TopicName, encode};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// Name of the policy record property that holds the dead-letter policy for all subscriptions.
pub const DEAD_LETTER_POLICY: &str = "magnetar_dead_letter_policy";

/// Name of the topic policy property that holds per-subscription dead-letter policies, keyed by subscription
/// name.
pub const DEAD_LETTER_POLICIES: &str = "magnetar_subscription_dead_letter_policies";

/// Suffix of the default dead-letter topic name, the same that Pulsar's clients use.
const SUFFIX: &str = "-DLQ";

/// A broker-side dead-letter policy. The field names match the `DeadLetterPolicy` of Pulsar's clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct DeadLetterPolicy {
    /// Maximum number of redeliveries after the first delivery. One more redelivery request moves the message
    /// to the dead-letter topic.
    pub max_redeliver_count: u32,
    /// The dead-letter topic. The default is `{topic}-{subscription}-DLQ`, where `{topic}` has no partition
    /// suffix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dead_letter_topic: Option<TopicText>,
}

/// A validated name of a regular topic, serialised as a string.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
#[schemars(inline)]
pub struct TopicText(pub TopicName);

impl TryFrom<String> for TopicText {
    type Error = magnetar_common::topic_name::InvalidName;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Ok(TopicText(TopicName::regular(&text)?))
    }
}

impl From<TopicText> for String {
    fn from(TopicText(name): TopicText) -> Self {
        name.to_string()
    }
}

/// The dead-letter policies of a topic's subscriptions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeadLetterPolicies {
    of_all: Option<DeadLetterPolicy>,
    of_subscriptions: BTreeMap<String, DeadLetterPolicy>,
}

impl DeadLetterPolicies {
    /// Reads the dead-letter policies. The topic's record overrides the namespace's, and invalid values are
    /// ignored.
    pub fn new(namespace: &Map<String, Value>, topic: &Map<String, Value>) -> Self {
        let parse = |value: &Value| serde_json::from_value(value.clone()).ok();
        let of_all = topic.get(DEAD_LETTER_POLICY).or_else(|| namespace.get(DEAD_LETTER_POLICY));
        let single = topic.get(DEAD_LETTER_POLICIES).and_then(Value::as_object);
        DeadLetterPolicies {
            of_all: of_all.and_then(parse),
            of_subscriptions: single
                .into_iter()
                .flatten()
                .filter_map(|(name, value)| Some((name.clone(), parse(value)?)))
                .collect(),
        }
    }

    /// Returns whether any policy names this dead-letter topic.
    pub fn names(&self, target: &TopicName) -> bool {
        let mut named = self.of_all.iter().chain(self.of_subscriptions.values());
        named.any(|policy| {
            policy.dead_letter_topic.as_ref().is_some_and(|named| named.0.whole() == target.whole())
        })
    }

    /// Returns the subscription's redelivery limit and dead-letter topic, or `None` if there is no limit. A
    /// `-DLQ` topic has no dead-letter topic of its own unless the policy names one.
    pub fn of(&self, topic: &str, subscription: &str) -> Option<(u32, TopicName)> {
        let policy = self.of_subscriptions.get(subscription).or(self.of_all.as_ref())?;
        let topic: TopicName = topic.parse().ok()?;
        let base = topic.whole();
        let target = match &policy.dead_letter_topic {
            Some(TopicText(target)) => target.clone(),
            None if base.local().ends_with(SUFFIX) => return None,
            None => default_of(&base, subscription)?,
        };
        (target.whole() != base).then_some((policy.max_redeliver_count, target))
    }
}

/// Returns the dead-letter topic of a subscription whose policy names none.
pub fn default_dead_letter_topic(topic: &str, subscription: &str) -> Option<TopicName> {
    default_of(&topic.parse::<TopicName>().ok()?.whole(), subscription)
}

fn default_of(whole: &TopicName, subscription: &str) -> Option<TopicName> {
    let named = |subscription: &str| format!("{whole}-{subscription}{SUFFIX}").parse().ok();
    named(subscription).or_else(|| named(&encode(subscription)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const TOPIC: &str = "persistent://public/default/t";

    fn object(value: Value) -> Map<String, Value> {
        value.as_object().cloned().expect("the value should be a JSON object")
    }

    fn of(namespace: Value, topic: Value, name: &str) -> Option<(u32, String)> {
        let policies = DeadLetterPolicies::new(&object(namespace), &object(topic));
        policies.of(name, "s").map(|(max, target)| (max, target.to_string()))
    }

    #[test]
    fn a_subscriptions_policy_wins_over_its_topics_and_that_over_the_namespaces() {
        let policy = |max: u32| json!({ "maxRedeliverCount": max });
        let namespace = json!({ DEAD_LETTER_POLICY: policy(1) });
        let default = Some(format!("{TOPIC}-s-DLQ"));
        let max = |topic: Value| of(namespace.clone(), topic, TOPIC);
        assert_eq!(max(json!({})), Some(1).zip(default.clone()));
        assert_eq!(max(json!({ DEAD_LETTER_POLICY: policy(2) })), Some(2).zip(default.clone()));
        let own = json!({ DEAD_LETTER_POLICY: policy(2), DEAD_LETTER_POLICIES: { "s": policy(3) } });
        assert_eq!(max(own), Some(3).zip(default));
        assert_eq!(of(json!({}), json!({}), TOPIC), None);
    }

    #[test]
    fn all_partitions_share_a_dead_letter_topic_and_dead_letters_stay_where_they_are() {
        let namespace = json!({ DEAD_LETTER_POLICY: { "maxRedeliverCount": 0 } });
        let target = of(namespace.clone(), json!({}), &format!("{TOPIC}-partition-3"));
        assert_eq!(target, Some((0, format!("{TOPIC}-s-DLQ"))));
        assert_eq!(of(namespace, json!({}), &format!("{TOPIC}-s-DLQ")), None);
        let itself = json!({ DEAD_LETTER_POLICY: { "maxRedeliverCount": 0, "deadLetterTopic": "t" } });
        assert_eq!(of(itself, json!({}), TOPIC), None);
    }

    #[test]
    fn invalid_dead_letter_policies_are_detected() {
        let parse = |value: Value| serde_json::from_value::<DeadLetterPolicy>(value).is_ok();
        assert!(parse(json!({ "maxRedeliverCount": 3, "deadLetterTopic": "public/default/d" })));
        assert!(!parse(json!({ "maxRedeliverCount": -1 })));
        assert!(!parse(json!({ "maxRedeliverCount": 3, "deadLetterTopic": "a/b" })));
        assert!(!parse(json!({ "maxRedelivery": 3 })));
    }
}
