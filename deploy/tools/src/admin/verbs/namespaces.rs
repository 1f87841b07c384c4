//! Defines the `admin namespaces` commands, except those for policies.

use anyhow::Result;
use serde_json::{Value, json};

use super::{NAMESPACE, TENANT};
use crate::admin::convert;
use crate::admin::verb::{Arg, Values, Verb, delete, flag, get, option, post, put};

const BUNDLE: Arg = option("bundle", Some('b'), "Range of a single bundle, e.g. 0x00000000_0x40000000");
const PROPERTY_KEY: Arg = option("key", Some('k'), "Name of the property").required();
const SUBSCRIPTION: Arg = option("sub", Some('s'), "Name of the subscription");

const STORAGE_QUOTA: &str = "/namespaces/{namespace}/storageQuota";

fn storage_limit(values: &Values) -> Result<Option<Value>> {
    Ok(Some(convert::bytes(values.get("limit")?)?.into()))
}

fn bundles(values: &Values) -> Result<Option<Value>> {
    Ok(match values.find("bundles") {
        Some(_) => Some(json!({"bundles": {"numBundles": values.count("bundles")?}})),
        None => None,
    })
}

pub(super) const VERBS: &[Verb] = &[
    get("list", "/namespaces/{tenant}", &[TENANT], "List the namespaces of a tenant"),
    get("topics", "/namespaces/{namespace}/topics", &[NAMESPACE], "List the topics of a namespace"),
    get("policies", "/namespaces/{namespace}", &[NAMESPACE], "Show all policies of a namespace"),
get("get-storage-quota", STORAGE_QUOTA, &[NAMESPACE], "Show the storage quotas of a namespace and its tenant, with their usage"),
post("set-storage-quota", STORAGE_QUOTA, &[NAMESPACE, option("limit", Some('l'), "Maximum size of all copies of the messages on the bookies, such as 500G").size().required()], "Hold the producers of a namespace while it stores more than a limit").body(storage_limit),
delete("remove-storage-quota", STORAGE_QUOTA, &[NAMESPACE], "Remove the storage quota of a namespace"),
    put(
        "create",
        "/namespaces/{namespace}",
        &[
            NAMESPACE,
            option(
                "bundles",
                Some('b'),
                "Number of bundles that the namespace's topics are divided into [default: chosen by the broker]",
            ),
        ],
        "Create a namespace",
    )
    .body(bundles),
    delete(
        "delete",
        "/namespaces/{namespace}",
        &[NAMESPACE, flag("force", Some('f'), "Also delete all topics of the namespace")],
        "Delete a namespace",
    )
    .query(&[("force", "force")]),
    get(
        "deletion-status",
        "/namespaces/{namespace}/deletion",
        &[NAMESPACE],
        "Show whether a namespace is being deleted, and how many topics are left",
    ),
    get(
        "bundles",
        "/namespaces/{namespace}/bundles",
        &[NAMESPACE],
        "Show the boundaries of a namespace's bundles",
    ),
    put(
        "unload",
        "/namespaces/{namespace}/unload",
        &[NAMESPACE, BUNDLE],
        "Unload all bundles of a namespace, or one bundle, so that other brokers can take them over",
    )
    .or("bundle", "/namespaces/{namespace}/{bundle}/unload"),
    put(
        "set-property",
        "/namespaces/{namespace}/property/{key}/{value}",
        &[NAMESPACE, PROPERTY_KEY, option("value", Some('v'), "Value of the property").required()],
        "Set a property of a namespace",
    ),
    get(
        "get-properties",
        "/namespaces/{namespace}/properties",
        &[NAMESPACE],
        "Show the properties of a namespace",
    ),
    delete(
        "remove-property",
        "/namespaces/{namespace}/property/{key}",
        &[NAMESPACE, PROPERTY_KEY],
        "Remove a property of a namespace",
    ),
    put(
        "split-bundle",
        "/namespaces/{namespace}/{bundle}/split",
        &[
            NAMESPACE,
            BUNDLE.required(),
            flag(
                "unload",
                Some('u'),
                "Unload both halves after the split, so that other brokers can take them over",
            ),
            option(
                "split-algorithm-name",
                None,
                "Algorithm that chooses the split point, e.g. range_equally_divide",
            ),
        ],
        "Split a bundle",
    )
    .query(&[("unload", "unload"), ("split-algorithm-name", "splitAlgorithmName")]),
    post(
        "clear-backlog",
        "/namespaces/{namespace}/clearBacklog",
        &[NAMESPACE, SUBSCRIPTION],
        "Skip the backlog of all subscriptions in a namespace, or of those with the given name. Kafka's consumer groups need `readers reset`",
    )
    .or("sub", "/namespaces/{namespace}/clearBacklog/{sub}")
    .note("Kafka consumer groups, if any, keep their lag; move them with `magnetar admin readers reset`"),
    post(
        "unsubscribe",
        "/namespaces/{namespace}/unsubscribe/{sub}",
        &[NAMESPACE, SUBSCRIPTION.required()],
        "Delete a subscription from every topic of a namespace. Kafka's consumer groups need `readers delete`",
    )
    .note("Kafka consumer groups, if any, are kept; delete them with `magnetar admin readers delete`"),
];
