//! Defines the `set-…`, `get-…` and `remove-…` commands of `admin namespaces` for each namespace policy.

use anyhow::Result;
use serde_json::{Value, json};

use super::NAMESPACE;
use crate::admin::convert::{bytes, number, seconds};
use crate::admin::verb::{Arg, Values, Verb, delete, flag, get, option, post};

const MAX: Arg = option("max", Some('c'), "Maximum number; 0 means no limit").required();
const REMOVE_HELP: &str = "Remove this policy, so that the broker's default applies";

/// Defines the set, get and remove commands of each policy. A row is `name, path below the namespace, help
/// text, [arguments of set-…], body of set-…`.
macro_rules! policies {
    ($( $name:literal, $path:literal, $help:literal, [$($arg:expr),*], $body:expr; )*) => {
        &[$(
            post(
                concat!("set-", $name),
                concat!("/namespaces/{namespace}/", $path),
                &[NAMESPACE, $($arg),*],
                concat!("set ", $help),
            )
            .body($body),
            get(concat!("get-", $name), concat!("/namespaces/{namespace}/", $path), &[NAMESPACE], concat!("show ", $help)),
            delete(concat!("remove-", $name), concat!("/namespaces/{namespace}/", $path), &[NAMESPACE], REMOVE_HELP),
        )*]
    };
}

pub(super) const POLICIES: &[Verb] = policies! {
    "retention", "retention", "the retention policy: how much acknowledged data is kept, and for how long", [
        option("size", Some('s'), "Maximum size of acknowledged messages to keep per topic, e.g. 10G; -1 means no limit").size().required(),
        option("time", Some('t'), "Time to keep acknowledged messages, e.g. 3h or 7d; -1 keeps them forever").duration().required()
    ], retention;
    "message-ttl", "messageTTL", "the message TTL: the age at which unacknowledged messages expire", [
        option("messageTTL", None, "Age at which a message is acknowledged automatically, e.g. 1h; 0 disables expiry").duration().required()
    ], |values| Ok(Some(json!(seconds(values.get("messageTTL")?)?)));
    "persistence", "persistence", "the replication settings: ensemble size, write quorum and ack quorum", [
        option("bookkeeper-ensemble", Some('e'), "Number of bookies that each ledger is spread over").required(),
        option("bookkeeper-write-quorum", Some('w'), "Number of replicas of each entry").required(),
        option("bookkeeper-ack-quorum", Some('a'), "Number of replicas that must be durable before an entry is acknowledged").required()
    ], persistence;
    "clusters", "replication", "the clusters between which the namespace's topics are replicated", [
        option("clusters", Some('c'), "Names of the clusters, including this one, comma-separated").required().many()
    ], |values| Ok(Some(json!(values.names("clusters"))));
    "deduplication", "deduplication", "whether message deduplication is enabled", [
        flag("enable", Some('e'), "Enable deduplication; without this flag, it is disabled")
    ], |values| Ok(Some(json!(values.find("enable").is_some())));
    "schema-compatibility-strategy", "schemaCompatibilityStrategy", "the compatibility rule that new schemas must satisfy", [
        option("compatibility", Some('c'), "Compatibility strategy: FULL, BACKWARD, FORWARD, BACKWARD_TRANSITIVE, …, ALWAYS_COMPATIBLE").required()
    ], |values| Ok(Some(json!(values.get("compatibility")?.to_uppercase())));
    "compaction-threshold", "compactionThreshold", "the size at which topics are compacted automatically", [
        option("threshold", Some('t'), "Amount of uncompacted data that triggers a compaction, e.g. 100M; 0 disables automatic \
             compaction").size().required()
    ], |values| Ok(Some(json!(bytes(values.get("threshold")?)?)));
    "max-producers-per-topic", "maxProducersPerTopic", "the maximum number of producers per topic", [MAX], max;
    "max-consumers-per-topic", "maxConsumersPerTopic", "the maximum number of consumers per topic", [MAX], max;
    "max-consumers-per-subscription", "maxConsumersPerSubscription", "the maximum number of consumers per subscription", [MAX], max;
    "max-unacked-messages-per-consumer", "maxUnackedMessagesPerConsumer",
        "the maximum number of unacknowledged messages per consumer", [MAX], max;
    "max-unacked-messages-per-subscription", "maxUnackedMessagesPerSubscription",
        "the maximum number of unacknowledged messages per subscription", [MAX], max;
    "max-subscriptions-per-topic", "maxSubscriptionsPerTopic", "the maximum number of subscriptions per topic", [MAX], max;
    "max-topics-per-namespace", "maxTopicsPerNamespace", "the maximum number of topics in the namespace", [MAX], max;
    "inactive-topic-policies", "inactiveTopicPolicies", "the policy for deleting inactive topics", [
        flag("disable-delete-while-inactive", Some('d'), "Never delete inactive topics"),
        option("max-inactive-duration", Some('t'), "Time without activity after which a topic is deleted, e.g. 10m [default: 1m]").duration(),
        option("delete-mode", Some('m'), "Condition for deletion: delete_when_no_subscriptions (default) or \
             delete_when_subscriptions_caught_up")
    ], inactive;
    "subscription-expiration-time", "subscriptionExpirationTime",
        "the time after which subscriptions without consumers are deleted (stored in minutes)", [
        option("time", Some('t'), "Time without a consumer after which a subscription is deleted, e.g. 7d; 0 never deletes \
             subscriptions").duration().required()
    ], expiration;
};

