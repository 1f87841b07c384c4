//! Reads and revokes the permissions of roles in a namespace, which are part of Pulsar's policy record.

use std::collections::HashMap;

use magnetar_common::topic_name::TopicName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// Name of the namespace policy property that holds the permissions.
pub const GRANTS: &str = "auth_policies";
/// The properties within [`GRANTS`].
pub const NAMESPACE_GRANTS: &str = "namespace_auth";
pub const TOPIC_GRANTS: &str = "destination_auth";
pub const SUBSCRIPTION_GRANTS: &str = "subscription_auth_roles";

/// A role that no client has. It keeps a subscription or a transactional id closed after its last role is gone. An empty list
/// cannot do that, because Apache Pulsar and earlier releases take it for no restriction.
pub const NOBODY: &str = "magnetar:nobody";

/// An action that can be granted to a role, named as in Pulsar. Only `Produce` and `Consume` have an effect
/// here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    Produce,
    Consume,
    Functions,
    Sources,
    Sinks,
    Packages,
}

type ByRole = HashMap<String, Vec<Action>>;

/// The permissions of roles in one namespace. The default grants nothing.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Grants {
    namespace_auth: ByRole,
    destination_auth: HashMap<String, ByRole>,
    /// The roles that may use each subscription. A subscription that lists no roles is open to every role
    /// that may consume, so a closed one lists [`NOBODY`].
    subscription_auth_roles: HashMap<String, Vec<String>>,
    /// Whether a subscription's name must start with the name of the role that uses it.
    #[serde(skip)]
    is_prefixed: bool,
    /// The admin roles of the namespace's tenant.
    #[serde(skip)]
    pub administrators: Vec<String>,
}

impl Grants {
    /// Reads a namespace's permissions. A malformed record grants nothing, because the unreadable part may be
    /// a restriction.
    pub fn new(namespace: &Map<String, Value>, administrators: Vec<String>) -> Self {
        let granted = namespace.get(GRANTS).and_then(|value| Grants::deserialize(value).ok());
        let mode = namespace.get("subscription_auth_mode").and_then(Value::as_str);
        Grants {
            is_prefixed: mode.is_some_and(|mode| mode != "None"),
            administrators,
            ..granted.unwrap_or_default()
        }
    }

    /// Returns whether the role may perform the action on the topic, or on all topics if `topic` is `None`. A
    /// partition or segment inherits the permissions of its topic.
    pub fn allow(&self, role: &str, action: Action, topic: Option<&TopicName>) -> bool {
        self.namespace_auth.get(role).is_some_and(|actions| actions.contains(&action))
            || topic.is_some_and(|topic| self.allow_by_name(role, action, topic))
    }

    /// Returns whether a grant on the topic itself allows the action.
    pub fn allow_by_name(&self, role: &str, action: Action, topic: &TopicName) -> bool {
        let has = |roles: &ByRole| roles.get(role).is_some_and(|actions| actions.contains(&action));
        let on = |topic: &TopicName| self.destination_auth.get(topic.as_str()).is_some_and(has);
        on(topic) || on(&topic.whole())
    }

    /// Returns whether the role is listed for the subscription `name`.
    pub fn list(&self, role: &str, name: &str) -> bool {
        self.subscription_auth_roles.get(name).is_some_and(|roles| roles.iter().any(|known| known == role))
    }

    /// Returns whether a role with consume permission may use the named subscription, or every subscription
    /// if `name` is `None`.
    pub fn allow_subscription(&self, role: &str, name: Option<&str>) -> bool {
        let admits = |roles: &Vec<String>| roles.is_empty() || roles.iter().any(|known| known == role);
        match name {
            Some(name) => {
                self.subscription_auth_roles.get(name).is_none_or(admits)
                    && (!self.is_prefixed || name.starts_with(role))
            }
            None => self.subscription_auth_roles.values().all(admits) && !self.is_prefixed,
        }
    }
}

/// Returns whether the role may produce or consume in the whole namespace, or on at least one of its topics.
pub fn has_any_grant(grants: &Grants, role: &str) -> bool {
    let has_effect = |action: &Action| matches!(action, Action::Produce | Action::Consume);
    let has = |roles: &ByRole| roles.get(role).is_some_and(|actions| actions.iter().any(has_effect));
    has(&grants.namespace_auth) || grants.destination_auth.values().any(has)
}

/// Returns the roles that may use each restricted subscription. `grants` is the value of [`GRANTS`].
pub fn subscription_restrictions(grants: &Value) -> Map<String, Value> {
    let mut restrictions = Map::new();
    for (subscription, roles) in grants[SUBSCRIPTION_GRANTS].as_object().into_iter().flatten() {
        if let Some(roles) = roles.as_array().filter(|roles| !roles.is_empty()) {
            let real = roles.iter().filter(|role| *role != NOBODY);
            restrictions.insert(subscription.clone(), real.cloned().collect());
        }
    }
    restrictions
}

/// Returns the stored list of a subscription that only these roles may use.
pub fn restricted_to(roles: impl IntoIterator<Item = Value>) -> Value {
    let roles = Vec::from_iter(roles);
    if roles.is_empty() { vec![NOBODY].into() } else { roles.into() }
}

/// Removes roles from the stored list of a subscription, which stays restricted.
pub fn revoke_from_subscription(listed: &mut Value, is_revoked: impl Fn(&str) -> bool) {
    if let Some(roles) = listed.as_array().filter(|roles| !roles.is_empty()) {
        *listed = restricted_to(roles.iter().filter(|role| !role.as_str().is_some_and(&is_revoked)).cloned());
    }
}

/// Removes roles from the grants on a namespace, its topics and its subscriptions. `grants` is the value of [`GRANTS`].
pub fn revoke_everywhere(grants: &mut Value, is_revoked: impl Fn(&str) -> bool) {
    if let Some(Value::Object(by_role)) = grants.get_mut(NAMESPACE_GRANTS) {
        by_role.retain(|role, _| !is_revoked(role));
    }
    if let Some(Value::Object(by_topic)) = grants.get_mut(TOPIC_GRANTS) {
        by_topic.retain(|_, by_role| {
            let Some(by_role) = by_role.as_object_mut().filter(|by_role| !by_role.is_empty()) else {
                return true;
            };
            by_role.retain(|role, _| !is_revoked(role));
            !by_role.is_empty()
        });
    }
    if let Some(Value::Object(by_subscription)) = grants.get_mut(SUBSCRIPTION_GRANTS) {
        for listed in by_subscription.values_mut() {
            revoke_from_subscription(listed, &is_revoked);
        }
    }
}
