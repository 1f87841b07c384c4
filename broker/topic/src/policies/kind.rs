//! What a policy may be set to. Pulsar's tools read records back into typed classes, so nothing else may be stored.

use serde::Deserialize;
use serde_json::Value;

use super::auto_scale::is_auto_scale;
use super::dead_letter::DeadLetterPolicy;
use super::entry_filters::are_entry_filters;
use super::read::quorums;

const DELETE_MODES: [&str; 2] = ["delete_when_no_subscriptions", "delete_when_subscriptions_caught_up"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A whole number that is not negative.
    Count,
    Flag,
    Text,
    List,
    Object,
    /// How long and how much is kept of what was consumed. 0 for one of the two alone would keep nothing.
    Retention,
    /// On how many bookies ledgers lie.
    Persistence,
    /// How much in a time.
    Rate,
    /// A [`DeadLetterPolicy`].
    DeadLetters,
    /// Names of the filters that a broker has.
    EntryFilters,
    /// When topics without clients are deleted.
    Inactive,
    /// Clusters that serve it: one.
    Clusters,
    /// A flag that is set by an empty body, too.
    Switch,
    /// When segments are split and merged.
    AutoScale,
}

impl Kind {
    pub fn fits(self, value: &Value) -> bool {
        match self {
            Kind::Count => value.is_u64(),
            Kind::Flag | Kind::Switch => value.is_boolean(),
            Kind::Text => value.is_string(),
            Kind::List => value.is_array(),
            Kind::Object => value.is_object(),
            Kind::Retention => {
                let is_none = |name: &str| value[name].as_i64().unwrap_or(0) == 0;
                value.is_object() && is_none("retentionTimeInMinutes") == is_none("retentionSizeInMB")
            }
            Kind::Persistence => quorums(value).is_some(),
            Kind::Rate => {
                value.as_object().is_some_and(|rate| rate.values().all(|v| v.is_i64() || v.is_boolean()))
            }
            Kind::AutoScale => is_auto_scale(value),
            Kind::DeadLetters => DeadLetterPolicy::deserialize(value).is_ok(),
            Kind::EntryFilters => are_entry_filters(value),
            Kind::Inactive => {
                let mode = value["inactiveTopicDeleteMode"].as_str().unwrap_or(DELETE_MODES[0]);
                let seconds = value["maxInactiveDurationSeconds"].as_u64();
                let is_on = value["deleteWhileInactive"].as_bool();
                DELETE_MODES.contains(&mode)
                    && is_on.is_some_and(|on| !on || seconds.is_some_and(|seconds| seconds > 0))
            }
            Kind::Clusters => value.as_array().is_some_and(|names| names.iter().all(Value::is_string)),
        }
    }

    /// For an operator who has set something else.
    pub fn description(self) -> &'static str {
        match self {
            Kind::Count => "a whole number from 0",
            Kind::Flag => "true or false",
            Kind::Text => "a JSON string",
            Kind::List => "a JSON array",
            Kind::Object => "a JSON object",
            Kind::Retention => {
                r#"{"retentionTimeInMinutes": 10, "retentionSizeInMB": -1}: -1 is no limit, and 0 for one of them alone keeps nothing"#
            }
            Kind::Persistence => {
                r#"{"bookkeeperEnsemble": 3, "bookkeeperWriteQuorum": 3, "bookkeeperAckQuorum": 2}, none of them larger than the one before"#
            }
            Kind::Rate => {
                r#"whole numbers, as {"dispatchThrottlingRateInMsg": 100, "ratePeriodInSecond": 1}"#
            }
            Kind::EntryFilters => r#"{"entryFilterNames": "properties"}: the only filter there is"#,
            Kind::Inactive => {
                r#"{"deleteWhileInactive": true, "maxInactiveDurationSeconds": 60, "inactiveTopicDeleteMode": "delete_when_no_subscriptions" or "delete_when_subscriptions_caught_up"}"#
            }
            Kind::Clusters => r#"the name of one cluster, as in ["standalone"]"#,
            Kind::AutoScale => {
                r#"{"enabled": true, "maxSegments": 64, "splitMsgRateInThreshold": 10000, …}: known fields, numbers from 0, and minSegments no more than maxSegments"#
            }
            Kind::Switch => "true or false, or by a body that is empty",
            Kind::DeadLetters => {
                r#"{"maxRedeliverCount": 3}, with "deadLetterTopic" if it is not to be {topic}-{subscription}-DLQ"#
            }
        }
    }
}
