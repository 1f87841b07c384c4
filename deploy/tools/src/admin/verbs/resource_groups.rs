//! Defines the `admin resourcegroups` commands and the limit commands of tenants and clusters. Those limits
//! are stored as the resource groups `tenant:NAME` and `cluster:NAME`.

use anyhow::Result;
use serde_json::{Map, Value};

use super::{CLUSTER, TENANT};
use crate::admin::convert;
use crate::admin::verb::{Arg, Values, Verb, delete, get, option, positional, put};

const GROUP: Arg = positional("group", "Name of the resource group");

/// The configurable limits, each as (option name, JSON field, help text).
#[rustfmt::skip]
pub const LIMITS: [(&str, &str, &str); 18] = [
    ("msg-publish-rate", "publishRateInMsgs", "Maximum messages published per second, over all of the namespaces; -1 means no limit"),
    ("byte-publish-rate", "publishRateInBytes", "Maximum bytes published per second, over all of the namespaces; -1 means no limit"),
    ("msg-dispatch-rate", "dispatchRateInMsgs", "Maximum messages delivered per second, over all of the namespaces; -1 means no limit"),
    ("byte-dispatch-rate", "dispatchRateInBytes", "Maximum bytes delivered per second, over all of the namespaces; -1 means no limit"),
    ("subscribe-rate", "subscribesPerConsumerAndMinute", "Maximum number of times per minute that one consumer may subscribe; 0 or -1 means no limit"),
    ("max-namespaces", "maxNamespacesPerTenant", "Maximum number of namespaces per tenant; 0 or -1 means no limit"),
    ("max-topics", "maxTopicsPerNamespace", "Maximum number of topics per namespace; 0 or -1 means no limit"),
    ("max-producers", "maxProducersPerTopic", "Maximum number of producers per topic; 0 or -1 means no limit"),
    ("max-consumers", "maxConsumersPerTopic", "Maximum number of consumers per topic; 0 or -1 means no limit"),
    ("max-subscriptions", "maxSubscriptionsPerTopic", "Maximum number of subscriptions per topic; 0 or -1 means no limit"),
    ("max-connections", "maxConnectionsPerTenant", "Maximum number of a tenant's connections to one broker; 0 or -1 restores the default"),
    ("max-groups", "maxGroupsPerTenant", "Maximum number of a tenant's Kafka and RocketMQ groups on one broker; 0 or -1 restores the default"),
    ("max-queues", "maxQueuesPerTenant", "Maximum number of AMQP queues per tenant; 0 or -1 restores the default"),
    ("max-exchanges", "maxExchangesPerTenant", "Maximum number of AMQP exchanges per tenant; 0 or -1 restores the default"),
    ("max-bindings", "maxBindingsPerTenant", "Maximum number of AMQP bindings per tenant; 0 or -1 restores the default"),
    ("max-metadata-bytes", "maxMetadataBytesPerTenant", "Maximum size of a tenant's stored topics, subscriptions, schemas, exchanges, queues, bindings and group settings; 0 or -1 restores the default"),
    ("max-replicas", "maxReplicas", "Maximum ensemble size, and thus number of copies, of a tenant's new ledgers; 0 or -1 means no limit"),
    ("max-storage-bytes", "maxStorageBytes", "Maximum size of all copies of a tenant's messages on the bookies, such as 500G; 0 or -1 means no limit"),
];
const ARGS: &[Arg] = &limits_of(GROUP);

const fn is_size(option: &str) -> bool {
    matches!(
        option.as_bytes(),
        b"byte-publish-rate" | b"byte-dispatch-rate" | b"max-metadata-bytes" | b"max-storage-bytes"
    )
}

const fn limits_of(owner: Arg) -> [Arg; LIMITS.len() + 1] {
    let mut args = [owner; _];
    let mut at = 0;
    while at < LIMITS.len() {
        let limit = option(LIMITS[at].0, None, LIMITS[at].2);
        args[at + 1] = if is_size(limit.name) { limit.size() } else { limit };
        at += 1;
    }
    args
}

fn limits(values: &Values) -> Result<Option<Value>> {
    let given = LIMITS.iter().filter(|(option, ..)| values.find(option).is_some());
    let limits = given.map(|(option, property, _)| {
        let limit =
            if is_size(option) { convert::bytes(values.get(option)?)? } else { values.count(option)? };
        Ok(((*property).to_owned(), limit.into()))
    });
    Ok(Some(Value::Object(limits.collect::<Result<Map<_, _>>>()?)))
}

pub(super) const VERBS: &[Verb] = &[
    get("list", "/resourcegroups", &[], "List all resource groups"),
    get("get", "/resourcegroups/{group}", &[GROUP], "Show the limits of a resource group"),
    put(
        "create",
        "/resourcegroups/{group}",
        ARGS,
        "Create a resource group; limits that are not given are unlimited",
    )
    .body(limits),
    put(
        "update",
        "/resourcegroups/{group}",
        ARGS,
        "Change the given limits of a resource group; the others keep their values",
    )
    .body(limits),
    delete(
        "delete",
        "/resourcegroups/{group}",
        &[GROUP],
        "Delete a resource group that contains no namespaces",
    ),
];

pub(super) const TENANT_VERBS: &[Verb] = &[
    get(
        "storage",
        "/tenants/{tenant}/storage-quotas",
        &[TENANT],
        "Show the storage quotas of a tenant and its namespaces, with their usage",
    ),
    get(
        "get-limits",
        "/resourcegroups/tenant:{tenant}",
        &[TENANT],
        "Show the rate and count limits of a tenant",
    ),
    put(
        "set-limits",
        "/resourcegroups/tenant:{tenant}",
        &limits_of(TENANT),
        "Change the given limits of a tenant; the others keep their values",
    )
    .body(limits),
    delete("remove-limits", "/resourcegroups/tenant:{tenant}", &[TENANT], "Remove all limits of a tenant"),
];

pub(super) const CLUSTER_VERBS: &[Verb] = &[
    get("storage", "/storage-quotas", &[], "Show all storage quotas, with their usage"),
    get(
        "get-limits",
        "/resourcegroups/cluster:{cluster}",
        &[CLUSTER],
        "Show the rate and count limits of a cluster",
    ),
    put(
        "set-limits",
        "/resourcegroups/cluster:{cluster}",
        &limits_of(CLUSTER),
        "Change the given limits of a cluster; the others keep their values",
    )
    .body(limits),
    delete(
        "remove-limits",
        "/resourcegroups/cluster:{cluster}",
        &[CLUSTER],
        "Remove all limits of a cluster",
    ),
];
