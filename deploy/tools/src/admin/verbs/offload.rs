//! Defines the commands for tiered storage.

use anyhow::Result;
use serde_json::{Value, json};

use super::{NAMESPACE, TOPIC};
use crate::admin::convert::{bytes, seconds};
use crate::admin::verb::{Arg, Values, Verb, delete, flag, get, option, post, put};

const STORE: Arg = option(
    "bucket",
    Some('b'),
    "Name or bucket of one of the brokers' object stores [default: the first one]",
);
const SIZE: Arg = option(
    "size",
    Some('s'),
    "Size of the newest closed ledgers that are not offloaded, e.g. 10G; 0 offloads each ledger at once [default: no limit]",
).size();
const TIME: Arg =
    option("time", Some('t'), "Time after which a closed ledger is offloaded, e.g. 1d [default: no limit]")
        .duration();
const LAG: Arg = option(
    "lag",
    Some('l'),
    "Time for which the bookies keep an offloaded ledger; -1 keeps it [default: 4h]",
)
.duration();

const OF_NAMESPACE: &str = "/namespaces/{namespace}/offloadPolicies";
const OF_TOPIC: &str = "/{topic}/offloadPolicies";

pub(super) const NAMESPACE_VERBS: &[Verb] = &[
    post(
        "set-offload-policies",
        OF_NAMESPACE,
        &[NAMESPACE, STORE, SIZE, TIME, LAG],
        "Set when closed ledgers move to an object store",
    )
    .body(policies),
    get(
        "get-offload-policies",
        OF_NAMESPACE,
        &[NAMESPACE],
        "Show when closed ledgers move to an object store",
    ),
    delete("remove-offload-policies", OF_NAMESPACE, &[NAMESPACE], "Stop offloading further ledgers"),
];

pub(super) const TOPIC_VERBS: &[Verb] = &[
    post(
        "set-offload-policies",
        OF_TOPIC,
        &[TOPIC, STORE, SIZE, TIME, LAG],
        "Set when a topic's closed ledgers move to an object store",
    )
    .body(policies),
    get("get-offload-policies", OF_TOPIC, &[TOPIC], "Show a topic's own offload policies"),
    delete(
        "remove-offload-policies",
        OF_TOPIC,
        &[TOPIC],
        "Remove a topic's offload policies, so that its namespace's apply",
    ),
    put(
        "offload",
        "/{topic}/offload",
        &[
            TOPIC,
            option(
                "size-threshold",
                Some('s'),
                "Size of the newest closed ledgers that are not offloaded, e.g. 10G [default: 0]",
            ).size(),
        ],
        "Start to offload a topic's closed ledgers",
    )
    .body(|values| Ok(Some(json!({ "sizeThreshold": values.find("size-threshold").map_or(Ok(0), bytes)? })))),
    get("offload-status", "/{topic}/offload", &[TOPIC], "Show the status of a topic's offloading"),
    delete(
        "give-up-ledger",
        "/{topic}/offload",
        &[
            TOPIC,
            option("ledger", None, "Id of the ledger").required(),
            flag("force", None, "Remove the ledger even if no reader has found it missing or damaged"),
        ],
        "Remove an offloaded ledger whose objects are lost, so that subscriptions continue; its messages are gone",
    )
    .query(&[("ledger", "ledger"), ("force", "force")]),
];

fn policies(values: &Values) -> Result<Option<Value>> {
    let lag = values.find("lag").map(seconds).transpose()?;
    Ok(Some(json!({
        "managedLedgerOffloadBucket": values.find("bucket"),
        "managedLedgerOffloadThresholdInBytes": values.find("size").map(bytes).transpose()?,
        "managedLedgerOffloadThresholdInSeconds": values.find("time").map(seconds).transpose()?,
        "managedLedgerOffloadDeletionLagInMillis": lag.map(|seconds| seconds.saturating_mul(1_000).max(-1)),
    })))
}
