//! Decides which policies of the source's namespace are copied, and when.

use anyhow::Result;
use magnetar_broker_topic::policies::limits;
use magnetar_tools::admin::{Refused, Rest};
use serde_json::{Map, Value, json};

/// The policies that a new namespace gets at once, because clients depend on them. It gets the limits too.
const IMMEDIATE: [&str; 14] = [
    "auth_policies",
    "autoSubscriptionCreationOverride",
    "autoTopicCreationOverride",
    "compaction_threshold",
    "deduplicationEnabled",
    "deduplicationSnapshotIntervalSeconds",
    "delayed_delivery_policies",
    "encryption_required",
    "is_allow_auto_update_schema",
    "properties",
    "schema_compatibility_strategy",
    "schema_validation_enforced",
    "subscription_auth_mode",
    "subscription_types_enabled",
];
/// The policies that have a value for each cluster.
const BY_CLUSTER: [&str; 3] = ["topicDispatchRate", "subscriptionDispatchRate", "clusterSubscribeRate"];
/// The policies that would delete or hold up the copies, with their paths. They are set when the migration ends.
const DEFERRED: [(&str, &str); 4] = [
    ("retention_policies", "retention"),
    ("message_ttl_in_seconds", "messageTTL"),
    ("subscription_expiration_time_minutes", "subscriptionExpirationTime"),
    ("inactive_topic_policies", "inactiveTopicPolicies"),
];
/// The policies that depend on the source's hardware or plugins, so that an operator must decide about them.
const LEFT_OUT: [&str; 7] = [
    "backlog_quota_map",
    "entryFilters",
    "offload_policies",
    "persistence",
    "publishMaxMessageRate",
    "replicatorDispatchRate",
    "resource_group_name",
];

fn is_set(value: &Value) -> bool {
    !value.is_null() && value.as_object().is_none_or(|object| !object.is_empty())
}

pub(super) fn initial(policies: &Value, source: &str, target: &str) -> Value {
    let immediate = IMMEDIATE
        .iter()
        .chain(limits().map(|policy| &policy.property))
        .map(|name| (name, policies[name].clone()));
    let rates = BY_CLUSTER
        .iter()
        .filter(|name| is_set(&policies[**name][source]))
        .map(|name| (name, json!({ target: policies[*name][source] })));
    Value::Object(Map::from_iter(
        immediate
            .chain(rates)
            .filter(|(_, value)| is_set(value))
            .map(|(name, value)| ((*name).to_owned(), value)),
    ))
}

pub(super) fn not_copied(policies: &Value) -> Vec<String> {
    let left_out = LEFT_OUT
        .iter()
        .filter(|name| is_set(&policies[**name]))
        .map(|name| format!("the policy {name} is not copied"));
    let always = "topic-level policies other than retention, expiry and compaction, the brokers' defaults other than retention, functions, scalable topics and non-persistent topics are not copied";
    left_out.chain([always.to_owned()]).collect()
}

/// Returns the retention that keeps whatever either of two policies keeps. A negative limit is unlimited.
pub(super) fn wider_retention(one: &Value, other: &Value) -> Value {
    if !is_set(one) || !is_set(other) {
        return if is_set(one) { one } else { other }.clone();
    }
    let wider = |limit: &str| {
        let limits = [one, other].map(|policy| policy[limit].as_i64().unwrap_or(0));
        if limits.iter().any(|limit| *limit < 0) { -1 } else { limits[0].max(limits[1]) }
    };
    json!({ "retentionTimeInMinutes": wider("retentionTimeInMinutes"), "retentionSizeInMB": wider("retentionSizeInMB") })
}

/// Gives the namespace at `path` the retention of `policies` in place of the unlimited one, and the other deferred policies.
pub(super) fn apply_deferred(policies: &Value, target: &Rest, path: &str) -> Result<()> {
    for (name, suffix) in DEFERRED.iter().filter(|(name, _)| is_set(&policies[name])) {
        target.set(format!("{path}/{suffix}"), policies[name].clone())?;
    }
    let (retention, suffix) = DEFERRED[0];
    if is_set(&policies[retention]) { Ok(()) } else { target.remove(format!("{path}/{suffix}")) }
}

/// Reads a topic's policy. Returns `null` if it is not set.
pub(super) fn read_of_topic(source: &Rest, path: &str) -> Result<Value> {
    // A source responds with 405 if it has no topic-level policies, and with 404 if its release lacks this one.
    match Refused::tolerate(404, Refused::tolerate(405, source.text(path)))? {
        Some(Some(text)) if !text.trim().is_empty() => Ok(serde_json::from_str(&text)?),
        _ => Ok(Value::Null),
    }
}

/// Gives the topic at `path` its own compaction threshold, and its exceptions from the namespace's deferred policies.
pub(super) fn copy_of_topic(source: &Rest, target: &Rest, path: &str) -> Result<()> {
    for suffix in ["compactionThreshold"].into_iter().chain(DEFERRED.map(|(_, suffix)| suffix)) {
        let path = format!("{path}/{suffix}");
        let value = read_of_topic(source, &path)?;
        if !value.is_null() {
            target.set(path, value)?;
        }
    }
    Ok(())
}

/// Reads the policy that applies to a topic, or else returns that of its namespace.
fn applied(cluster: &Rest, path: &str, suffix: &str, of_namespace: &Value) -> Result<Value> {
    let value = read_of_topic(cluster, &format!("{path}/{suffix}?applied=true"))?;
    Ok(if value.is_null() { of_namespace.clone() } else { value })
}

/// Returns the name of a policy with which the source would drop retained messages from the backlog of a new replicator.
/// `namespace` has the policies of the topic's namespace.
pub(super) fn dropping_policy(source: &Rest, path: &str, namespace: &Value) -> Result<Option<&'static str>> {
    let retention = applied(source, path, "retention", &namespace["retention_policies"])?;
    let retained_seconds = retention["retentionTimeInMinutes"].as_i64().unwrap_or(0).saturating_mul(60);
    if retained_seconds == 0 {
        return Ok(None);
    }
    backlog_limit(source, path, namespace, retained_seconds)
}

/// Returns the name of a policy that removes messages from a backlog within `retained_seconds`, or ever if that is negative.
pub(super) fn backlog_limit(
    cluster: &Rest,
    path: &str,
    namespace: &Value,
    retained_seconds: i64,
) -> Result<Option<&'static str>> {
    let ttl =
        applied(cluster, path, "messageTTL", &namespace["message_ttl_in_seconds"])?.as_i64().unwrap_or(0);
    if ttl > 0 && (retained_seconds < 0 || retained_seconds > ttl) {
        return Ok(Some("message TTL"));
    }
    let quotas = applied(cluster, path, "backlogQuotaMap", &namespace["backlog_quota_map"])?;
    let evicts = |kind: &str, limit: &str| {
        quotas[kind]["policy"] == "consumer_backlog_eviction" && quotas[kind][limit].as_i64() > Some(0)
    };
    Ok((evicts("destination_storage", "limitSize") || evicts("message_age", "limitTime"))
        .then_some("backlog quota"))
}
