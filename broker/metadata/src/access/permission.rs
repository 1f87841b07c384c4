//! Defines the permissions that requests need. No IO.

use std::fmt;

use magnetar_common::topic_name::{NamespaceName, TopicName};

use super::rules::Operation;
use crate::namespace::internal_topics::{is_internal, is_protected};

/// A permission that a request needs. Superusers have all permissions, and a tenant's administrators have all
/// permissions within that tenant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Permission {
    Superuser,
    Metrics,
    /// Permission to administer the named tenant.
    Administer(String),
    /// Permission to select a namespace, as a virtual host or with an access key. A role has it if any grant or rule
    /// allows it something there.
    Enter(NamespaceName),
    /// Permission to look up a topic and read its statistics. Roles that may produce or consume have it.
    Lookup(Scope),
    Produce(Scope),
    Consume(Scope, Subscriptions),
    /// Permission to produce to a topic or to consume from it, whichever the role has.
    Use(TopicName),
    /// Permission to use the retry topic of a RocketMQ group for those messages whose first topic the role may consume
    /// from. The caller checks that for each message.
    Retry {
        topic: TopicName,
        group: String,
    },
    /// Permission to have the brokers pass messages on to topics that are not known yet, as with dead letters. A role has
    /// it unless a rule denies it writing to some topic of the namespace.
    Forward(NamespaceName),
    /// Permission to replicate into a topic, which a replicator needs in addition to that of a producer.
    Replicate(TopicName),
    /// Permission for an operation that rules distinguish, and Pulsar's grants do not.
    Operate {
        object: Object,
        operation: Operation,
        otherwise: Otherwise,
    },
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

/// One thing that a rule can name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Object {
    Namespace(NamespaceName),
    /// A topic, or the queue that has this topic's name.
    Topic(TopicName),
    Schema(TopicName),
    /// A consumer group, or the subscriptions of this name.
    Group(NamespaceName, String),
    Exchange(NamespaceName, String),
    TransactionalId(NamespaceName, String),
}

/// The decision about an operation for which no rule applies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Otherwise {
    Refuse,
    Allow,
    /// The role needs this permission from Pulsar's grants.
    Granted(Box<Permission>),
    /// The role needs this permission from a grant or a rule. RabbitMQ's permissions do not count, because they are
    /// defined for the operation itself.
    Like(Box<Permission>),
}

/// The permission to replicate is granted and stored as the permission for a subscription of this name. It gives no
/// access to any subscription.
pub const REPLICATION: &str = "pulsar.repl";

impl Otherwise {
    pub fn granted(permission: Permission) -> Self {
        Otherwise::Granted(Box::new(permission))
    }

    pub fn like(permission: Permission) -> Self {
        Otherwise::Like(Box::new(permission))
    }
}

impl Scope {
    fn namespace(&self) -> &NamespaceName {
        match self {
            Scope::Namespace(namespace) => namespace,
            Scope::Topic(topic) => topic.namespace(),
        }
    }
}

impl Object {
    pub fn needs(self, operation: Operation, otherwise: Otherwise) -> Permission {
        Permission::Operate { object: self, operation, otherwise }
    }

    /// Returns the permission for an operation, with the grants that usually allow it.
    pub fn permission(self, operation: Operation) -> Permission {
        let scope = match &self {
            Object::Topic(topic) | Object::Schema(topic) => Scope::Topic(topic.clone()),
            other => Scope::Namespace(other.namespace().clone()),
        };
        let otherwise = match (&self, operation) {
            (Object::Topic(_), Operation::Describe) => return Permission::Lookup(scope),
            (Object::Topic(_), Operation::Write) => return Permission::Produce(scope),
            (Object::Topic(_), Operation::Read) => return Permission::Consume(scope, Subscriptions::None),
            (Object::Topic(_), Operation::DescribeConfigs) => Otherwise::granted(Permission::Lookup(scope)),
            (Object::Schema(_), Operation::Read | Operation::Describe) => {
                Otherwise::like(Permission::Lookup(scope))
            }
            (Object::Schema(_), Operation::Write) => Otherwise::like(Permission::Produce(scope)),
            (Object::Group(_, name), Operation::Read | Operation::Describe | Operation::Delete) => {
                Otherwise::granted(Permission::Consume(scope, Subscriptions::Named(name.clone())))
            }
            (Object::TransactionalId(..), Operation::Write | Operation::Describe) => {
                Otherwise::granted(Permission::Produce(scope))
            }
            // A client that publishes to an exchange this way also needs the permission for each queue that it reaches.
            (Object::Exchange(namespace, _), Operation::Write) => {
                Otherwise::like(Permission::Enter(namespace.clone()))
            }
            (Object::Exchange(..), Operation::Read) => {
                Otherwise::granted(Permission::Consume(scope, Subscriptions::None))
            }
            (Object::Exchange(..), Operation::Create | Operation::Describe) => {
                Otherwise::granted(Permission::Lookup(scope))
            }
            _ => Otherwise::Refuse,
        };
        self.needs(operation, otherwise)
    }

