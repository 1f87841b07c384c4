//! `admin namespaces …`, but for the policies.

use anyhow::Result;
use serde_json::{Value, json};

use super::{NAMESPACE, TENANT};
use crate::admin::verb::{Arg, Values, Verb, delete, flag, get, option, post, put};

const BUNDLE: Arg = option("bundle", Some('b'), "One bundle only, e.g. 0x00000000_0x40000000");
const SUBSCRIPTION: Arg = option("sub", Some('s'), "Name of the subscription");

fn bundles(values: &Values) -> Result<Option<Value>> {
    Ok(match values.find("bundles") {
        Some(_) => Some(json!({"bundles": {"numBundles": values.count("bundles")?}})),
        None => None,
    })
}

pub(super) const VERBS: &[Verb] = &[
    get("list", "/namespaces/{tenant}", &[TENANT], "Namespaces of a tenant"),
    get("topics", "/namespaces/{namespace}/topics", &[NAMESPACE], "Topics of a namespace"),
    get("policies", "/namespaces/{namespace}", &[NAMESPACE], "All policies of a namespace"),
    put(
        "create",
        "/namespaces/{namespace}",
        &[NAMESPACE, option("bundles", Some('b'), "Into how many bundles its topics are divided")],
        "Create a namespace",
    )
    .body(bundles),
    delete(
        "delete",
        "/namespaces/{namespace}",
        &[NAMESPACE, flag("force", Some('f'), "With its topics")],
        "Delete a namespace",
    )
    .query(&[("force", "force")]),
    get("bundles", "/namespaces/{namespace}/bundles", &[NAMESPACE], "Boundaries of the bundles"),
    put(
        "unload",
        "/namespaces/{namespace}/unload",
        &[NAMESPACE, BUNDLE],
        "Let other brokers take the namespace's bundles, or one of them",
    )
    .or("bundle", "/namespaces/{namespace}/{bundle}/unload"),
    put(
        "split-bundle",
        "/namespaces/{namespace}/{bundle}/split",
        &[
            NAMESPACE,
            BUNDLE.required(),
            flag("unload", Some('u'), "Let other brokers take the halves"),
            option("split-algorithm-name", None, "Where to split, e.g. range_equally_divide"),
        ],
        "Split a bundle",
    )
    .query(&[("unload", "unload"), ("split-algorithm-name", "splitAlgorithmName")]),
    post(
        "clear-backlog",
        "/namespaces/{namespace}/clearBacklog",
        &[NAMESPACE, SUBSCRIPTION],
        "Skip all messages of every subscription, or of one name",
    )
    .or("sub", "/namespaces/{namespace}/clearBacklog/{sub}"),
    post(
        "unsubscribe",
        "/namespaces/{namespace}/unsubscribe/{sub}",
        &[NAMESPACE, SUBSCRIPTION.required()],
        "Delete a subscription from every topic",
    ),
];
