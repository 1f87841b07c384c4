//! Which roles may do what in a namespace, as Pulsar's records say it.

use std::collections::HashMap;

use magnetar_common::topic_name::TopicName;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// Property of a namespace's record.
pub const GRANTS: &str = "auth_policies";

/// What a role may be allowed, in Pulsar's words. Only the first two mean something here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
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

/// The default grants nothing.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Grants {
    namespace_auth: ByRole,
    destination_auth: HashMap<String, ByRole>,
    /// A subscription that has roles here is for these only.
    subscription_auth_roles: HashMap<String, Vec<String>>,
    /// The name of a subscription begins with its role.
    #[serde(skip)]
    is_prefixed: bool,
    /// Of the tenant.
    #[serde(skip)]
    pub administrators: Vec<String>,
}

impl Grants {
    /// Grants that cannot be understood grant nothing: what is not understood may be a restriction.
    pub fn new(namespace: &Map<String, Value>, administrators: Vec<String>) -> Self {
        let granted = namespace.get(GRANTS).and_then(|value| Grants::deserialize(value).ok());
        let mode = namespace.get("subscription_auth_mode").and_then(Value::as_str);
        Grants {
            is_prefixed: mode.is_some_and(|mode| mode != "None"),
            administrators,
            ..granted.unwrap_or_default()
        }
    }

    /// On a topic, or with `None` on all. A partition or a segment has the grants of its topic too.
    pub fn allow(&self, role: &str, action: Action, topic: Option<&TopicName>) -> bool {
        let has = |roles: &ByRole| roles.get(role).is_some_and(|actions| actions.contains(&action));
        let on = |topic: &TopicName| self.destination_auth.get(topic.as_str()).is_some_and(has);
        has(&self.namespace_auth) || topic.is_some_and(|topic| on(topic) || on(&topic.whole()))
    }

    /// Whether a role that may consume may use this subscription, or with `None` every one.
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
