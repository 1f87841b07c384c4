//! Decides whether a role has a permission within a namespace. No IO.
//!
//! A rule that denies wins over everything. Otherwise a rule, one of RabbitMQ's permissions or one of Pulsar's grants must
//! allow the request. Rules follow Kafka's standard authorizer, and grants follow Pulsar's default provider. The caller
//! has already let superusers and the tenant's administrators pass.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use magnetar_broker_topic::is_internal_cursor;
use magnetar_broker_topic::policies::{Action, Grants, has_any_grant};
use magnetar_broker_topic::replication::is_replicator;
use magnetar_common::topic_name::{TopicName, decode};

use super::origins::{Origins, origins_of};
use super::permission::{Object, Otherwise, Permission, REPLICATION, Scope, Subscriptions};
use super::rules::{Effect, Match, NamespaceRules, Operation, Question, Resource, Rule, WILDCARD};
use crate::namespace::internal_topics::is_protected;
use crate::namespace::own_logs::{OF_QUEUE, OF_TOPIC, plain_name, plain_topic};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Allowed(Reason),
    DeniedBy(Arc<Rule>),
    /// The request is about all names, and a rule denies it for one of them.
    PartlyDenied,
    /// The topic holds the retries or the dead letters of a topic that this rule denies.
    OriginDeniedBy(Arc<Rule>),
    /// The topic may hold the retries or the dead letters of any topic, and a rule denies one of those.
    SomeOriginDenied,
    /// A grant would allow the transactional id, but a rule gives it to another role.
    Reserved,
    /// Nothing allows the request.
    Undecided,
}

/// The cause that allows a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reason {
    AuthenticationIsOff,
    Superuser,
    Administrator,
    Grant,
    Rule(Arc<Rule>),
    /// Some rule of the namespace allows the role something.
    AnyRule,
    Patterns,
    NotDenied,
}

impl Verdict {
    pub fn is_allowed(&self) -> bool {
        matches!(self, Verdict::Allowed(_))
    }

    pub(super) fn allowed_if(is_allowed: bool, reason: Reason) -> Verdict {
        if is_allowed { Verdict::Allowed(reason) } else { Verdict::Undecided }
    }

    fn or_else(self, next: impl FnOnce() -> Verdict) -> Verdict {
        if self == Verdict::Undecided { next() } else { self }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Verdict::Allowed(Reason::Rule(rule)) | Verdict::DeniedBy(rule) => return rule.fmt(f),
            Verdict::Allowed(Reason::AuthenticationIsOff) => "authentication is off",
            Verdict::Allowed(Reason::Superuser) => "the role is a superuser",
            Verdict::Allowed(Reason::Administrator) => "the role administers the tenant",
            Verdict::Allowed(Reason::Grant) => "a grant allows it",
            Verdict::Allowed(Reason::AnyRule) => "a rule allows the role something in the namespace",
            Verdict::Allowed(Reason::Patterns) => "the role's RabbitMQ permissions allow it",
            Verdict::Allowed(Reason::NotDenied) => "no rule denies it",
            Verdict::PartlyDenied => "it concerns the whole namespace, and a rule denies a part of it",
            Verdict::OriginDeniedBy(rule) => {
                return write!(f, "it holds copies of another topic's messages, no rule names it exactly, and {rule}");
            }
            Verdict::SomeOriginDenied => {
                "it may hold copies of any topic's messages, no rule names it exactly, and a rule denies some topic"
            }
            Verdict::Reserved => "a rule reserves the transactional id for another role",
            Verdict::Undecided => "no grant or rule allows it",
        })
    }
}

/// The sources that may allow a request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sources {
    All,
    RulesAndGrants,
    Grants,
}

pub(super) struct Judge<'a> {
    /// All names under which grants and rules may know the client.
    pub(super) names: &'a [&'a str],
    /// Whether the client is a user of another tenant.
    pub(super) is_foreign: bool,
    pub(super) host: Option<IpAddr>,
    pub(super) grants: &'a Grants,
    pub(super) rules: &'a NamespaceRules,
    /// The topics whose denial does not cover the requested one, although its name suggests that.
    pub(super) lookalikes: &'a [String],
}

