//! Declares queues.

use std::collections::BTreeSet;
use std::sync::Arc;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use magnetar_broker_metadata::access::rules::Operation;
use magnetar_broker_metadata::access::{Object, Permission};
use magnetar_broker_metadata::namespace::internal_topics::is_internal;
use magnetar_common::metadata::Op;
use magnetar_common::topic_name::NamespaceName;

use super::permissions::may_consume;
use super::{HostAccess, check_equivalent, check_not_reserved, locked};
use crate::QueueLayer;
use crate::contract::Request;
use crate::definition::{Home, JMS_DEAD_LETTER_QUEUE, QueueKind};
use crate::error::{ErrorCode, QueueError};
use crate::owner::lend_retention;
use crate::topology::{DeclaredQueue, QueueRecord, arguments};

impl QueueLayer {
    /// Creates a queue for the dead letters of JMS, unless it exists. The brokers need it, so no permission applies.
    pub(crate) async fn create_jms_dead_letter_queue(
        &self,
        namespace: &NamespaceName,
        name: &str,
    ) -> Result<(), QueueError> {
        if self.state.topology.queue(namespace, name).is_some() {
            return Ok(());
        }
        let name = name.to_owned();
        let mut wanted =
            QueueRecord { name, id: self.new_id(), durable: true, is_jms: true, ..Default::default() };
        let planned = DeclaredQueue::new(namespace, wanted.clone())?;
        if self.service.store.topic_exists(&planned.topic).await? {
            wanted.home = Home::AdoptedTopic;
        }
        let create = |record: &mut Option<QueueRecord>| {
            record.get_or_insert_with(|| wanted.clone());
            Ok(())
        };
        self.change_record(namespace, &planned.key(), None, create).await.map(drop)
    }

    /// Returns a random id that JSON tools keep exact. It is never 0.
    pub fn new_id(&self) -> u64 {
        self.service.random.next_u64() >> 11 | 1
    }

    /// Returns a name that cannot be guessed.
    pub fn new_name(&self, prefix: &str) -> String {
        let bytes = [(); 2].map(|()| self.service.random.next_u64().to_be_bytes());
        format!("{prefix}{}", BASE64_URL_SAFE_NO_PAD.encode(bytes.as_flattened()))
    }
}

impl HostAccess {
    /// Checks a declaration, and gives the queue its id, its home and, if it has none, its name.
    pub async fn plan_queue(&self, mut wanted: QueueRecord) -> Result<Arc<DeclaredQueue>, QueueError> {
        if wanted.name.is_empty() {
            wanted.name = self.layer.new_name("amq.gen-");
        } else {
            check_not_reserved("queue", &wanted.name)?;
        }
        wanted.id = self.layer.new_id();
        // The shared queue of dead letters does not belong to the role that happens to use it first.
        wanted.creator = self.creator().filter(|_| wanted.name != JMS_DEAD_LETTER_QUEUE);
        if !wanted.durable || wanted.exclusive_to.is_some() {
            wanted.home = Home::Memory(self.layer.service.advertised.http_url.clone());
        }
        let queue = DeclaredQueue::new(&self.namespace, wanted)?;
        self.check(Permission::creation_by_use(&queue.topic)).await?;
        Ok(queue)
    }

    /// Checks a declaration without changing anything. Returns the queue if it exists.
    async fn check_declaration(
        &self,
        planned: &DeclaredQueue,
    ) -> Result<Option<Arc<DeclaredQueue>>, QueueError> {
        let topology = &self.layer.state.topology;
        if let Some(current) = topology.queue(&self.namespace, planned.name()) {
            return check_same_queue(planned, &current).map(|()| Some(current));
        }
        // The queue would pass its messages on to other queues. JMS's default target is not the caller's choice.
        let is_chosen = planned.record.arguments.contains_key("x-dead-letter-exchange");
        if let Some(target) = planned.settings.dead_letters.as_ref().filter(|_| is_chosen) {
            self.check(may_consume(planned)).await?;
            self.check_target(&target.destination).await?;
            self.check(Permission::Forward(self.namespace.clone())).await?;
        }
        self.check_queue_limit(planned)?;
        Ok(None)
    }

