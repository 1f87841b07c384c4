//! `admin namespaces set-… / get-… / remove-…`: a row for each policy of a namespace.

use anyhow::Result;
use serde_json::{Value, json};

use super::NAMESPACE;
use crate::admin::convert::{bytes, number, seconds};
use crate::admin::verb::{Arg, Values, Verb, delete, flag, get, option, post};

const MAX: Arg = option("max", Some('c'), "How many; 0 is without limit").required();
const BACK: &str = "Back to the broker's default";

/// A row is `name, path below the namespace, what it says, [what set-… takes], the body of set-…`.
macro_rules! policies {
    ($( $name:literal, $path:literal, $says:literal, [$($arg:expr),*], $body:expr; )*) => {
        &[$(
            post(
                concat!("set-", $name),
                concat!("/namespaces/{namespace}/", $path),
                &[NAMESPACE, $($arg),*],
                concat!("set ", $says),
            )
            .body($body),
            get(concat!("get-", $name), concat!("/namespaces/{namespace}/", $path), &[NAMESPACE], $says),
            delete(concat!("remove-", $name), concat!("/namespaces/{namespace}/", $path), &[NAMESPACE], BACK),
        )*]
    };
}

pub(super) const POLICIES: &[Verb] = policies! {
    "retention", "retention", "how long acknowledged messages are kept", [
        option("size", Some('s'), "How much to keep of what is acknowledged, e.g. 10G; -1 without limit").required(),
        option("time", Some('t'), "For how long, e.g. 3h, 7d; -1 for ever").required()
    ], retention;
    "message-ttl", "messageTTL", "the age at which messages expire", [
        option("messageTTL", None, "Age at which a message counts as acknowledged, e.g. 1h; 0 never").required()
    ], |values| Ok(Some(json!(seconds(values.get("messageTTL")?)?)));
    "persistence", "persistence", "how many bookies keep an entry", [
        option("bookkeeper-ensemble", Some('e'), "Bookies that a ledger is spread over").required(),
        option("bookkeeper-write-quorum", Some('w'), "Copies of an entry").required(),
        option("bookkeeper-ack-quorum", Some('a'), "Copies that are waited for").required()
    ], persistence;
    "deduplication", "deduplication", "whether messages sent twice are dropped", [
        flag("enable", Some('e'), "Switch on; without it, off")
    ], |values| Ok(Some(json!(values.find("enable").is_some())));
    "schema-compatibility-strategy", "schemaCompatibilityStrategy", "which new schemas are let in", [
        option("compatibility", Some('c'), "FULL, BACKWARD, FORWARD, BACKWARD_TRANSITIVE, …, ALWAYS_COMPATIBLE").required()
    ], |values| Ok(Some(json!(values.get("compatibility")?.to_uppercase())));
    "compaction-threshold", "compactionThreshold", "when topics are compacted", [
        option("threshold", Some('t'), "Size of what is not compacted at which compaction begins, e.g. 100M; 0 never").required()
    ], |values| Ok(Some(json!(bytes(values.get("threshold")?)?)));
    "max-producers-per-topic", "maxProducersPerTopic", "the most producers of a topic", [MAX], max;
    "max-consumers-per-topic", "maxConsumersPerTopic", "the most consumers of a topic", [MAX], max;
    "max-consumers-per-subscription", "maxConsumersPerSubscription", "the most consumers of a subscription", [MAX], max;
    "max-unacked-messages-per-consumer", "maxUnackedMessagesPerConsumer",
        "the most unacknowledged messages of a consumer", [MAX], max;
    "max-unacked-messages-per-subscription", "maxUnackedMessagesPerSubscription",
        "the most unacknowledged messages of a subscription", [MAX], max;
    "max-subscriptions-per-topic", "maxSubscriptionsPerTopic", "the most subscriptions of a topic", [MAX], max;
    "max-topics-per-namespace", "maxTopicsPerNamespace", "the most topics of the namespace", [MAX], max;
    "inactive-topic-policies", "inactiveTopicPolicies", "when topics that nobody uses are deleted", [
        flag("disable-delete-while-inactive", Some('d'), "Keep topics that nobody uses"),
        option("max-inactive-duration", Some('t'), "After how long, e.g. 10m; 1m without it"),
        option("delete-mode", Some('m'), "delete_when_no_subscriptions (default) or delete_when_subscriptions_caught_up")
    ], inactive;
    "subscription-expiration-time", "subscriptionExpirationTime",
        "when subscriptions without consumers are deleted (kept in minutes)", [
        option("time", Some('t'), "After how long without a consumer, e.g. 7d; 0 never").required()
    ], expiration;
};