const QUOTA_TYPE: Arg = option("type", Some('t'), "Quota type: destination_storage (default) or message_age");
const ACTIONS: &str = "Action when the quota is exceeded: producer_request_hold, producer_exception or \
     consumer_backlog_eviction";

/// The policy commands that do not fit the uniform set, get and remove pattern on a single path.
pub(super) const OTHERS: &[Verb] = &[
    post(
        "set-backlog-quota",
        "/namespaces/{namespace}/backlogQuota",
        &[
            NAMESPACE,
            option("limit", Some('l'), "Maximum size of a topic's backlog, e.g. 10G [default: no limit]")
                .size(),
            option(
                "limitTime",
                None,
                "Maximum age of the oldest message in a topic's backlog, e.g. 1d [default: no limit]",
            )
            .duration(),
            option("policy", Some('p'), ACTIONS).required(),
            QUOTA_TYPE,
        ],
        "set a backlog quota",
    )
    .query(&[("type", "backlogQuotaType")])
    .body(backlog_quota),
    get(
        "get-backlog-quotas",
        "/namespaces/{namespace}/backlogQuotaMap",
        &[NAMESPACE],
        "show the backlog quotas",
    ),
    delete(
        "remove-backlog-quota",
        "/namespaces/{namespace}/backlogQuota",
        &[NAMESPACE, QUOTA_TYPE],
        REMOVE_HELP,
    )
    .query(&[("type", "backlogQuotaType")]),
    post(
        "set-resource-group",
        "/namespaces/{namespace}/resourcegroup/{resource-group-name}",
        &[NAMESPACE, option("resource-group-name", None, "Name of the resource group").required()],
        "add the namespace to a resource group, whose rate limits it then shares",
    ),
    get(
        "get-resource-group",
        "/namespaces/{namespace}/resourcegroup",
        &[NAMESPACE],
        "show the namespace's resource group",
    ),
    delete(
        "remove-resource-group",
        "/namespaces/{namespace}/resourcegroup",
        &[NAMESPACE],
        "remove the namespace from its resource group",
    ),
];

fn max(values: &Values) -> Result<Option<Value>> {
    number(values.get("max")?).map(Some)
}

fn retention(values: &Values) -> Result<Option<Value>> {
    let size = bytes(values.get("size")?)?;
    let time = seconds(values.get("time")?)?;
    // Positive values are rounded up to whole units, because 0 would mean that nothing is retained.
    let in_units = |value: i64, unit: i64| if value > 0 { (value + unit - 1) / unit } else { value };
    Ok(Some(json!({
        "retentionSizeInMB": in_units(size, 1 << 20),
        "retentionTimeInMinutes": in_units(time, 60),
    })))
}

fn backlog_quota(values: &Values) -> Result<Option<Value>> {
    let size = values.find("limit").map_or(Ok(-1), bytes)?;
    let time = values.find("limitTime").map_or(Ok(-1), seconds)?;
    let is_by_age = values.find("type") == Some("message_age");
    anyhow::ensure!(
        is_by_age || size >= 0 || time < 0,
        "--limitTime has no effect without --type message_age"
    );
    anyhow::ensure!(
        !is_by_age || time >= 0 || size < 0,
        "a quota of the type message_age needs --limitTime, and not --limit"
    );
    let policy = values.get("policy")?;
    // The policy is validated here because a broker treats an unknown name as producer_request_hold.
    let known = ["producer_request_hold", "producer_exception", "consumer_backlog_eviction"];
    anyhow::ensure!(
        known.contains(&policy),
        "'{policy}' is not a backlog quota policy; use one of {}",
        known.join(", ")
    );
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

/// Converts `--time` to minutes, rounding up.
fn expiration(values: &Values) -> Result<Option<Value>> {
    Ok(Some(json!((seconds(values.get("time")?)? + 59) / 60)))
}
