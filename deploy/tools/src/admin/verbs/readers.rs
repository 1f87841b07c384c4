//! Defines the commands of `admin readers`.

use super::TOPIC;
use crate::admin::verb::{Arg, Verb, delete, flag, get, option, positional, post};

const NAME: Arg = positional("reader", "Name of the subscription or the group");
const NAMESPACE: Arg = option(
    "group-namespace",
    None,
    "Namespace of the Kafka group, or none for another kind of reader; needed only if several have the name",
);
const TO: Arg = option("to", None, "Move to an end: earliest or latest");
const SINCE: Arg = option("since", None, "Move to a time, such as 2h (ago) or 2026-01-31T08:15:00Z");
const OFFSET: Arg = option("offset", None, "Move to an offset; a partitioned topic also needs --partition");
const PARTITION: Arg = option("partition", None, "Move only in this partition");
const EXECUTE: Arg =
    flag("execute", None, "Move the reader; without this flag, the command only shows the effect");
const FORCE: Arg = flag("force", Some('f'), "Delete a subscription even if consumers are connected");

pub(super) const VERBS: &[Verb] = &[
    get("list", "/{topic}/readers", &[TOPIC], "list the readers of a topic, with their members, lag and age"),
    post(
        "reset",
        "/{topic}/reader/{reader}/reset",
        &[TOPIC, NAME, TO, SINCE, OFFSET, PARTITION, NAMESPACE, EXECUTE],
        "preview or apply the move of a reader to a time, an offset or an end",
    )
    .query(&[
        (TO.name, "to"),
        (SINCE.name, "since"),
        (OFFSET.name, "offset"),
        (PARTITION.name, "partition"),
        (NAMESPACE.name, "groupNamespace"),
    ])
    .confirmed_by(EXECUTE.name),
    post(
        "pause",
        "/{topic}/reader/{reader}/pause",
        &[TOPIC, NAME, NAMESPACE],
        "stop delivering to a reader, whose consumers stay connected",
    )
    .query(&[(NAMESPACE.name, "groupNamespace")]),
    delete(
        "resume",
        "/{topic}/reader/{reader}/pause",
        &[TOPIC, NAME, NAMESPACE],
        "deliver to a paused reader again",
    )
    .query(&[(NAMESPACE.name, "groupNamespace")]),
    delete(
        "delete",
        "/{topic}/reader/{reader}",
        &[TOPIC, NAME, NAMESPACE, FORCE],
        "delete a subscription, or the offsets that a group has in a topic",
    )
    .query(&[(NAMESPACE.name, "groupNamespace"), (FORCE.name, "force")]),
];
