//! Names the permission that each operation on a queue or an exchange needs.
//!
//! Rules and RabbitMQ's permissions decide by the names that RabbitMQ checks. Pulsar's grants know no exchanges, so each
//! operation also names the grant that allows it.

use magnetar_broker_metadata::access::rules::Operation;
use magnetar_broker_metadata::access::{Object, Otherwise, Permission, Scope};
use magnetar_common::topic_name::TopicName;

use super::HostAccess;
use crate::catalog::permission_to;
use crate::error::QueueError;
use crate::names;
use crate::topology::{BindingRecord, DeclaredQueue, Destination};

/// The name under which permissions know the default exchange.
const DEFAULT_EXCHANGE: &str = "amq.default";

/// The permission with which a client publishes to an exchange.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Publisher {
    /// The permission for the exchange covers every queue that no rule denies.
    ToExchange,
    /// The client needs the permission for each queue.
    ToQueues,
}

pub fn may_produce(queue: &DeclaredQueue, publisher: Publisher) -> Permission {
    match publisher {
        Publisher::ToExchange => Object::Topic(queue.topic.clone()).needs(Operation::Write, Otherwise::Allow),
        Publisher::ToQueues => Permission::Produce(Scope::Topic(queue.topic.clone())),
    }
}

pub fn may_consume(queue: &DeclaredQueue) -> Permission {
    permission_to(Operation::Read, &queue.topic)
}

impl HostAccess {
    pub fn exchange_object(&self, name: &str) -> Object {
        Object::Exchange(self.namespace.clone(), if name.is_empty() { DEFAULT_EXCHANGE } else { name }.into())
    }

    pub(super) fn whole_namespace(&self) -> Scope {
        Scope::Namespace(self.namespace.clone())
    }

    /// Returns how the caller may publish to an exchange, and the permission that it needs for that.
    pub async fn publishing_to(&self, exchange: &str) -> Result<(Publisher, Permission), QueueError> {
        let outright = self.exchange_object(exchange).needs(Operation::Write, Otherwise::Refuse);
        if self.layer.service.access.allows(&self.caller, &outright).await? {
            return Ok((Publisher::ToExchange, outright));
        }
        Ok((Publisher::ToQueues, self.exchange_object(exchange).permission(Operation::Write)))
    }

    /// Checks an operation on an exchange, which this grant also allows.
    pub(super) async fn check_exchange(
        &self,
        name: &str,
        operation: Operation,
        grant: Permission,
    ) -> Result<(), QueueError> {
        self.check(self.exchange_object(name).needs(operation, Otherwise::granted(grant))).await
    }

    /// Returns the caller's role for the record of something that it creates.
    pub(super) fn creator(&self) -> Option<String> {
        self.caller.principal().map(str::to_owned)
    }

    /// Checks that the caller may remove a binding, without which its destination would miss messages. Grants allow that only for
    /// the bindings that the caller's role has added, and for those of a destination that it may delete anyway.
    pub(super) async fn check_unbinder(&self, wanted: &BindingRecord) -> Result<(), QueueError> {
        let topology = &self.layer.state.topology;
        let access = &self.layer.service.access;
        let is_own_destination = match &wanted.destination {
            Destination::Queue(name) => match topology.queue(&self.namespace, name) {
                Some(queue) => access.allows(&self.caller, &queue.permission_to_delete(&self.caller)).await?,
                None => false,
            },
            Destination::Exchange(name) => topology
                .exchange(&self.namespace, name)
                .is_some_and(|exchange| self.caller.is_role(exchange.record.creator.as_deref())),
        };
        let outright = self.exchange_object(&wanted.binding.source).needs(Operation::Read, Otherwise::Refuse);
        if is_own_destination || access.allows(&self.caller, &outright).await? {
            return Ok(());
        }
        // This broker's copies may lack a binding that another role has just added.
        for key in [wanted.destination.key(&self.namespace), wanted.key(&self.namespace)] {
            self.layer.service.records.refresh(&key).await?;
        }
        let stored = topology.read(&self.namespace, |host| host.stored_binding(wanted));
        if stored.is_none_or(|stored| self.caller.is_role(stored.creator.as_deref())) {
            return Ok(());
        }
        self.check(outright).await
    }

    /// Checks that the caller may have a queue or an exchange pass its messages on to this exchange.
    pub(super) async fn check_target(&self, exchange: &str) -> Result<(), QueueError> {
        self.check_exchange(exchange, Operation::Write, Permission::Produce(self.whole_namespace())).await
    }

    /// Refuses an operation for its name alone, as RabbitMQ does before it looks for the queue or the exchange.
    pub async fn check_name(&self, object: Object, operation: Operation) -> Result<(), QueueError> {
        self.check(object.needs(operation, Otherwise::like(Permission::Enter(self.namespace.clone())))).await
    }

    /// Checks that the caller may see the settings and counts of a queue. As in RabbitMQ, a role that may list the virtual
    /// host needs no permission for the queue itself, but a rule can still deny it.
    pub async fn check_describer(&self, topic: TopicName) -> Result<(), QueueError> {
        if self.layer.service.access.allows(&self.caller, &Permission::Lookup(self.whole_namespace())).await?
        {
            return self.check(Object::Topic(topic).needs(Operation::Describe, Otherwise::Allow)).await;
        }
        self.check(Permission::Lookup(Scope::Topic(topic))).await
    }

    pub async fn check_queue_name(&self, name: &str, operation: Operation) -> Result<(), QueueError> {
        match names::topic_of(&self.namespace, name) {
            Some(topic) => self.check_name(Object::Topic(topic), operation).await,
            None => Ok(()),
        }
    }
}
