//! `admin resourcegroups …`, and the limits of tenants and clusters: the groups `tenant:NAME` and `cluster:NAME`.

use anyhow::Result;
use serde_json::{Map, Value};

use super::TENANT;
use crate::admin::verb::{Arg, Values, Verb, delete, get, option, put, word};

const GROUP: Arg = word("group", "Name of the resource group");

const CLUSTER: Arg = word("cluster", "Name of the cluster");
/// Option, property of the record, help.
#[rustfmt::skip]
const LIMITS: [(&str, &str, &str); 10] = [
    ("msg-publish-rate", "publishRateInMsgs", "Messages published a second by all its namespaces; -1 without limit"),
    ("byte-publish-rate", "publishRateInBytes", "Bytes published a second"),
    ("msg-dispatch-rate", "dispatchRateInMsgs", "Messages delivered a second"),
    ("byte-dispatch-rate", "dispatchRateInBytes", "Bytes delivered a second"),
    ("subscribe-rate", "subscribesPerConsumerAndMinute", "How often a minute one consumer may subscribe"),
    ("max-namespaces", "maxNamespacesPerTenant", "Namespaces of a tenant"),
    ("max-topics", "maxTopicsPerNamespace", "Topics of each namespace"),
    ("max-producers", "maxProducersPerTopic", "Producers of each topic"),
    ("max-consumers", "maxConsumersPerTopic", "Consumers of each topic"),
    ("max-subscriptions", "maxSubscriptionsPerTopic", "Subscriptions of each topic"),
];
const ARGS: &[Arg] = &limits_of(GROUP);

const fn limits_of(whose: Arg) -> [Arg; LIMITS.len() + 1] {
    let (mut args, mut at) = ([whose; _], 0);
    while at < LIMITS.len() {
        args[at + 1] = option(LIMITS[at].0, None, LIMITS[at].2);
        at += 1;
    }
    args
}

fn limits(values: &Values) -> Result<Option<Value>> {
    let given = LIMITS.iter().filter(|(option, ..)| values.find(option).is_some());
    let limits =
        given.map(|(option, property, _)| Ok(((*property).to_owned(), values.count(option)?.into())));
    Ok(Some(Value::Object(limits.collect::<Result<Map<_, _>>>()?)))
}

pub(super) const VERBS: &[Verb] = &[
    get("list", "/resourcegroups", &[], "All resource groups"),
    get("get", "/resourcegroups/{group}", &[GROUP], "The rates of a group"),
    put("create", "/resourcegroups/{group}", ARGS, "Make a group of namespaces with common rates")
        .body(limits),
    put("update", "/resourcegroups/{group}", ARGS, "Change some of a group's rates").body(limits),
    delete("delete", "/resourcegroups/{group}", &[GROUP], "Delete a group that no namespace is in"),
];

pub(super) const OF_TENANTS: &[Verb] = &[
    get("get-limits", "/resourcegroups/tenant:{tenant}", &[TENANT], "Rates and counts of a whole tenant"),
    put("set-limits", "/resourcegroups/tenant:{tenant}", &limits_of(TENANT), "Change some of them")
        .body(limits),
    delete("remove-limits", "/resourcegroups/tenant:{tenant}", &[TENANT], "Remove all of them"),
];

pub(super) const OF_CLUSTERS: &[Verb] = &[
    get("get-limits", "/resourcegroups/cluster:{cluster}", &[CLUSTER], "Rates and counts of a whole cluster"),
    put("set-limits", "/resourcegroups/cluster:{cluster}", &limits_of(CLUSTER), "Change some of them")
        .body(limits),
    delete("remove-limits", "/resourcegroups/cluster:{cluster}", &[CLUSTER], "Remove all of them"),
];