const QUOTA_TYPE: Arg = option("type", Some('t'), "destination_storage (default) or message_age");
const ACTIONS: &str = "producer_request_hold, producer_exception or consumer_backlog_eviction";

/// Those whose three verbs are not over one path.
pub(super) const OTHERS: &[Verb] = &[
    post(
        "set-backlog-quota",
        "/namespaces/{namespace}/backlogQuota",
        &[
            NAMESPACE,
            option("limit", Some('l'), "How much may be waiting to be acknowledged, e.g. 10G"),
            option("limitTime", None, "How old the oldest of it may be, e.g. 1d"),
            option("policy", Some('p'), ACTIONS).required(),
            QUOTA_TYPE,
        ],
        "limit the backlog",
    )
    .query(&[("type", "backlogQuotaType")])
    .body(backlog_quota),
    get(
        "get-backlog-quotas",
        "/namespaces/{namespace}/backlogQuotaMap",
        &[NAMESPACE],
        "limits of the backlog",
    ),
    delete("remove-backlog-quota", "/namespaces/{namespace}/backlogQuota", &[NAMESPACE, QUOTA_TYPE], BACK)
        .query(&[("type", "backlogQuotaType")]),
    post(
        "set-resource-group",
        "/namespaces/{namespace}/resourcegroup/{resource-group-name}",
        &[NAMESPACE, option("resource-group-name", None, "The group").required()],
        "have the namespace share the rates of a resource group",
    ),
    get(
        "get-resource-group",
        "/namespaces/{namespace}/resourcegroup",
        &[NAMESPACE],
        "the namespace's resource group",
    ),
    delete(
        "remove-resource-group",
        "/namespaces/{namespace}/resourcegroup",
        &[NAMESPACE],
        "take the namespace out of its resource group",
    ),
];

fn max(values: &Values) -> Result<Option<Value>> {
    number(values.get("max")?).map(Some)
}

fn retention(values: &Values) -> Result<Option<Value>> {
    let (size, time) = (bytes(values.get("size")?)?, seconds(values.get("time")?)?);
    // Less than a unit is one: 0 would mean to keep nothing.
    let in_units = |value: i64, unit: i64| if value > 0 { (value + unit - 1) / unit } else { value };
    Ok(Some(json!({
        "retentionSizeInMB": in_units(size, 1 << 20),
        "retentionTimeInMinutes": in_units(time, 60),
    })))
}

fn backlog_quota(values: &Values) -> Result<Option<Value>> {
    let size = values.find("limit").map_or(Ok(-1), bytes)?;
    let time = values.find("limitTime").map_or(Ok(-1), seconds)?;
    let policy = values.get("policy")?;
    // A broker would hold producers for any other word.
    let known = ["producer_request_hold", "producer_exception", "consumer_backlog_eviction"];
    anyhow::ensure!(known.contains(&policy), "'{policy}' is no policy of a quota: use {}", known.join(", "));
    Ok(Some(json!({"limitSize": size, "limitTime": time, "policy": policy})))
}

fn persistence(values: &Values) -> Result<Option<Value>> {
    Ok(Some(json!({
        "bookkeeperEnsemble": values.count("bookkeeper-ensemble")?,
        "bookkeeperWriteQuorum": values.count("bookkeeper-write-quorum")?,
        "bookkeeperAckQuorum": values.count("bookkeeper-ack-quorum")?,
        "managedLedgerMaxMarkDeleteRate": 0,
    })))
}

fn inactive(values: &Values) -> Result<Option<Value>> {
    Ok(Some(json!({
        "deleteWhileInactive": values.find("disable-delete-while-inactive").is_none(),
        "maxInactiveDurationSeconds": seconds(values.find("max-inactive-duration").unwrap_or("1m"))?,
        "inactiveTopicDeleteMode": values.find("delete-mode").unwrap_or("delete_when_no_subscriptions"),
    })))
}

/// In minutes; less than one is one.
fn expiration(values: &Values) -> Result<Option<Value>> {
    Ok(Some(json!((seconds(values.get("time")?)? + 59) / 60)))
}