    pub fn namespace(&self) -> &NamespaceName {
        match self {
            Object::Topic(topic) | Object::Schema(topic) => topic.namespace(),
            Object::Namespace(namespace)
            | Object::Group(namespace, _)
            | Object::Exchange(namespace, _)
            | Object::TransactionalId(namespace, _) => namespace,
        }
    }
}

impl Permission {
    /// Returns the permission to create a topic or a queue by using or declaring it, within its namespace's policies.
    pub fn creation_by_use(topic: &TopicName) -> Permission {
        Object::Topic(topic.clone()).needs(Operation::Create, Otherwise::like(Permission::Use(topic.clone())))
    }

    /// Returns the topic whose messages the permission reads or writes as a whole, and that operation.
    pub(super) fn on_messages(&self) -> Option<(&TopicName, Operation)> {
        match self {
            Self::Produce(Scope::Topic(topic)) => Some((topic, Operation::Write)),
            Self::Consume(Scope::Topic(topic), _) => Some((topic, Operation::Read)),
            Self::Operate {
                object: Object::Topic(topic),
                operation: operation @ (Operation::Read | Operation::Write),
                ..
            } => Some((topic, *operation)),
            _ => None,
        }
    }

    /// Returns the tenant to which the permission applies, unless it applies to the whole cluster.
    pub fn tenant(&self) -> Option<&str> {
        match self {
            Self::Administer(tenant) => Some(tenant),
            other => other.namespace().map(NamespaceName::tenant),
        }
    }

    /// Returns the namespace to which the permission applies, unless it applies to a whole tenant or cluster.
    pub fn namespace(&self) -> Option<&NamespaceName> {
        match self {
            Self::Superuser | Self::Metrics | Self::Administer(_) => None,
            Self::Enter(namespace) | Self::Forward(namespace) => Some(namespace),
            Self::Replicate(topic) | Self::Use(topic) | Self::Retry { topic, .. } => Some(topic.namespace()),
            Self::Lookup(scope) | Self::Produce(scope) | Self::Consume(scope, _) => Some(scope.namespace()),
            Self::Operate { object, .. } => Some(object.namespace()),
        }
    }

    /// Returns whether no grant can give the permission.
    pub fn is_administrative(&self) -> bool {
        matches!(self, Self::Administer(_) | Self::Operate { otherwise: Otherwise::Refuse, .. })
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

    /// Returns the words that complete "role R may not", without any advice.
    pub fn action(&self) -> impl fmt::Display {
        fmt::from_fn(move |f| match self {
            Self::Superuser => write!(f, "perform this operation"),
            Self::Metrics => write!(f, "read metrics"),
            Self::Administer(tenant) => write!(f, "administer tenant {tenant}"),
            Self::Enter(namespace) => write!(f, "use any topic of namespace {namespace}"),
            Self::Forward(namespace) => write!(f, "have messages passed on to any topic of {namespace}"),
            Self::Use(topic) => write!(f, "produce to or consume from {topic}"),
            Self::Retry { topic, group } => write!(f, "consume from {topic} with subscription {group:?}"),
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
            Self::Operate { object: Object::Topic(topic), operation: Operation::Read, .. } => {
                write!(f, "consume from {topic}")
            }
            Self::Operate { object: Object::Topic(topic), operation: Operation::Write, .. } => {
                write!(f, "produce to {topic}")
            }
            Self::Operate { object, operation, .. } => write!(f, "{} {object}", operation.verb()),
        })
    }
}

/// Formats the permission so that it completes the sentence "role R may not …".
impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(topic) = self.internal_topic() {
            return write!(f, "use the messages of {topic}, because that topic is internal to the brokers");
        }
        let advice = match self {
            Self::Superuser => "it requires a superuser role",
            Self::Metrics => "add the role to --metrics-roles",
            Self::Administer(_) => "a superuser can add the role to the tenant's admin roles",
            Self::Produce(Scope::Topic(topic)) | Self::Consume(Scope::Topic(topic), _)
                if is_protected(topic) =>
            {
                "only an administrator of the tenant may use this topic"
            }
            Self::Forward(_) => "a rule denies it writing to one of them",
            Self::Operate {
                object: Object::Topic(_) | Object::Exchange(..),
                operation: Operation::Delete,
                otherwise: Otherwise::Refuse,
            } => {
                "that needs an administrator or a rule, because grants delete only a role's own queues and exchanges"
            }
            Self::Operate {
                object: Object::Exchange(..),
                operation: Operation::Read,
                otherwise: Otherwise::Refuse,
            } => "removing another role's binding needs an administrator or a rule",
            _ => "an administrator of the tenant can grant this permission, unless a rule denies it",
        };
        write!(f, "{}; {advice}", self.action())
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

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Namespace(namespace) => write!(f, "namespace {namespace}"),
            Self::Topic(topic) => topic.fmt(f),
            Self::Schema(topic) => write!(f, "the schema of {topic}"),
            Self::Group(namespace, name) => write!(f, "group {name:?} in {namespace}"),
            Self::Exchange(namespace, name) => write!(f, "exchange {name:?} in {namespace}"),
            Self::TransactionalId(namespace, name) => write!(f, "transactional id {name:?} in {namespace}"),
        }
    }
}
