//! Lets another protocol than the handler's find, declare and watch queues.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;

use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::access::rules::Operation;
use magnetar_broker_metadata::access::{Caller, Object, Otherwise, Permission, Scope, Subscriptions};
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName, decode};
use parking_lot::Mutex;
use tokio::sync::broadcast;

use crate::QueueLayer;
use crate::definition::Queue;
use crate::error::QueueError;

/// Number of changes that a watcher may fall behind. It must then list the queues again.
const CHANGES_MAX: usize = 256;

/// The protocol whose handler runs a broker's queues.
pub trait QueueProvider: Send + Sync {
    fn layer(&self, service: &Arc<BrokerService>) -> QueueLayer;
}

/// The request for a queue with [the defaults of JMS](crate::Settings::with_jms_defaults).
pub struct Declaration<'a> {
    pub namespace: &'a NamespaceName,
    pub name: &'a str,
    pub caller: &'a Caller,
    /// The caller's address, for the audit log.
    pub peer: &'a str,
    /// The connection that owns the queue, which is then in this broker's memory. A queue without one is durable.
    pub owner: Option<u64>,
}

/// Tells watchers the name of each queue that is created or deleted in their namespace.
#[derive(Default)]
pub struct Changes(Mutex<BTreeMap<NamespaceName, broadcast::Sender<Arc<str>>>>);

impl Changes {
    pub fn announce(&self, namespace: &NamespaceName, name: &str) {
        let mut watched = self.0.lock();
        if watched.get(namespace).is_some_and(|watchers| watchers.send(name.into()).is_err()) {
            watched.remove(namespace);
        }
    }
}

impl QueueLayer {
    /// Fails unless the namespace exists and is open to clients. Waits until this broker knows its queues.
    pub async fn check_namespace(&self, namespace: &NamespaceName) -> Result<(), QueueError> {
        self.handler.check_namespace(namespace).await
    }

    /// Returns a queue by this broker's copies of the records.
    pub fn find(&self, namespace: &NamespaceName, name: &str) -> Option<Arc<Queue>> {
        self.handler.find(namespace, name)
    }

    /// Returns the queues whose names start with `prefix`, by this broker's copies of the records.
    pub fn find_all(&self, namespace: &NamespaceName, prefix: &str) -> Vec<Arc<Queue>> {
        self.handler.find_all(namespace, prefix)
    }

    /// Creates a queue if the caller may. A queue of that name that exists is returned as it is.
    pub async fn declare(&self, declaration: Declaration<'_>) -> Result<Arc<Queue>, QueueError> {
        self.handler.declare(declaration).await
    }

    /// Deletes a queue in memory by its record, without waiting for its task.
    pub async fn delete_transient(&self, queue: &Queue) -> Result<(), QueueError> {
        self.handler.prepare_deletion(queue).await
    }

    pub fn watch(&self, namespace: &NamespaceName) -> broadcast::Receiver<Arc<str>> {
        let mut watched = self.state.changes.0.lock();
        watched.entry(namespace.clone()).or_insert_with(|| broadcast::Sender::new(CHANGES_MAX)).subscribe()
    }
}

/// Returns the permission for an operation on the queue of a topic, which Pulsar's grant for its subscription gives too.
pub fn permission_to(operation: Operation, topic: &TopicName) -> Permission {
    let grant =
        Permission::Consume(Scope::Topic(topic.clone()), Subscriptions::Named(crate::SUBSCRIPTION.into()));
    Object::Topic(topic.clone()).needs(operation, Otherwise::granted(grant))
}

impl Queue {
    /// Returns the permission that a caller needs to delete the queue. The grant to consume is enough only if the caller's role
    /// has created the queue, or if the queue ends with its connection or its consumers anyway.
    pub fn permission_to_delete(&self, caller: &Caller) -> Permission {
        if self.owner.is_some() || self.is_auto_deleted || caller.is_role(self.creator.as_deref()) {
            return permission_to(Operation::Delete, &self.topic);
        }
        Object::Topic(self.topic.clone()).needs(Operation::Delete, Otherwise::Refuse)
    }
}

/// Returns the topic of a queue, or `None` if the name is empty or too long. Characters that have a meaning in a topic's name are
/// percent-encoded, so different queues have different topics.
pub fn topic_of(namespace: &NamespaceName, queue: &str) -> Option<TopicName> {
    let partition_suffix = queue.rfind("-partition-");
    let mut local = String::new();
    for (at, character) in queue.char_indices() {
        let is_special = character.is_control()
            || matches!(character, '%' | '/')
            || Some(at) == partition_suffix
            || (at == 0 && (queue.starts_with("__") || matches!(queue, "." | "..")));
        if is_special {
            for byte in character.encode_utf8(&mut [0; 4]).bytes() {
                write!(local, "%{byte:02X}").expect("writing to a string cannot fail");
            }
        } else {
            local.push(character);
        }
    }
    TopicName::new(Domain::Persistent, namespace.clone(), &local).ok()
}

/// Returns the name of the queue that [`topic_of`] maps to the topic, if there is one.
pub fn queue_of(topic: &TopicName) -> Option<String> {
    // A plus sign stands for itself here.
    decode(&topic.local().replace('+', "%2B"))
        .filter(|queue| topic_of(topic.namespace(), queue).as_ref() == Some(topic))
}