    /// Checks that a planned queue and its topic could be declared. Returns whether the queue would be created.
    pub async fn check_queue_declaration(&self, planned: &DeclaredQueue) -> Result<bool, QueueError> {
        if self.check_declaration(planned).await?.is_some() {
            return Ok(false);
        }
        if planned.is_stored() && self.layer.service.store.topic_exists(&planned.topic).await? {
            self.check_adoption(planned).await?;
        } else if planned.is_stored() {
            if self.layer.service.store.partitions(&planned.topic).await?.is_some() {
                return Err(ErrorCode::Refused.because(format_args!(
                    "{} is a partitioned topic, which cannot be a queue",
                    planned.topic
                )));
            }
            if self.layer.service.store.scalable(&planned.topic).await?.is_some() {
                return Err(ErrorCode::Refused.because(format_args!(
                    "{} is a scalable topic, which cannot be a queue",
                    planned.topic
                )));
            }
            self.check_new_topic(planned).await?;
        }
        Ok(true)
    }

    /// Creates a planned queue, or checks that the existing one is equivalent. Returns the queue, which has the planned
    /// id if it was created.
    pub async fn declare_queue(&self, planned: &DeclaredQueue) -> Result<Arc<DeclaredQueue>, QueueError> {
        self.declare_queue_if(planned, None).await
    }

    /// Works like [`Self::declare_queue`], but fails with `Locked` unless `fence` holds when a stored queue is created.
    pub(crate) async fn declare_queue_if(
        &self,
        planned: &DeclaredQueue,
        fence: Option<Op>,
    ) -> Result<Arc<DeclaredQueue>, QueueError> {
        if let Some(current) = self.check_declaration(planned).await? {
            return Ok(current);
        }
        let topology = &self.layer.state.topology;
        let mut received = planned.record.clone();
        let mut lease = None;
        if !planned.is_stored() {
            lease = Some(self.layer.memory_lease().await?);
        } else if self.layer.service.store.topic_exists(&planned.topic).await? {
            self.check_adoption(planned).await?;
            received.home = Home::AdoptedTopic;
            self.retain_for_stream(planned).await?;
        } else {
            self.check_new_topic(planned).await?;
        }
        if let Some(fence) = fence {
            self.layer.service.records.create_if(&self.namespace, &planned.key(), &received, fence).await?;
            if topology.queue(&self.namespace, planned.name()).is_none() {
                return Err(ErrorCode::Locked.because("the topic of the same name is being changed"));
            }
        }
        let create = |record: &mut Option<QueueRecord>| {
            record.get_or_insert_with(|| received.clone());
            Ok(())
        };
        self.layer.change_record(&self.namespace, &planned.key(), lease, create).await?;
        let queue = topology.queue(&self.namespace, planned.name()).ok_or_else(|| planned.not_found())?;
        check_same_queue(planned, &queue)?;
        if queue.id() == planned.id() {
            // The queue's task creates the topic, which a limit or a policy may forbid.
            if let Err(error) = self.layer.ask(&queue, Request::Count { is_use: true }).await {
                if error.code == ErrorCode::Refused {
                    self.layer.delete_queue_record(&queue).await?;
                }
                return Err(error);
            }
            self.audit_queue("declare", &queue);
        }
        Ok(queue)
    }

    /// Checks that the caller may put a queue on a topic that exists. Unless it is a stream, the queue subscribes to it.
    async fn check_adoption(&self, planned: &DeclaredQueue) -> Result<(), QueueError> {
        if planned.settings.kind == QueueKind::Stream {
            return Ok(());
        }
        // Another client may have declared the queue a moment ago, and created the topic for it.
        let topology = &self.layer.state.topology;
        self.layer.service.records.refresh(&planned.key()).await?;
        if topology.queue(&self.namespace, planned.name()).is_some() {
            return Ok(());
        }
        self.check(may_consume(planned)).await.map_err(|error| match error.code {
            ErrorCode::Forbidden => ErrorCode::Forbidden.because(format_args!(
                "{} would subscribe to a topic that exists, so a role that may consume it must declare it first",
                planned.describe()
            )),
            _ => error,
        })
    }

