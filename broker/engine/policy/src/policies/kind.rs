//! Validates policy values. Pulsar's tools read policy records into typed classes, so only values of the
//! right shape may be stored.

use serde::Deserialize;
use serde_json::Value;

use super::auto_scale::is_auto_scale;
use super::dead_letter::DeadLetterPolicy;
use super::entry_filters::are_entry_filters;
use super::read::{quorums, whole};

const DELETE_MODES: [&str; 2] = ["delete_when_no_subscriptions", "delete_when_subscriptions_caught_up"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A non-negative integer.
    Count,
    Flag,
    Text,
    List,
    Object,
    /// The time and size limits for acknowledged messages. A 0 for only one of them would keep nothing, and
    /// is rejected.
    Retention,
    /// The ensemble size, write quorum and ack quorum of ledgers.
    Persistence,
    /// A rate limit, in messages and bytes per period.
    Rate,
    /// A [`DeadLetterPolicy`].
    DeadLetters,
    /// A list of entry filters that the broker supports.
    EntryFilters,
    /// The rule for deleting topics that have no clients.
    Inactive,
    /// The list of clusters that serve a namespace or topic. Only one cluster is supported.
    Clusters,
    /// A boolean that an empty request body also sets to true.
    Switch,
    /// The rule for splitting and merging the segments of a scalable topic.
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
            Kind::Retention => is_retention(value),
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

    /// Describes the valid values, for the error message that an operator gets after setting an invalid one.
    pub fn description(self) -> &'static str {
        match self {
            Kind::Count => "a non-negative integer",
            Kind::Flag => "true or false",
            Kind::Text => "a JSON string",
            Kind::List => "a JSON array",
            Kind::Object => "a JSON object",
            Kind::Retention => {
                r#"an object such as {"retentionTimeInMinutes": 10, "retentionSizeInMB": -1}: both are integers, -1 means unlimited, and either both values are 0 or neither is"#
            }
            Kind::Persistence => {
                r#"an object such as {"bookkeeperEnsemble": 3, "bookkeeperWriteQuorum": 3, "bookkeeperAckQuorum": 2}, with 0 < ack quorum <= write quorum <= ensemble"#
            }
            Kind::Rate => r#"integers, as in {"dispatchThrottlingRateInMsg": 100, "ratePeriodInSecond": 1}"#,
            Kind::EntryFilters => r#"{"entryFilterNames": "properties"}, which is the only supported filter"#,
            Kind::Inactive => {
                r#"{"deleteWhileInactive": true, "maxInactiveDurationSeconds": 60, "inactiveTopicDeleteMode": "delete_when_no_subscriptions" or "delete_when_subscriptions_caught_up"}"#
            }
            Kind::Clusters => r#"the name of one cluster, as in ["standalone"]"#,
            Kind::AutoScale => {
                r#"{"enabled": true, "maxSegments": 64, "splitMsgRateInThreshold": 10000, …}: only known fields, non-negative numbers, and minSegments at most maxSegments"#
            }
            Kind::Switch => "true or false (an empty body means true)",
            Kind::DeadLetters => {
                r#"{"maxRedeliverCount": 3}, optionally with "deadLetterTopic", which defaults to {topic}-{subscription}-DLQ"#
            }
        }
    }
}

/// A missing limit is 0. One that is misspelt or is no integer is refused, because it would count as 0 too, which
/// deletes the retained messages.
fn is_retention(value: &Value) -> bool {
    const LIMITS: [&str; 2] = ["retentionTimeInMinutes", "retentionSizeInMB"];
    let Some(fields) = value.as_object() else { return false };
    if !LIMITS.iter().any(|name| fields.contains_key(*name)) {
        return fields.is_empty();
    }
    let [time, size] = LIMITS.map(|name| {
        let limit = &value[name];
        if limit.is_null() || limit.as_f64() == Some(0.0) { Some(0) } else { whole(limit) }
    });
    time.zip(size).is_some_and(|(time, size)| (time == 0) == (size == 0))
}
