//! `admin topics …`, but for the subscriptions.

use anyhow::Result;
use serde_json::Value;

use super::{NAMESPACE, TOPIC};
use crate::admin::convert::number;
use crate::admin::verb::{Arg, Values, Verb, delete, flag, get, option, post, put, word};

const PARTITIONS: Arg = option("partitions", Some('p'), "How many partitions").required();
const FORCE: Arg = flag("force", Some('f'), "Although clients are connected");
const SUBSCRIPTION: Arg =
    Arg { required: false, ..word("subscription", "Ask about it; without one, about publishing") };

fn partitions(values: &Values) -> Result<Option<Value>> {
    number(values.get("partitions")?).map(Some)
}

pub(super) const VERBS: &[Verb] = &[
    get(
        "list",
        "/persistent/{namespace}",
        &[
            Arg { required: false, ..NAMESPACE },
            option("sort", None, "By size, backlog, rate or age, with figures; without a namespace, of all"),
            option("limit", None, "How many are listed with --sort [default: 50]"),
        ],
        "Topics of a namespace",
    )
    .or("sort", "/{namespace:or-all}/summary")
    .query(&[("sort", "sort"), ("limit", "limit")]),
    get(
        "list-partitioned-topics",
        "/persistent/{namespace}/partitioned",
        &[NAMESPACE],
        "Partitioned topics of a namespace",
    ),
    put("create", "/{topic}", &[TOPIC], "Create a topic without partitions"),
    delete("delete", "/{topic}", &[TOPIC, FORCE], "Delete a topic without partitions")
        .query(&[("force", "force")]),
    put(
        "create-partitioned-topic",
        "/{topic}/partitions",
        &[TOPIC, PARTITIONS],
        "Create a partitioned topic",
    )
    .body(partitions),
    post("update-partitioned-topic", "/{topic}/partitions", &[TOPIC, PARTITIONS], "Add partitions")
        .body(partitions),
    get("get-partitioned-topic-metadata", "/{topic}/partitions", &[TOPIC], "How many partitions there are"),
    delete(
        "delete-partitioned-topic",
        "/{topic}/partitions",
        &[TOPIC, FORCE],
        "Delete a topic with its partitions",
    )
    .query(&[("force", "force")]),
    get("stats", "/{topic}/stats", &[TOPIC], "Rates, clients and backlogs"),
    get("stats-internal", "/{topic}/internalStats", &[TOPIC], "Ledgers and cursors"),
    get("partitioned-stats", "/{topic}/partitioned-stats", &[TOPIC], "Of all partitions together"),
    get(
        "why",
        "/{topic}/why",
        &[TOPIC, SUBSCRIPTION],
        "Why nothing is delivered to a subscription, or nothing published",
    )
    .or("subscription", "/{topic}/subscription/{subscription}/why"),
    get(
        "kafka-groups",
        "/{topic}/kafkaGroups",
        &[TOPIC],
        "Kafka's groups that have offsets in it, with their lag",
    ),
    delete("truncate", "/{topic}/truncate", &[TOPIC], "Drop all messages, whatever retention says"),
    put(
        "compact",
        "/{topic}/compaction",
        &[TOPIC],
        "Begin a compaction: of the messages of a key only the newest stays for those who read compacted",
    ),
    get("compaction-status", "/{topic}/compaction", &[TOPIC], "What became of the last compaction"),
    get("get-properties", "/{topic}/properties", &[TOPIC], "Properties of the topic"),
    post("terminate", "/{topic}/terminate", &[TOPIC], "Take no more messages, for ever"),
    put("unload", "/{topic}/unload", &[TOPIC], "Close the topic; clients come back by themselves"),
    get("last-message-id", "/{topic}/lastMessageId", &[TOPIC], "The latest message"),
    get("lookup", "/lookup/v2/topic/{topic}", &[TOPIC], "The broker that serves the topic"),
    get("bundle-range", "/lookup/v2/topic/{topic}/bundle", &[TOPIC], "The bundle that the topic is in"),
];
