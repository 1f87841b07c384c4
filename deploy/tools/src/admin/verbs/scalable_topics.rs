//! Defines the `admin scalable-topics` commands and the namespace commands for the auto-scale policy.

use anyhow::{Context, Result};
use serde_json::{Map, Value, json};

use super::NAMESPACE;
use crate::admin::convert::{bytes, seconds};
use crate::admin::verb::{Arg, Values, Verb, delete, flag, get, option, positional, post, put};

const TOPIC: Arg = positional("topic", "Topic, e.g. events or topic://public/default/events");
const SEGMENT: Arg =
    option("segment-id", Some('s'), "Id of an active segment, as shown by get-metadata").required();
const SUBSCRIPTION: Arg = option("subscription", Some('s'), "Name of the subscription").required();
const FORCE: Arg = flag("force", Some('f'), "Proceed even if clients are connected");

fn properties(values: &Values) -> Result<Option<Value>> {
    let pair = |text: &str| {
        let (key, value) = text
            .split_once('=')
            .with_context(|| format!("'{text}' is not a property; expected KEY=VALUE"))?;
        Ok((key.to_owned(), json!(value)))
    };
    Ok(Some(values.all("property").into_iter().map(pair).collect::<Result<Map<_, _>>>()?.into()))
}

/// Gives an argument the unit that its value parser assumes.
macro_rules! with_unit {
    (count, $arg:expr) => {
        $arg
    };
    (seconds, $arg:expr) => {
        $arg.duration()
    };
    (bytes, $arg:expr) => {
        $arg.size()
    };
}

/// Defines the arguments and request body of `set-auto-scale-policy`. A row is `option name, JSON field,
/// value parser, help text`.
macro_rules! auto_scale {
    ($( $name:literal, $field:literal, $read:ident, $help:literal; )*) => {
        const fn auto_scale_args(of: Arg) -> [Arg; 2 + [$($name),*].len()] {
            [of, flag("disable", None, "Disable automatic splits and merges; manual ones remain possible"), $(with_unit!($read, option($name, None, $help))),*]
        }

        fn auto_scale(values: &Values) -> Result<Option<Value>> {
            let mut policy = json!({ "enabled": values.find("disable").is_none() });
            $( if let Some(text) = values.find($name) {
                policy[$field] = $read(text)?.into();
            } )*
            Ok(Some(policy))
        }
    };
}

fn count(text: &str) -> Result<i64> {
    text.parse().with_context(|| format!("'{text}' is not a whole number"))
}

auto_scale! {
    "min-segments", "minSegments", count, "Minimum number of segments; automatic merges stop here [default: 1]";
    "max-segments", "maxSegments", count, "Maximum number of segments; automatic splits stop here [default: 64]";
    "split-cooldown", "splitCooldownSeconds", seconds, "Minimum time between two rounds of splits [default: 1m]";
    "merge-cooldown", "mergeCooldownSeconds", seconds, "Minimum time between two rounds of merges [default: 5m]";
    "merge-window", "mergeWindowSeconds", seconds, "Time that segments must stay below all merge thresholds before they are merged [default: 5m]";
    "split-msg-rate-in", "splitMsgRateInThreshold", count, "Split a segment that receives more messages per second than this [default: 10000]";
    "split-bytes-rate-in", "splitBytesRateInThreshold", bytes, "Split a segment that receives more bytes per second than this [default: 50M]";
    "split-msg-rate-out", "splitMsgRateOutThreshold", count, "Split a segment that delivers more messages per second than this [default: 50000]";
    "split-bytes-rate-out", "splitBytesRateOutThreshold", bytes, "Split a segment that delivers more bytes per second than this [default: 250M]";
    "merge-msg-rate-in", "mergeMsgRateInThreshold", count, "Merge only segments that receive fewer messages per second than this [default: 1000]";
    "merge-bytes-rate-in", "mergeBytesRateInThreshold", bytes, "Merge only segments that receive fewer bytes per second than this [default: 5M]";
    "merge-msg-rate-out", "mergeMsgRateOutThreshold", count, "Merge only segments that deliver fewer messages per second than this [default: 5000]";
    "merge-bytes-rate-out", "mergeBytesRateOutThreshold", bytes, "Merge only segments that deliver fewer bytes per second than this [default: 25M]";
}

