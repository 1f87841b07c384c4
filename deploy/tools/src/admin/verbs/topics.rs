//! Defines the `admin topics` commands, except those for subscriptions.

use anyhow::Result;
use serde_json::Value;

use super::{NAMESPACE, TOPIC};
use crate::admin::convert::number;
use crate::admin::verb::{
    Arg, IS_PARTITIONED, Values, Verb, delete, flag, get, option, positional, post, put,
};

const PARTITIONS: Arg = option("partitions", Some('p'), "Total number of partitions").required();
const FORCE: Arg = flag("force", Some('f'), "Delete the topic even if clients are connected");
const SUBSCRIPTION: Arg = Arg {
    required: false,
    ..positional("subscription", "Subscription whose delivery to diagnose; omit it to diagnose publishing")
};

fn partitions(values: &Values) -> Result<Option<Value>> {
    values.find("partitions").map(number).transpose()
}

pub(super) const VERBS: &[Verb] = &[
    get(
        "list",
        "/persistent/{namespace}",
        &[
            Arg { required: false, ..NAMESPACE },
            option(
                "sort",
                None,
                "Show statistics, sorted by size, backlog, rate or age; without a namespace, covers all \
                 namespaces",
            ),
            option("limit", None, "Number of topics to list with --sort [default: 50]"),
        ],
        "List the topics of a namespace",
    )
    .or("sort", "/{namespace:or-all}/summary")
    .query(&[("sort", "sort"), ("limit", "limit")]),
    get(
        "list-partitioned-topics",
        "/persistent/{namespace}/partitioned",
        &[NAMESPACE],
        "List the partitioned topics of a namespace",
    ),
    put(
        "create",
        "/{topic}",
        &[TOPIC, option("partitions", Some('p'), "Number of partitions [default: a non-partitioned topic]")],
        "Create a topic, with or without partitions",
    )
    .or("partitions", "/{topic}/partitions")
    .body(partitions),
    delete("delete", "/{topic}", &[TOPIC, FORCE], "Delete a topic with all of its partitions")
        .or(IS_PARTITIONED, "/{topic}/partitions")
        .query(&[("force", "force")]),
    put(
        "create-partitioned-topic",
        "/{topic}/partitions",
        &[TOPIC, PARTITIONS],
        "Create a partitioned topic",
    )
    .body(partitions),
    post(
        "update-partitioned-topic",
        "/{topic}/partitions",
        &[TOPIC, PARTITIONS],
        "Increase the number of partitions of a topic",
    )
    .body(partitions),
    get(
        "get-partitioned-topic-metadata",
        "/{topic}/partitions",
        &[TOPIC],
        "Show the number of partitions of a topic",
    ),
    delete(
        "delete-partitioned-topic",
        "/{topic}/partitions",
        &[TOPIC, FORCE],
        "Delete a partitioned topic and all of its partitions",
    )
    .query(&[("force", "force")]),
    get("stats", "/{topic}/stats", &[TOPIC], "Show a topic's rates, clients and backlogs"),
    get("stats-internal", "/{topic}/internalStats", &[TOPIC], "Show a topic's ledgers and cursors"),
    get(
        "partitioned-stats",
        "/{topic}/partitioned-stats",
        &[TOPIC],
        "Show the combined statistics of all partitions of a topic",
    ),
    get(
        "why",
        "/{topic}/why",
        &[TOPIC, SUBSCRIPTION],
        "Explain why a subscription receives no messages, or why publishing is blocked",
    )
    .or("subscription", "/{topic}/subscription/{subscription}/why"),
    get(
        "views",
        "/{topic}/views",
        &[TOPIC],
        "Show a topic's offsets, and its settings in the terms of Kafka and AMQP",
    ),
    get(
        "durability",
        "/{topic}/durability",
        &[TOPIC],
        "Show the copies that new messages get, and warn if Kafka's settings ask for more",
    ),
    get(
        "kafka-groups",
        "/{topic}/kafkaGroups",
        &[TOPIC],
        "List the Kafka consumer groups that have committed offsets for a topic, with their lag",
    ),
    delete(
        "truncate",
        "/{topic}/truncate",
        &[TOPIC],
        "Delete all messages of a topic, regardless of retention",
    ),
    put(
        "compact",
        "/{topic}/compaction",
        &[TOPIC],
        "Start a compaction; consumers that read compacted then receive only the latest message of each key",
    ),
    get("compaction-status", "/{topic}/compaction", &[TOPIC], "Show the status of the latest compaction"),
    get("get-properties", "/{topic}/properties", &[TOPIC], "Show the properties of a topic"),
    post("terminate", "/{topic}/terminate", &[TOPIC], "Permanently stop a topic from accepting new messages"),
    put(
        "unload",
        "/{topic}/unload",
        &[TOPIC],
        "Unload a topic from its broker; clients reconnect automatically",
    ),
    get("last-message-id", "/{topic}/lastMessageId", &[TOPIC], "Show the id of a topic's last message"),
    get("lookup", "/lookup/v2/topic/{topic}", &[TOPIC], "Show the broker that serves a topic"),
    get("bundle-range", "/lookup/v2/topic/{topic}/bundle", &[TOPIC], "Show the bundle that contains a topic"),
];
