//! The verbs of `admin namespaces` and `admin topics` that say who may do what.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::{NAMESPACE, TOPIC};
use crate::admin::verb::{Arg, Values, Verb, delete, get, option, post};

const ROLE: Arg = option("role", None, "Who").required();
const ROLES: Arg = option("roles", None, "Who; a list with commas").many().required();
const ACTIONS: Arg = option("actions", None, "produce, consume, …; a list with commas").many().required();
const SUBSCRIPTION: Arg = option("subscription", Some('s'), "Name of the subscription").required();
const MODE: Arg = option("subscription-auth-mode", Some('m'), "None or Prefix").required();

fn actions(values: &Values) -> Result<Option<Value>> {
    Ok(Some(json!(values.all("actions"))))
}

fn roles(values: &Values) -> Result<Option<Value>> {
    Ok(Some(json!(values.all("roles"))))
}

fn mode(values: &Values) -> Result<Option<Value>> {
    let mode = values.get(MODE.name)?;
    ensure!(["None", "Prefix"].contains(&mode), "the mode is None or Prefix");
    Ok(Some(json!(mode)))
}

pub(super) const OF_NAMESPACES: &[Verb] = &[
    get("permissions", "/namespaces/{namespace}/permissions", &[NAMESPACE], "Who may do what"),
    post(
        "grant-permission",
        "/namespaces/{namespace}/permissions/{role}",
        &[NAMESPACE, ROLE, ACTIONS],
        "Say what a role may do with every topic",
    )
    .body(actions),
    delete(
        "revoke-permission",
        "/namespaces/{namespace}/permissions/{role}",
        &[NAMESPACE, ROLE],
        "Take that from a role; its grants on single topics stay",
    ),
    get(
        "subscription-permission",
        "/namespaces/{namespace}/permissions/subscription",
        &[NAMESPACE],
        "Subscriptions that are kept for some roles",
    ),
    post(
        "grant-subscription-permission",
        "/namespaces/{namespace}/permissions/subscription/{subscription}",
        &[NAMESPACE, SUBSCRIPTION, ROLES],
        "Keep the subscriptions of a name for these roles",
    )
    .body(roles),
    delete(
        "revoke-subscription-permission",
        "/namespaces/{namespace}/permissions/{subscription}/{role}",
        &[NAMESPACE, SUBSCRIPTION, ROLE],
        "Take a role from them; without any, all consumers may use it",
    ),
    get(
        "get-subscription-auth-mode",
        "/namespaces/{namespace}/subscriptionAuthMode",
        &[NAMESPACE],
        "Whether names of subscriptions must begin with their role",
    ),
    post(
        "set-subscription-auth-mode",
        "/namespaces/{namespace}/subscriptionAuthMode",
        &[NAMESPACE, MODE],
        "With Prefix, names of subscriptions must begin with their role",
    )
    .body(mode),
];

/// The verbs for topics whose paths begin so.
macro_rules! of_topics {
    ($path:literal) => {
        &[
            get("permissions", concat!($path, "/permissions"), &[TOPIC], "Who may do what"),
            post(
                "grant-permission",
                concat!($path, "/permissions/{role}"),
                &[TOPIC, ROLE, ACTIONS],
                "Say what a role may do with this topic",
            )
            .body(actions),
            delete(
                "revoke-permission",
                concat!($path, "/permissions/{role}"),
                &[TOPIC, ROLE],
                "Take that from a role; its grants on the namespace stay",
            ),
        ]
    };
}

pub(super) const OF_TOPICS: &[Verb] = of_topics!("/{topic}");
pub(super) const OF_SCALABLE_TOPICS: &[Verb] = of_topics!("/scalable/{topic:name}");