impl Judge<'_> {
    pub(super) fn decide(&self, permission: &Permission) -> Verdict {
        let verdict = self.by(Sources::All, permission);
        match permission.on_messages() {
            Some((topic, operation)) if verdict.is_allowed() && !self.rules.is_empty() => {
                self.denial_of_origin(topic, operation).unwrap_or(verdict)
            }
            _ => verdict,
        }
    }

    /// Extends the denial of a topic to those that hold its retries or dead letters, unless a rule or a grant names such a
    /// topic itself.
    fn denial_of_origin(&self, topic: &TopicName, operation: Operation) -> Option<Verdict> {
        let plain = plain_topic(topic);
        let topic = plain.as_ref().unwrap_or(topic);
        let whole = topic.whole();
        let origins = origins_of(whole.local())?;
        if !self.rules.denies_some_name(&self.question(Resource::Topic, None, operation)) {
            return None;
        }
        let by_rules = |name, operation| self.by_rules(Sources::All, Resource::Topic, Some(name), operation);
        let is_named = matches!(
            by_rules(whole.local(), operation),
            Verdict::Allowed(Reason::Rule(rule)) if rule.matching == Match::Literal && rule.name != WILDCARD
        );
        let action = if operation == Operation::Read { Action::Consume } else { Action::Produce };
        if is_named || self.names.iter().any(|role| self.grants.allow_by_name(role, action, topic)) {
            return None;
        }
        let Origins::OneOf(names) = origins else { return Some(Verdict::SomeOriginDenied) };
        for name in names {
            if self.lookalikes.iter().any(|other| other == name) {
                continue;
            }
            let Verdict::DeniedBy(rule) = by_rules(name, operation) else { continue };
            // A Pulsar consumer writes its own retries and dead letters.
            let origin = TopicName::new(topic.domain(), topic.namespace().clone(), name).ok();
            if operation == Operation::Read
                || !origin.is_some_and(|origin| self.reading(Sources::All, &origin).is_allowed())
            {
                return Some(Verdict::OriginDeniedBy(rule));
            }
        }
        None
    }

    fn reading(&self, sources: Sources, topic: &TopicName) -> Verdict {
        self.on_topics(sources, &Scope::Topic(topic.clone()), Operation::Read, &[Action::Consume])
    }

    /// Lets the rule for a group also cover that group's retry topic, unless a rule denies that topic.
    fn retrying(&self, sources: Sources, topic: &TopicName, group: &str) -> Verdict {
        if let denied @ Verdict::DeniedBy(_) = self.reading(sources, topic) {
            return denied;
        }
        let on_topic = Permission::Consume(Scope::Topic(topic.clone()), Subscriptions::Named(group.into()));
        let object = Object::Group(topic.namespace().clone(), group.into());
        self.operation(&object, Operation::Read, &Otherwise::like(on_topic))
    }

    fn question<'a>(
        &'a self,
        resource: Resource,
        name: Option<&'a str>,
        operation: Operation,
    ) -> Question<'a> {
        Question {
            principals: self.names,
            is_foreign: self.is_foreign,
            host: self.host,
            resource,
            name,
            operation,
        }
    }

    fn by(&self, sources: Sources, permission: &Permission) -> Verdict {
        match permission {
            Permission::Superuser | Permission::Metrics | Permission::Administer(_) => Verdict::Undecided,
            Permission::Enter(_) => self.entry(sources),
            Permission::Forward(_) => self
                .by_rules(sources, Resource::Topic, None, Operation::Write)
                .or_else(|| Verdict::Allowed(Reason::NotDenied)),
            Permission::Replicate(_) => self.granted(|role| self.grants.list(role, REPLICATION)),
            Permission::Lookup(scope) => {
                self.on_topics(sources, scope, Operation::Describe, &[Action::Produce, Action::Consume])
            }
            Permission::Produce(scope) => {
                self.on_topics(sources, scope, Operation::Write, &[Action::Produce])
            }
            Permission::Consume(scope, subscriptions) => self.consumption(sources, scope, subscriptions),
            Permission::Use(topic) => {
                match self.by(sources, &Permission::Produce(Scope::Topic(topic.clone()))) {
                    allowed @ Verdict::Allowed(_) => allowed,
                    _ => self.reading(sources, topic),
                }
            }
            Permission::Retry { topic, group } => self.retrying(sources, topic, group),
            Permission::Operate { object, operation, otherwise } => {
                self.operation(object, *operation, otherwise)
            }
        }
    }

    fn granted(&self, allows: impl Fn(&str) -> bool) -> Verdict {
        Verdict::allowed_if(self.names.iter().any(|role| allows(role)), Reason::Grant)
    }

    /// Returns whether a role has a grant. That for a plain name also covers the own log of its queue or JMS topic.
    fn has_grant(&self, role: &str, action: Action, topic: Option<&TopicName>) -> bool {
        self.grants.allow(role, action, topic)
            || topic.and_then(plain_topic).is_some_and(|plain| self.grants.allow(role, action, Some(&plain)))
    }

    fn entry(&self, sources: Sources) -> Verdict {
        let has_rule = sources != Sources::Grants && self.rules.allows_anything(self.names, self.is_foreign);
        let has_patterns = sources == Sources::All && self.rules.patterns_of(self.names).next().is_some();
        self.granted(|role| has_any_grant(self.grants, role))
            .or_else(|| Verdict::allowed_if(has_rule, Reason::AnyRule))
            .or_else(|| Verdict::allowed_if(has_patterns, Reason::Patterns))
    }

    /// Applies the rules to one name, or to all names of a resource type if `name` is `None`.
    fn by_rules(
        &self,
        sources: Sources,
        resource: Resource,
        name: Option<&str>,
        operation: Operation,
    ) -> Verdict {
        if sources == Sources::Grants || self.rules.is_empty() {
            return Verdict::Undecided;
        }
        let is_topic = matches!(resource, Resource::Topic | Resource::Schema);
        let name = name.map(|name| if is_topic { plain_name(name) } else { name });
        let question = self.question(resource, name, operation);
        let queue = name.and_then(|name| unescaped_name(resource, name));
        let find = |effect| {
            let of_queue =
                || self.rules.find(&Question { name: Some(queue.as_deref()?), ..question }, effect);
            self.rules.find(&question, effect).or_else(of_queue)
        };
        // JMS's clients are checked by the plain name, so the denial of an own log holds only if it covers that name too.
        let of_own_log = || {
            let plain = name.filter(|_| is_topic && self.rules.denies_some_name(&question))?;
            [OF_QUEUE, OF_TOPIC].into_iter().find_map(|suffix| {
                let log = format!("{plain}{suffix}");
                self.rules.find(&Question { name: Some(log.as_str()), ..question }, Effect::Deny)
            })
        };
        if let Some(rule) = find(Effect::Deny).or_else(of_own_log) {
            return Verdict::DeniedBy(rule);
        }
        // A list of names is no reason to refuse everything, so only reading and writing depend on single names.
        if name.is_none() && operation != Operation::Describe && self.rules.denies_some_name(&question) {
            return Verdict::PartlyDenied;
        }
        if let Some(rule) = find(Effect::Allow) {
            return Verdict::Allowed(Reason::Rule(rule));
        }
        let mut patterns = self.rules.patterns_of(self.names);
        let name = queue.as_deref().or(name);
        let is_matched =
            sources == Sources::All && patterns.any(|found| found.allows(resource, name, operation));
        Verdict::allowed_if(is_matched, Reason::Patterns)
    }

    fn on_topics(
        &self,
        sources: Sources,
        scope: &Scope,
        operation: Operation,
        actions: &[Action],
    ) -> Verdict {
        let topic = topic_of(scope);
        if topic.is_some_and(is_protected) {
            return Verdict::Undecided;
        }
        let whole = topic.filter(|_| !self.rules.is_empty()).map(TopicName::whole);
        self.by_rules(sources, Resource::Topic, whole.as_ref().map(TopicName::local), operation).or_else(
            || self.granted(|role| actions.iter().any(|action| self.has_grant(role, *action, topic))),
        )
    }

    fn consumption(&self, sources: Sources, scope: &Scope, subscriptions: &Subscriptions) -> Verdict {
        let reading = self.on_topics(sources, scope, Operation::Read, &[Action::Consume]);
        let name = match subscriptions {
            _ if !reading.is_allowed() => return reading,
            Subscriptions::None => return reading,
            Subscriptions::Named(name) if is_reserved(name) => return Verdict::Undecided,
            Subscriptions::Named(name) => Some(name.as_str()),
            Subscriptions::All => None,
        };
        let has_grant = |role: &str| {
            let is_listed = name.is_some_and(|name| self.grants.list(role, name));
            (is_listed || self.has_grant(role, Action::Consume, topic_of(scope)))
                && self.grants.allow_subscription(role, name)
        };
        let subscribing = self
            .by_rules(sources, Resource::Group, name, Operation::Read)
            .or_else(|| self.granted(has_grant));
        if subscribing.is_allowed() { reading } else { subscribing }
    }

    fn operation(&self, object: &Object, operation: Operation, otherwise: &Otherwise) -> Verdict {
        let whole;
        let (resource, name) = match object {
            Object::Topic(topic) | Object::Schema(topic) if is_protected(topic) => return Verdict::Undecided,
            Object::Topic(topic) | Object::Schema(topic) => {
                whole = topic.whole();
                (
                    if matches!(object, Object::Topic(_)) { Resource::Topic } else { Resource::Schema },
                    whole.local(),
                )
            }
            Object::Namespace(_) => (Resource::Namespace, WILDCARD),
            Object::Group(_, name) if is_reserved(name) => return Verdict::Undecided,
            Object::Group(_, name) => (Resource::Group, name.as_str()),
            Object::Exchange(_, name) => (Resource::Exchange, name.as_str()),
            Object::TransactionalId(_, name) => (Resource::TransactionalId, name.as_str()),
        };
        let verdict = self.by_rules(Sources::All, resource, Some(name), operation);
        let is_by_name = matches!(verdict, Verdict::Allowed(Reason::Rule(_)) | Verdict::DeniedBy(_));
        let verdict = verdict.or_else(|| match otherwise {
            Otherwise::Refuse => Verdict::Undecided,
            Otherwise::Allow => Verdict::Allowed(Reason::NotDenied),
            Otherwise::Like(permission) => self.by(Sources::RulesAndGrants, permission),
            // The grant to consume lets a role delete its own queue, but not one that it must not read.
            Otherwise::Granted(permission)
                if resource == Resource::Topic && operation == Operation::Delete =>
            {
                match self.by_rules(Sources::RulesAndGrants, resource, Some(name), Operation::Read) {
                    denied @ Verdict::DeniedBy(_) => denied,
                    _ => self.by(Sources::Grants, permission),
                }
            }
            Otherwise::Granted(permission) => self.by(Sources::Grants, permission),
        });
        // A role that is listed for a subscription may use the group of that name, for the topics that it may read.
        let takes_listing = resource == Resource::Group && *otherwise != Otherwise::Refuse;
        let is_listed =
            |role: &str| self.grants.list(role, name) && self.grants.allow_subscription(role, Some(name));
        let verdict = verdict.or_else(|| self.granted(|role| takes_listing && is_listed(role)));
        let is_reserved =
            resource == Resource::TransactionalId && operation == Operation::Write && !is_by_name;
        if is_reserved && verdict.is_allowed() && self.rules.allows_anyone(resource, name, operation) {
            return Verdict::Reserved;
        }
        verdict
    }
}

/// Returns the name by which AMQP's or Kafka's clients know a topic, if the topic's own name is an escaped form of it.
fn unescaped_name(resource: Resource, name: &str) -> Option<String> {
    if !matches!(resource, Resource::Topic | Resource::Schema) {
        return None;
    }
    if name.contains('%') {
        return decode(&name.replace('+', "%2B"));
    }
    let (start, number) = name.rsplit_once("-partition=")?;
    number.parse::<u32>().is_ok().then(|| format!("{start}-partition-{number}"))
}

fn topic_of(scope: &Scope) -> Option<&TopicName> {
    match scope {
        Scope::Namespace(_) => None,
        Scope::Topic(topic) => Some(topic),
    }
}

/// Returns whether only administrators may use a subscription. Deleting the compaction cursor deletes the compacted data.
fn is_reserved(subscription: &str) -> bool {
    is_internal_cursor(subscription) || is_replicator(subscription)
}
