//! Finds, declares and watches queues by their names, which is all that a protocol without exchanges needs.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::ops::Bound;
use std::sync::Arc;

use magnetar_broker_metadata::access::rules::Operation;
use magnetar_broker_metadata::access::{Caller, Object, Otherwise, Permission, Scope, Subscriptions};
use magnetar_broker_metadata::records::Record;
use magnetar_broker_topic::retention::ReaderChange;
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName, decode};
use parking_lot::Mutex;
use tokio::sync::broadcast;

use crate::QueueLayer;
use crate::definition::{Queue, QueueKind};
use crate::error::{ErrorCode, QueueError};
use crate::host::{HostAccess, PLACEMENTS_MAX};
use crate::owner::registration;
use crate::topology::{Arguments, OperatorPolicy, PolicyRecord, QueueRecord};

/// Number of changes that a watcher may fall behind. It must then list the queues again.
const CHANGES_MAX: usize = 256;

/// The request for a queue.
pub struct Declaration<'a> {
    pub namespace: &'a NamespaceName,
    pub name: &'a str,
    pub caller: &'a Caller,
    /// The caller's address, for the audit log.
    pub peer: &'a str,
    /// The connection that owns the queue, which is then in this broker's memory. A queue without one is durable.
    pub owner: Option<u64>,
    pub settings: DeclaredSettings,
}

/// The settings that a new queue stores in its record. Policies apply on top of them.
#[derive(Clone, Debug, Default)]
pub struct DeclaredSettings {
    /// Limits, times and the target for dead letters, under the names of RabbitMQ's arguments, such as `x-max-length`.
    pub arguments: Arguments,
    /// Whether the queue is deleted when its last consumer leaves.
    pub is_auto_deleted: bool,
    /// Whether the queue also has [the defaults of JMS](crate::Settings::with_jms_defaults).
    pub follows_jms: bool,
}

impl DeclaredSettings {
    /// Returns the settings of a queue that has only the defaults of JMS.
    pub fn of_jms() -> Self {
        DeclaredSettings { follows_jms: true, ..DeclaredSettings::default() }
    }
}

/// Tells watchers the name of each queue and JMS topic that is created or deleted in their namespace.
#[derive(Default)]
pub(crate) struct Changes(Mutex<BTreeMap<NamespaceName, broadcast::Sender<Arc<str>>>>);

impl Changes {
    pub(crate) fn announce(&self, namespace: &NamespaceName, name: &str) {
        let mut watched = self.0.lock();
        if watched.get(namespace).is_some_and(|watchers| watchers.send(name.into()).is_err()) {
            watched.remove(namespace);
        }
    }
}

impl QueueLayer {
    /// Returns a queue by this broker's copies of the records.
    pub fn find(&self, namespace: &NamespaceName, name: &str) -> Option<Arc<Queue>> {
        self.state.topology.queue(namespace, name).map(|queue| Arc::clone(&queue.definition))
    }

    /// Returns the queues whose names start with `prefix`, by this broker's copies of the records.
    pub fn find_all(&self, namespace: &NamespaceName, prefix: &str) -> Vec<Arc<Queue>> {
        self.state.topology.read(namespace, |host| {
            let following = host.queues.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
            let matching = following.take_while(|(name, _)| name.starts_with(prefix));
            matching.map(|(_, queue)| Arc::clone(&queue.definition)).collect()
        })
    }

    /// Returns the queues of all namespaces that pass a test.
    pub(crate) fn queues_where(&self, is_wanted: impl Fn(&Queue) -> bool) -> Vec<Arc<Queue>> {
        let queues = self.state.topology.queues_where(|queue| is_wanted(&queue.definition));
        queues.iter().map(|queue| Arc::clone(&queue.definition)).collect()
    }

    /// Returns the readers that the stored queues of a namespace are, each with its topic.
    pub fn declared_readers(&self, namespace: &NamespaceName) -> Vec<(TopicName, ReaderChange)> {
        let queues = self.queues_where(|queue| queue.is_stored() && queue.namespace() == namespace);
        queues.iter().map(|queue| (queue.topic.clone(), registration(queue))).collect()
    }

    /// Fails with the reason if the queue's settings may be incomplete. It might then drop messages that it should keep.
    pub(crate) fn check_settings(&self, queue: &Queue) -> Result<(), String> {
        let kinds = [PolicyRecord::KIND, OperatorPolicy::KIND];
        match self.service.records.unreadable(queue.namespace(), &kinds).pop() {
            Some(key) if queue.settings.kind != QueueKind::Stream => {
                Err(format!("a policy is corrupt; set it again or remove it: {key}"))
            }
            _ => Ok(()),
        }
    }

    /// Creates a queue if the caller may. A queue of that name that exists is returned as it is.
    pub async fn declare(&self, declaration: Declaration<'_>) -> Result<Arc<Queue>, QueueError> {
        let Declaration { namespace, name, caller, peer, owner, settings } = declaration;
        let host = HostAccess {
            layer: self.clone(),
            namespace: namespace.clone(),
            caller: caller.clone(),
            peer: peer.to_owned(),
            connection: owner,
            named_as: None,
        };
        let mut wanted = QueueRecord {
            name: name.to_owned(),
            durable: owner.is_none(),
            auto_delete: settings.is_auto_deleted,
            exclusive_to: owner,
            is_jms: settings.follows_jms,
            arguments: settings.arguments,
            ..QueueRecord::default()
        };
        let plain = topic_of(namespace, name).filter(|_| wanted.is_jms && wanted.durable);
        for _ in 0..PLACEMENTS_MAX {
            let mut fence = None;
            if let Some(plain) = &plain {
                let (has_own_log, check) = Box::pin(self.place_queue(plain)).await?;
                wanted.has_own_log = has_own_log;
                fence = Some(check);
            }
            let planned = Box::pin(host.plan_queue(wanted.clone())).await?;
            let declared = Box::pin(host.declare_queue_if(&planned, fence)).await;
            // The declaration also fails for a queue that another client has just created with other settings.
            if let Some(other) = self.find(namespace, name).filter(|found| found.id() != planned.id()) {
                return Ok(other);
            }
            if !declared.as_ref().is_err_and(|error| error.code == ErrorCode::Locked) {
                return Ok(Arc::clone(&declared?.definition));
            }
        }
        Err(ErrorCode::Unavailable.because(format_args!("the queue '{name}' is being changed concurrently")))
    }

    /// Deletes a queue in memory by its record, without waiting for its task.
    pub async fn delete_transient(&self, queue: &Queue) -> Result<(), QueueError> {
        self.prepare_deletion(queue).await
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
