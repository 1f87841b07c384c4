//! Defines the permissions and decides which roles have them. The rules match Pulsar's default authorization
//! provider.

use std::fmt;

use magnetar_broker_topic::is_internal_cursor;
use magnetar_broker_topic::policies::{Action, has_any_grant};
use magnetar_broker_topic::replication::is_replicator;
use magnetar_common::identity::Roles;
use magnetar_common::topic_name::{NamespaceName, TopicName};

use crate::namespace::internal_topics::is_internal;
use crate::namespace::{PolicyCache, StoreError};

/// A permission that a request needs. Superusers have all permissions, and a tenant's administrators have all
/// permissions within that tenant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Permission {
    Superuser,
    Metrics,
    /// Permission to administer the named tenant.
    Administer(String),
    /// Permission to select a namespace, as a virtual host or with an access key. A role has it if it may produce or
    /// consume on any topic there.
    Enter(NamespaceName),
    /// Permission to look up a topic and read its statistics. Roles that may produce or consume have it.
    Lookup(Scope),
    Produce(Scope),
    Consume(Scope, Subscriptions),
    /// Permission to replicate into a topic, which a replicator needs in addition to that of a producer.
    Replicate(TopicName),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scope {
    /// All topics in the namespace.
    Namespace(NamespaceName),
    Topic(TopicName),
}

/// The subscriptions that a request uses or changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subscriptions {
    None,
    Named(String),
    All,
}

/// The permission to replicate is granted and stored as the permission for a subscription of this name. It gives no
/// access to any subscription.
pub const REPLICATION: &str = "pulsar.repl";

impl Permission {
    /// Returns the tenant to which the permission applies, unless it applies to the whole cluster.
    pub fn tenant(&self) -> Option<&str> {
        match self {
            Self::Superuser | Self::Metrics => None,
            Self::Administer(tenant) => Some(tenant),
            Self::Enter(namespace) => Some(namespace.tenant()),
            Self::Replicate(topic) => Some(topic.namespace().tenant()),
            Self::Lookup(scope) | Self::Produce(scope) | Self::Consume(scope, _) => Some(match scope {
                Scope::Namespace(namespace) => namespace.tenant(),
                Scope::Topic(topic) => topic.namespace().tenant(),
            }),
        }
    }

    /// Returns the internal topic whose messages the permission would write or read. No role has such a permission,
    /// even if authentication is disabled.
    pub(super) fn internal_topic(&self) -> Option<&TopicName> {
        match self {
            Self::Produce(Scope::Topic(topic)) | Self::Consume(Scope::Topic(topic), _)
                if is_internal(topic) =>
            {
                Some(topic)
            }
            _ => None,
        }
    }

    pub(super) async fn is_granted_to(
        &self,
        role: &String,
        roles: &Roles,
        policies: &PolicyCache,
    ) -> Result<bool, StoreError> {
        let (scope, actions, subscriptions): (_, &[Action], _) = match self {
            _ if roles.superusers.contains(role) => return Ok(true),
            Self::Superuser => return Ok(false),
            Self::Metrics => return Ok(roles.metrics.contains(role)),
            Self::Administer(tenant) => {
                let tenant = policies.store().tenant(tenant).await?;
                return Ok(tenant.is_some_and(|tenant| tenant.admin_roles.contains(role)));
            }
            Self::Enter(namespace) => {
                let grants = policies.grants(namespace).await?;
                return Ok(has_any_grant(&grants, role) || grants.administrators.contains(role));
            }
            Self::Replicate(topic) => {
                let grants = policies.grants(topic.namespace()).await?;
                return Ok(grants.list(role, REPLICATION) || grants.administrators.contains(role));
            }
            Self::Lookup(scope) => (scope, &[Action::Produce, Action::Consume], &Subscriptions::None),
            Self::Produce(scope) => (scope, &[Action::Produce], &Subscriptions::None),
            Self::Consume(scope, subscriptions) => (scope, &[Action::Consume], subscriptions),
        };
        let (namespace, topic) = match scope {
            Scope::Namespace(namespace) => (namespace, None),
            Scope::Topic(topic) => (topic.namespace(), Some(topic)),
        };
        let grants = policies.grants(namespace).await?;
        let may_subscribe = match subscriptions {
            Subscriptions::None => true,
            // Internal cursors are excluded, because deleting the compaction cursor deletes the compacted
            // data.
            Subscriptions::Named(name) => {
                !is_internal_cursor(name)
                    && !is_replicator(name)
                    && grants.allow_subscription(role, Some(name))
            }
            Subscriptions::All => grants.allow_subscription(role, None),
        };
        let is_granted = may_subscribe
            && !topic.is_some_and(is_internal)
            && actions.iter().any(|action| grants.allow(role, *action, topic));
        Ok(is_granted || grants.administrators.contains(role))
    }
}

/// Formats the permission so that it completes the sentence "role R may not …".
impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(topic) = self.internal_topic() {
            return write!(f, "use the messages of {topic}, because that topic is internal to the brokers");
        }
        match self {
            Self::Superuser => return write!(f, "perform this operation; it requires a superuser role"),
            Self::Metrics => return write!(f, "read metrics; add the role to --metrics-roles"),
            Self::Administer(tenant) => {
                return write!(
                    f,
                    "administer tenant {tenant}; a superuser can add the role to the tenant's admin roles"
                );
            }
            Self::Enter(namespace) => write!(f, "use any topic of namespace {namespace}"),
            Self::Lookup(scope) => write!(f, "use {scope}"),
            Self::Produce(scope) => write!(f, "produce to {scope}"),
            Self::Consume(scope, Subscriptions::None) => write!(f, "consume from {scope}"),
            Self::Replicate(topic) => {
                write!(
                    f,
                    "replicate to {topic}, which needs the permission for the subscription {REPLICATION}"
                )
            }
            Self::Consume(scope, Subscriptions::Named(name)) => {
                write!(f, "consume from {scope} with subscription {name:?}")
            }
            Self::Consume(scope, Subscriptions::All) => write!(f, "use all subscriptions of {scope}"),
        }?;
        write!(f, "; an administrator of the tenant can grant this permission")
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Namespace(namespace) => write!(f, "namespace {namespace}"),
            Self::Topic(topic) => topic.fmt(f),
        }
    }
}
