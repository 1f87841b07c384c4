//! Defines the `set-…`, `get-…` and `remove-…` commands of `admin namespaces` and `admin topics` for the policies
//! that have several values.

use anyhow::Result;
use serde_json::{Value, json};

use super::{NAMESPACE, TOPIC};
use crate::admin::convert::{bytes, seconds};
use crate::admin::verb::{Arg, Values, Verb, delete, flag, get, option, post};

pub(super) const APPLIED: Arg =
    flag("applied", Some('a'), "Show the value that applies, even if the topic inherits it");
const MESSAGE_RATE: Arg =
    option("msg-dispatch-rate", None, "Maximum messages per second [default: no limit]");
const BYTE_RATE: Arg =
    option("byte-dispatch-rate", None, "Maximum bytes per second, e.g. 10M [default: no limit]").size();
pub(super) const REMOVE_HELP: &str = "Remove this policy, so that the broker's default applies";
pub(super) const REMOVE_FROM_TOPIC_HELP: &str = "Remove this policy, so that the namespace's applies";

macro_rules! set {
    ($name:literal, $path:expr, $owner:expr, $help:literal, [$($arg:expr),*], $body:expr) => {
        post(concat!("set-", $name), $path, &[$owner, $($arg),*], concat!("set ", $help)).body($body)
    };
}

/// Defines the set, get and remove commands of each policy. A row is `name, [path below a namespace], [path below a
/// topic], help text, [arguments of set-…], body of set-…`. A level without a path lacks the policy.
macro_rules! policies {
    ($( $name:literal, [$($namespace:literal)?], [$($topic:literal)?], $help:literal, $args:tt, $body:expr; )*) => {
        pub(super) const OF_NAMESPACES: &[Verb] = &[$($(
            set!($name, concat!("/namespaces/{namespace}/", $namespace), NAMESPACE, $help, $args, $body),
            get(concat!("get-", $name), concat!("/namespaces/{namespace}/", $namespace), &[NAMESPACE], concat!("show ", $help)),
            delete(concat!("remove-", $name), concat!("/namespaces/{namespace}/", $namespace), &[NAMESPACE], REMOVE_HELP),
        )?)*];
        pub(super) const OF_TOPICS: &[Verb] = &[$($(
            set!($name, concat!("/{topic}/", $topic), TOPIC, $help, $args, $body).expects_topic(),
            get(concat!("get-", $name), concat!("/{topic}/", $topic), &[TOPIC, APPLIED], concat!("show ", $help))
                .query(&[("applied", "applied")]),
            delete(concat!("remove-", $name), concat!("/{topic}/", $topic), &[TOPIC], REMOVE_FROM_TOPIC_HELP),
        )?)*];
    };
}

policies! {
    "retention", ["retention"], ["retention"], "the retention policy: how much acknowledged data is kept, and for how long", [
        option("size", Some('s'), "Maximum size of acknowledged messages to keep per topic, e.g. 10G; -1 means no limit").size().required(),
        option("time", Some('t'), "Time to keep acknowledged messages, e.g. 3h or 7d; -1 keeps them forever").duration().required()
    ], retention;
    "persistence", ["persistence"], ["persistence"], "the replication settings: ensemble size, write quorum and ack quorum", [
        option("bookkeeper-ensemble", Some('e'), "Number of bookies that each ledger is spread over").required(),
        option("bookkeeper-write-quorum", Some('w'), "Number of replicas of each entry").required(),
        option("bookkeeper-ack-quorum", Some('a'), "Number of replicas that must be durable before an entry is acknowledged").required()
    ], persistence;
    "clusters", ["replication"], ["replication"], "the clusters between which messages are replicated", [
        option("clusters", Some('c'), "Names of the clusters, including this one, comma-separated").required().many()
    ], |values| Ok(Some(json!(values.names("clusters"))));
    "schema-compatibility-strategy", ["schemaCompatibilityStrategy"], ["schemaCompatibilityStrategy"], "the compatibility rule that new schemas must satisfy", [
        option("compatibility", Some('c'), "Compatibility strategy: FULL, BACKWARD, FORWARD, BACKWARD_TRANSITIVE, …, ALWAYS_COMPATIBLE").required()
    ], |values| Ok(Some(json!(values.get("compatibility")?.to_uppercase())));
    "inactive-topic-policies", ["inactiveTopicPolicies"], ["inactiveTopicPolicies"], "the policy for deleting inactive topics", [
        flag("disable-delete-while-inactive", Some('d'), "Never delete inactive topics"),
        option("max-inactive-duration", Some('t'), "Time without activity after which a topic is deleted, e.g. 10m [default: 1m]").duration(),
        option("delete-mode", Some('m'), "Condition for deletion: delete_when_no_subscriptions (default) or \
             delete_when_subscriptions_caught_up")
    ], inactive;
    "subscription-expiration-time", ["subscriptionExpirationTime"], ["subscriptionExpirationTime"],
        "the time after which subscriptions without consumers are deleted (stored in minutes)", [
        option("time", Some('t'), "Time without a consumer after which a subscription is deleted, e.g. 7d; 0 never deletes \
             subscriptions").duration().required()
    ], expiration;
    "publish-rate", ["publishRate"], ["publishRate"], "the rate at which each partition accepts messages", [
        Arg { name: "msg-publish-rate", ..MESSAGE_RATE }, Arg { name: "byte-publish-rate", ..BYTE_RATE }
    ], publish_rate;
    "dispatch-rate", ["dispatchRate"], ["dispatchRate"], "the rate at which each partition delivers messages",
        [MESSAGE_RATE, BYTE_RATE], dispatch_rate;
    "subscription-dispatch-rate", ["subscriptionDispatchRate"], ["subscriptionDispatchRate"],
        "the rate at which each subscription gets the messages of a partition", [MESSAGE_RATE, BYTE_RATE], dispatch_rate;
}

