//! `admin scalable-topics …`, and the policy of a namespace by which they split and merge.

use anyhow::{Context, Result};
use serde_json::{Map, Value, json};

use super::NAMESPACE;
use crate::admin::convert::{bytes, seconds};
use crate::admin::verb::{Arg, Values, Verb, delete, flag, get, option, post, put, word};

const TOPIC: Arg = word("topic", "The topic, e.g. events or topic://public/default/events");
const SEGMENT: Arg = option("segment-id", Some('s'), "An active segment; get-metadata lists them").required();
const SUBSCRIPTION: Arg = option("subscription", Some('s'), "Name of the subscription").required();
const FORCE: Arg = flag("force", Some('f'), "Although clients are connected");

fn properties(values: &Values) -> Result<Option<Value>> {
    let pair = |text: &str| {
        let (key, value) =
            text.split_once('=').with_context(|| format!("'{text}' is no property: write KEY=VALUE"))?;
        Ok((key.to_owned(), json!(value)))
    };
    Ok(Some(values.all("property").into_iter().map(pair).collect::<Result<Map<_, _>>>()?.into()))
}

/// A row is `option, field of the policy, how its value is read, what it says`.
macro_rules! auto_scale {
    ($( $name:literal, $field:literal, $read:expr, $says:literal; )*) => {
        const fn auto_scale_args(of: Arg) -> [Arg; 2 + [$($name),*].len()] {
            [of, flag("disable", None, "Split and merge by hand only"), $(option($name, None, $says)),*]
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
    text.parse().with_context(|| format!("'{text}' is no whole number"))
}

auto_scale! {
    "min-segments", "minSegments", count, "Merges end at so many [default: 1]";
    "max-segments", "maxSegments", count, "Splits end at so many [default: 64]";
    "split-cooldown", "splitCooldownSeconds", seconds, "Between two rounds of splits [default: 1m]";
    "merge-cooldown", "mergeCooldownSeconds", seconds, "Between two rounds of merges [default: 5m]";
    "merge-window", "mergeWindowSeconds", seconds, "For how long segments are cold before a merge [default: 5m]";
    "split-msg-rate-in", "splitMsgRateInThreshold", count, "Hot above so many messages in a second [default: 10000]";
    "split-bytes-rate-in", "splitBytesRateInThreshold", bytes, "… or bytes [default: 50M]";
    "split-msg-rate-out", "splitMsgRateOutThreshold", count, "… or messages out [default: 50000]";
    "split-bytes-rate-out", "splitBytesRateOutThreshold", bytes, "… or bytes out [default: 250M]";
    "merge-msg-rate-in", "mergeMsgRateInThreshold", count, "Cold below so many messages in a second [default: 1000]";
    "merge-bytes-rate-in", "mergeBytesRateInThreshold", bytes, "… and bytes [default: 5M]";
    "merge-msg-rate-out", "mergeMsgRateOutThreshold", count, "… and messages out [default: 5000]";
    "merge-bytes-rate-out", "mergeBytesRateOutThreshold", bytes, "… and bytes out [default: 25M]";
}

pub(super) const VERBS: &[Verb] = &[
    get(
        "list",
        "/scalable/{namespace}",
        &[NAMESPACE, option("property", Some('p'), "Only those that have it, as KEY=VALUE")],
        "Scalable topics of a namespace",
    )
    .query(&[("property", "property")]),
    put(
        "create",
        "/scalable/{topic:name}",
        &[
            TOPIC,
            option("segments", Some('s'), "How many it begins with [default: 1]"),
            option("property", Some('p'), "KEY=VALUE; more than once or with commas").many(),
        ],
        "Create a scalable topic",
    )
    .query(&[("segments", "numInitialSegments")])
    .body(properties),
    post(
        "migrate",
        "/scalable/{topic:name}/migrate",
        &[TOPIC, FORCE],
        "Make a regular topic scalable, for good",
    )
    .query(&[("force", "force")]),
    get("get-metadata", "/scalable/{topic:name}", &[TOPIC], "Its segments, and which came of which"),
    get(
        "stats",
        "/scalable/{topic:name}/stats",
        &[TOPIC],
        "Rates, clients and backlogs, and who serves what",
    ),
    get(
        "segment-stats",
        "/scalable/{segment}/stats",
        &[word("segment", "As stats names it, e.g. segment://public/default/events/0000-ffff-0")],
        "Rates, clients and backlogs of one segment",
    ),
    delete("delete", "/scalable/{topic:name}", &[TOPIC, FORCE], "Delete it with all its segments")
        .query(&[("force", "force")]),
    post(
        "split-segment",
        "/scalable/{topic:name}/split/{segment-id}",
        &[TOPIC, SEGMENT],
        "Split a segment in halves",
    ),
    post(
        "merge-segments",
        "/scalable/{topic:name}/merge/{segment-id-1}/{segment-id-2}",
        &[
            TOPIC,
            option("segment-id-1", None, "An active segment").required(),
            option("segment-id-2", None, "Its neighbour").required(),
        ],
        "Merge two segments",
    ),
    post(
        "rebucket-segment",
        "/scalable/{topic:name}/rebucket/{segment-id}",
        &[
            TOPIC,
            SEGMENT,
            option("bucket-count", Some('b'), "How many stream consumers can share it").required(),
        ],
        "Replace a segment by one with another number of buckets",
    )
    .query(&[("bucket-count", "bucketCount")]),
    get("subscriptions", "/scalable/{topic:name}/subscriptions", &[TOPIC], "Names of the subscriptions"),
    put(
        "create-subscription",
        "/scalable/{topic:name}/subscriptions/{subscription}",
        &[TOPIC, SUBSCRIPTION],
        "Create a subscription that begins with all that is stored",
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
        &[TOPIC, SUBSCRIPTION, option("time", Some('t'), "How long ago, e.g. 2h").required()],
        "Move a subscription to a time",
    ),
    post(
        "clear-backlog",
        "/scalable/{topic:name}/subscriptions/{subscription}/skip-all",
        &[TOPIC, SUBSCRIPTION],
        "Skip all messages",
    ),
    get(
        "get-auto-scale-policy",
        "/scalable/{topic:name}/autoScalePolicy",
        &[TOPIC],
        "When it splits and merges",
    ),
    post(
        "set-auto-scale-policy",
        "/scalable/{topic:name}/autoScalePolicy",
        &auto_scale_args(TOPIC),
        "Say when it splits and merges; what is left out is as its namespace says",
    )
    .body(auto_scale),
    delete(
        "remove-auto-scale-policy",
        "/scalable/{topic:name}/autoScalePolicy",
        &[TOPIC],
        "Back to its namespace's",
    ),
];

const OF_NAMESPACE: &str = "/namespaces/{namespace}/scalableTopicAutoScalePolicy";

pub(super) const OF_NAMESPACES: &[Verb] = &[
    get("get-auto-scale-policy", OF_NAMESPACE, &[NAMESPACE], "When scalable topics split and merge"),
    post(
        "set-auto-scale-policy",
        OF_NAMESPACE,
        &auto_scale_args(NAMESPACE),
        "Say when scalable topics split and merge",
    )
    .body(auto_scale),
    delete("remove-auto-scale-policy", OF_NAMESPACE, &[NAMESPACE], "Back to the broker's default"),
];
