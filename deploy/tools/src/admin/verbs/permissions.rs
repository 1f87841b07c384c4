//! Defines the permission commands of `admin namespaces`, `admin topics` and `admin scalable-topics`.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::{NAMESPACE, TOPIC};
use crate::admin::verb::{Arg, Values, Verb, delete, get, option, post};

const ROLE: Arg = option("role", None, "Name of the role").required();
const ROLES: Arg = option("roles", None, "Roles to allow, comma-separated").many().required();
const ACTIONS: Arg =
    option("actions", None, "Actions to allow, comma-separated: produce, consume, …").many().required();
const SUBSCRIPTION: Arg = option("subscription", Some('s'), "Name of the subscription").required();
const MODE: Arg =
    option("subscription-auth-mode", Some('m'), "Subscription authorization mode: None or Prefix").required();

fn actions(values: &Values) -> Result<Option<Value>> {
    Ok(Some(json!(values.names("actions"))))
}

fn roles(values: &Values) -> Result<Option<Value>> {
    Ok(Some(json!(values.names("roles"))))
}

fn mode(values: &Values) -> Result<Option<Value>> {
    let mode = values.get(MODE.name)?;
    ensure!(["None", "Prefix"].contains(&mode), "--subscription-auth-mode must be None or Prefix");
    Ok(Some(json!(mode)))
}

pub(super) const NAMESPACE_VERBS: &[Verb] = &[
    get(
        "permissions",
        "/namespaces/{namespace}/permissions",
        &[NAMESPACE],
        "Show the permissions of each role on a namespace",
    ),
    post(
        "grant-permission",
        "/namespaces/{namespace}/permissions/{role}",
        &[NAMESPACE, ROLE, ACTIONS],
        "Grant a role permissions on all topics of a namespace",
    )
    .body(actions),
    delete(
        "revoke-permission",
        "/namespaces/{namespace}/permissions/{role}",
        &[NAMESPACE, ROLE],
        "Revoke a role's permissions on a namespace; its permissions on individual topics remain",
    ),
    get(
        "subscription-permission",
        "/namespaces/{namespace}/permissions/subscription",
        &[NAMESPACE],
        "Show the subscriptions that are restricted to certain roles",
    ),
    post(
        "grant-subscription-permission",
        "/namespaces/{namespace}/permissions/subscription/{subscription}",
        &[NAMESPACE, SUBSCRIPTION, ROLES],
        "Restrict the subscriptions with this name to the given roles",
    )
    .body(roles),
    delete(
        "revoke-subscription-permission",
        "/namespaces/{namespace}/permissions/{subscription}/{role}",
        &[NAMESPACE, SUBSCRIPTION, ROLE],
        "Revoke a role's access to a subscription; when no role is left, it stays closed",
    ),
    delete(
        "open-subscription",
        "/namespaces/{namespace}/permissions/subscription/{subscription}/restriction",
        &[NAMESPACE, SUBSCRIPTION],
        "Remove a subscription's restriction, so that every role that may consume can use it",
    ),
    get(
        "get-subscription-auth-mode",
        "/namespaces/{namespace}/subscriptionAuthMode",
        &[NAMESPACE],
        "Show whether subscription names must begin with the consumer's role",
    ),
    post(
        "set-subscription-auth-mode",
        "/namespaces/{namespace}/subscriptionAuthMode",
        &[NAMESPACE, MODE],
        "Set the subscription authorization mode; with Prefix, subscription names must begin with the \
         consumer's role",
    )
    .body(mode),
];

/// Defines the permission commands for topics whose REST paths begin with `$path`.
macro_rules! topic_verbs {
    ($path:literal) => {
        &[
            get(
                "permissions",
                concat!($path, "/permissions"),
                &[TOPIC],
                "Show the permissions of each role on a topic",
            ),
            post(
                "grant-permission",
                concat!($path, "/permissions/{role}"),
                &[TOPIC, ROLE, ACTIONS],
                "Grant a role permissions on a topic",
            )
            .body(actions),
            delete(
                "revoke-permission",
                concat!($path, "/permissions/{role}"),
                &[TOPIC, ROLE],
                "Revoke a role's permissions on a topic; its permissions on the namespace remain",
            ),
        ]
    };
}

pub(super) const TOPIC_VERBS: &[Verb] = topic_verbs!("/{topic}");
pub(super) const SCALABLE_TOPIC_VERBS: &[Verb] = topic_verbs!("/scalable/{topic:name}");