const QUOTA_TYPE: Arg = option("type", Some('t'), "Quota type: destination_storage (default) or message_age");
const ACTIONS: &str = "Action when the quota is exceeded: producer_request_hold, producer_exception or \
     consumer_backlog_eviction";

const QUOTA_SIZE: Arg =
    option("limit", Some('l'), "Maximum size of a topic's backlog, e.g. 10G [default: no limit]").size();
const QUOTA_AGE: Arg = option(
    "limitTime",
    None,
    "Maximum age of the oldest message in a topic's backlog, e.g. 1d [default: no limit]",
)
.duration();
const QUOTA_ACTION: Arg = option("policy", Some('p'), ACTIONS).required();

/// Defines the commands for backlog quotas, which have two paths below `$path`.
macro_rules! backlog_quotas {
    ($path:literal, $owner:expr, $remove_help:expr) => {
        &[
            post(
                "set-backlog-quota",
                concat!($path, "/backlogQuota"),
                &[$owner, QUOTA_SIZE, QUOTA_AGE, QUOTA_ACTION, QUOTA_TYPE],
                "set a backlog quota",
            )
            .query(&[("type", "backlogQuotaType")])
            .body(backlog_quota)
            .expects_topic(),
            get(
                "get-backlog-quotas",
                concat!($path, "/backlogQuotaMap"),
                &[$owner],
                "show the backlog quotas",
            ),
            delete(
                "remove-backlog-quota",
                concat!($path, "/backlogQuota"),
                &[$owner, QUOTA_TYPE],
                $remove_help,
            )
            .query(&[("type", "backlogQuotaType")]),
        ]
    };
}

pub(super) const NAMESPACE_QUOTAS: &[Verb] =
    backlog_quotas!("/namespaces/{namespace}", NAMESPACE, REMOVE_HELP);
pub(super) const TOPIC_QUOTAS: &[Verb] = backlog_quotas!("/{topic}", TOPIC, REMOVE_FROM_TOPIC_HELP);

pub(super) const RESOURCE_GROUP: &[Verb] = &[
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

/// Returns the limits in messages and in bytes, where -1 means none.
fn rates(values: &Values, messages: &str, size: &str) -> Result<(i64, i64)> {
    anyhow::ensure!(
        values.is_given(messages) || values.is_given(size),
        "give --{messages}, --{size} or both"
    );
    let messages = if values.is_given(messages) { values.count(messages)? } else { -1 };
    Ok((messages, values.find(size).map_or(Ok(-1), bytes)?))
}

fn publish_rate(values: &Values) -> Result<Option<Value>> {
    let (messages, bytes) = rates(values, "msg-publish-rate", "byte-publish-rate")?;
    Ok(Some(json!({"publishThrottlingRateInMsg": messages, "publishThrottlingRateInByte": bytes})))
}

fn dispatch_rate(values: &Values) -> Result<Option<Value>> {
    let (messages, bytes) = rates(values, MESSAGE_RATE.name, BYTE_RATE.name)?;
    Ok(Some(
        json!({"dispatchThrottlingRateInMsg": messages, "dispatchThrottlingRateInByte": bytes, "ratePeriodInSecond": 1}),
    ))
}