pub(super) const VERBS: &[Verb] = &[
    get(
        "list",
        "/scalable/{namespace}",
        &[NAMESPACE, option("property", Some('p'), "List only topics with this property, as KEY=VALUE")],
        "List the scalable topics of a namespace",
    )
    .query(&[("property", "property")]),
    put(
        "create",
        "/scalable/{topic:name}",
        &[
            TOPIC,
            option("segments", Some('s'), "Initial number of segments [default: 1]"),
            option("property", Some('p'), "Topic property as KEY=VALUE; may be repeated or comma-separated")
                .many(),
        ],
        "Create a scalable topic",
    )
    .query(&[("segments", "numInitialSegments")])
    .body(properties),
    post(
        "migrate",
        "/scalable/{topic:name}/migrate",
        &[TOPIC, FORCE],
        "Convert a regular topic into a scalable topic; this cannot be undone",
    )
    .query(&[("force", "force")]),
    get(
        "get-metadata",
        "/scalable/{topic:name}",
        &[TOPIC],
        "Show a topic's segments with their parents and children",
    ),
    get(
        "stats",
        "/scalable/{topic:name}/stats",
        &[TOPIC],
        "Show a topic's rates, clients and backlogs, and the broker of each segment",
    ),
    get(
        "segment-stats",
        "/scalable/{segment}/stats",
        &[positional(
            "segment",
            "Segment name as shown by stats, e.g. segment://public/default/events/0000-ffff-0",
        )],
        "Show the rates, clients and backlogs of one segment",
    ),
    delete(
        "delete",
        "/scalable/{topic:name}",
        &[TOPIC, FORCE],
        "Delete a scalable topic and all of its segments",
    )
    .query(&[("force", "force")]),
    post(
        "split-segment",
        "/scalable/{topic:name}/split/{segment-id}",
        &[TOPIC, SEGMENT],
        "Split a segment into two halves",
    ),
    post(
        "merge-segments",
        "/scalable/{topic:name}/merge/{segment-id-1}/{segment-id-2}",
        &[
            TOPIC,
            option("segment-id-1", None, "Id of an active segment").required(),
            option("segment-id-2", None, "Id of an adjacent active segment").required(),
        ],
        "Merge two adjacent segments",
    ),
    post(
        "rebucket-segment",
        "/scalable/{topic:name}/rebucket/{segment-id}",
        &[
            TOPIC,
            SEGMENT,
            option(
                "bucket-count",
                Some('b'),
                "Number of buckets, which is the number of stream consumers that can share the segment",
            )
            .required(),
        ],
        "Replace a segment with one that has a different number of buckets",
    )
    .query(&[("bucket-count", "bucketCount")]),
    get(
        "subscriptions",
        "/scalable/{topic:name}/subscriptions",
        &[TOPIC],
        "List the subscriptions of a topic",
    ),
    put(
        "create-subscription",
        "/scalable/{topic:name}/subscriptions/{subscription}",
        &[TOPIC, SUBSCRIPTION],
        "Create a subscription that starts at the earliest stored message",
    ),
    delete(
        "delete-subscription",
        "/scalable/{topic:name}/subscriptions/{subscription}",
        &[TOPIC, SUBSCRIPTION, FORCE],
        "Delete a subscription",
    )
    .query(&[("force", "force")]),
    post(
        "seek",
        "/scalable/{topic:name}/subscriptions/{subscription}/seek?timestamp={time:ago}",
        &[
            TOPIC,
            SUBSCRIPTION,
            option("time", Some('t'), "Target time, as a duration before now, e.g. 2h").duration().required(),
        ],
        "Move a subscription to a publish time",
    ),
    post(
        "clear-backlog",
        "/scalable/{topic:name}/subscriptions/{subscription}/skip-all",
        &[TOPIC, SUBSCRIPTION],
        "Skip the whole backlog of a subscription",
    ),
    get(
        "get-auto-scale-policy",
        "/scalable/{topic:name}/autoScalePolicy",
        &[TOPIC],
        "Show the policy by which a topic's segments split and merge",
    ),
    post(
        "set-auto-scale-policy",
        "/scalable/{topic:name}/autoScalePolicy",
        &auto_scale_args(TOPIC),
        "Set the policy by which a topic's segments split and merge; omitted options are inherited from \
         the namespace",
    )
    .body(auto_scale),
    delete(
        "remove-auto-scale-policy",
        "/scalable/{topic:name}/autoScalePolicy",
        &[TOPIC],
        "Remove a topic's auto-scale policy, so that the namespace's policy applies",
    ),
];

const NAMESPACE_PATH: &str = "/namespaces/{namespace}/scalableTopicAutoScalePolicy";

pub(super) const NAMESPACE_VERBS: &[Verb] = &[
    get(
        "get-auto-scale-policy",
        NAMESPACE_PATH,
        &[NAMESPACE],
        "Show the policy by which the namespace's scalable topics split and merge",
    ),
    post(
        "set-auto-scale-policy",
        NAMESPACE_PATH,
        &auto_scale_args(NAMESPACE),
        "Set the policy by which the namespace's scalable topics split and merge",
    )
    .body(auto_scale),
    delete(
        "remove-auto-scale-policy",
        NAMESPACE_PATH,
        &[NAMESPACE],
        "Remove the auto-scale policy, so that the broker's default applies",
    ),
];