    /// Gives a topic that exists and has no retention the limits of a new stream, if the caller may create such a topic.
    async fn retain_for_stream(&self, planned: &DeclaredQueue) -> Result<(), QueueError> {
        let service = &self.layer.service;
        let settings = &planned.settings;
        let has_limit = settings.age_seconds_max.or(settings.bytes_max).is_some();
        if settings.kind != QueueKind::Stream || service.policies.of(&planned.topic).await?.has_retention {
            return Ok(());
        }
        let creation = Object::Topic(planned.topic.clone()).permission(Operation::Create);
        // A stream without limits may also just read the topic as it is.
        if !has_limit && !service.access.allows(&self.caller, &creation).await? {
            return Ok(());
        }
        self.check(creation).await?;
        lend_retention(service, planned).await?;
        Ok(())
    }

    /// Checks that the caller may create the topic of a queue. Going beyond the namespace's policies needs the explicit
    /// permission to create it, which administrators have.
    async fn check_new_topic(&self, planned: &DeclaredQueue) -> Result<(), QueueError> {
        let service = &self.layer.service;
        let creation = Object::Topic(planned.topic.clone()).permission(Operation::Create);
        if service.access.allows(&self.caller, &creation).await? {
            return Ok(());
        }
        let may_create = service.topics.allows_auto_creation(&planned.topic).await;
        let reason = if !may_create.map_err(|error| ErrorCode::Unavailable.because(error))? {
            "the namespace does not allow the automatic creation of topics"
        } else if planned.settings.kind == QueueKind::Stream && self.exceeds_retention(planned).await? {
            "the namespace has no retention policy that covers x-max-age and x-max-length-bytes"
        } else {
            return Ok(());
        };
        Err(ErrorCode::Forbidden.because(format_args!(
            "{reason}, so only an administrator of the tenant may declare {}",
            planned.describe()
        )))
    }

    /// Returns whether a stream would keep more than the policies of its topic allow.
    async fn exceeds_retention(&self, stream: &DeclaredQueue) -> Result<bool, QueueError> {
        let allowed = self.layer.service.policies.of(&stream.topic).await?.retention;
        let exceeds = |wanted: Option<u64>, max: Option<u64>| {
            max.is_some_and(|max| wanted.is_none_or(|wanted| wanted.max(1) > max))
        };
        Ok(exceeds(stream.settings.age_seconds_max, allowed.time.map(|time| time.as_secs()))
            || exceeds(stream.settings.bytes_max, allowed.size_bytes))
    }

    pub fn audit_queue(&self, action: &str, queue: &DeclaredQueue) {
        if queue.is_stored() {
            self.audit(action, "queue", queue.name());
        }
    }

    /// Checks that the caller may delete a queue, which discards its messages.
    pub async fn check_deleter(&self, queue: &DeclaredQueue) -> Result<(), QueueError> {
        if queue.record.exclusive_to.is_some() {
            return Ok(());
        }
        self.check(queue.permission_to_delete(&self.caller)).await
    }

    /// Fails if the namespace stores a topic that no queue has created, because RabbitMQ's tools do not show such a topic.
    pub async fn check_has_only_queues(&self) -> Result<(), QueueError> {
        let stored = self.layer.service.store.stored_topics(&self.namespace).await?;
        let of_queues = self.layer.state.topology.read(&self.namespace, |host| {
            let owners = host.queues.values().filter(|queue| queue.home == Home::Topic);
            BTreeSet::from_iter(owners.map(|queue| queue.topic.clone()))
        });
        match stored.iter().find(|topic| !is_internal(topic) && !of_queues.contains(*topic)) {
            Some(topic) => Err(ErrorCode::Refused.because(format_args!(
                "vhost '{}' has topics of other protocols, such as {topic}; to delete them too, run \
                 `magnetar admin namespaces delete {} --force`",
                self.name(),
                self.namespace
            ))),
            None => Ok(()),
        }
    }
}

pub fn check_same_queue(received: &DeclaredQueue, current: &DeclaredQueue) -> Result<(), QueueError> {
    let new = &received.record;
    let old = &current.record;
    if new.exclusive_to != old.exclusive_to {
        return Err(locked(current));
    }
    // An exclusive queue is never durable, whatever its declaration says.
    let is_durable = |record: &QueueRecord| record.durable && record.exclusive_to.is_none();
    let properties = [
        ("durable", is_durable(new).into(), is_durable(old).into()),
        ("auto_delete", new.auto_delete.into(), old.auto_delete.into()),
    ];
    check_equivalent(
        &current.describe(),
        properties.into_iter().chain(arguments::compared(&new.arguments, &old.arguments)),
    )
}
