//! Defines the `admin bookies` commands.

use anyhow::Result;
use serde_json::{Value, json};

use crate::admin::verb::{Arg, Values, Verb, delete, get, option, post, put};

const BOOKIE: Arg =
    option("bookie", Some('b'), "Id of the bookie, as shown by `bookies list-bookies`").required();

const TOPIC: Arg = option("topic", Some('t'), "Look only at this topic, with its partitions");

fn rack_info(values: &Values) -> Result<Option<Value>> {
    Ok(Some(json!({"rack": values.get("rack")?, "hostname": values.find("hostname")})))
}

pub(super) const VERBS: &[Verb] = &[
    get("status", "/bookies/status", &[], "Show the state, zone and disk usage of each bookie").alias("list"),
    get("list-bookies", "/bookies/all", &[], "List the ids of all bookies, including stopped ones"),
    get("replicas", "/bookies/replicas", &[TOPIC], "Show how many good replicas the ledgers have, and what is being repaired")
        .query(&[("topic", "topic")]),
    put("pause-recovery", "/bookies/recovery-pause", &[], "Stop restoring and moving replicas, e.g. during maintenance"),
    delete("resume-recovery", "/bookies/recovery-pause", &[], "Resume restoring and moving replicas"),
    post(
        "accept-loss",
        "/bookies/losses",
        &[TOPIC, option("confirm", None, "Give the entries up for good; the value is the code that the preview shows")],
        "Show the entries that no running bookie has; with --confirm, give them up so that their topics work again",
    )
    .query(&[("topic", "topic"), ("confirm", "confirm")])
    .confirmed_by("confirm"),
    get("racks-placement", "/bookies/racks-info", &[], "Show the rack and group of each bookie"),
    get("get-bookie-rack", "/bookies/racks-info/{bookie}", &[BOOKIE], "Show the rack of a bookie"),
    post(
        "set-bookie-rack",
        "/bookies/racks-info/{bookie}",
        &[
            BOOKIE,
            option("rack", Some('r'), "Rack of the bookie, e.g. /region/rack").required(),
            option("group", Some('g'), "Group of the bookie; a namespace can be restricted to a group")
                .required(),
            option("hostname", None, "Host name of the bookie"),
        ],
        "Set the rack and group of a bookie",
    )
    .query(&[("group", "group")])
    .body(rack_info),
    delete(
        "delete-bookie-rack",
        "/bookies/racks-info/{bookie}",
        &[BOOKIE],
        "Remove the rack and group of a bookie",
    ),
];
