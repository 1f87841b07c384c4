//! Gives a queue and a JMS topic of one name different logs. The first keeps the log with the plain name.
//!
//! Each of the two records is created in a transaction that checks the other one, so all brokers agree.

use std::sync::Arc;

use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_metadata::namespace::own_logs::{OF_QUEUE, OF_TOPIC, own_log, plain_topic};
use magnetar_broker_metadata::records::{Stored, topic_routing_key};
use magnetar_broker_topic::is_internal_cursor;
use magnetar_common::format_version::{self, FormatVersion};
use magnetar_common::metadata::{Expect, Op};
use magnetar_common::topic_name::TopicName;

use crate::catalog::queue_of;
use crate::definition::{Home, Queue, QueueKind};
use crate::topology::{DeclaredQueue, JmsTopic, QueueRecord};
use crate::{QueueLayer, SUBSCRIPTION};

/// Number of attempts to create a record while the other one changes.
pub(crate) const PLACEMENTS_MAX: usize = 4;

fn fence_of<T>(key: String, found: Option<&Stored<T>>) -> Op {
    found.map_or(Op::Check { key, expect: Expect::Missing }, Stored::fence)
}

/// Returns whether a queue's topic is for its messages alone. An adopted topic and a stream are meant to be shared.
fn owns_plain_log(queue: &Queue) -> bool {
    queue.home == Home::Topic
        && queue.settings.kind != QueueKind::Stream
        && plain_topic(&queue.topic).is_none()
}

/// Returns the name of the queue or the JMS topic to which a log without a partition's suffix would belong.
fn name_of(log: &TopicName) -> Option<String> {
    queue_of(plain_topic(log).as_ref().unwrap_or(log))
}

impl QueueLayer {
    /// Returns the queue whose messages a topic stores.
    pub fn queue_on(&self, log: &TopicName) -> Option<Arc<DeclaredQueue>> {
        let queue = self.state.topology.queue(log.namespace(), &name_of(log)?)?;
        (queue.is_stored() && queue.topic == *log).then_some(queue)
    }

    /// Returns the name of the JMS topic that a log without a partition's suffix stands for, unless it is only a queue's.
    pub fn jms_topic_on(&self, log: &TopicName) -> Result<Option<String>, StoreError> {
        let plain = plain_topic(log);
        let is_of_topic = match self.known_log_of_topic(plain.as_ref().unwrap_or(log))? {
            Some(known) => known == *log,
            None => plain.is_none() && self.queue_on(log).is_none(),
        };
        Ok(name_of(log).filter(|_| is_of_topic))
    }

    /// Returns the log of the JMS topic with this plain name by this broker's copies, if it has been chosen.
    pub fn known_log_of_topic(&self, plain: &TopicName) -> Result<Option<TopicName>, StoreError> {
        let Some(record) = self.service.records.get::<JmsTopic>(&JmsTopic::key(plain))? else {
            return Ok(None);
        };
        if !record.has_own_log {
            return Ok(Some(plain.clone()));
        }
        let too_long = || StoreError::Invalid(format!("the name {plain} is too long"));
        own_log(plain, OF_TOPIC).ok_or_else(too_long).map(Some)
    }

    /// Returns the log of a JMS topic, and chooses it at the first use. The caller has checked that the client may use the topic.
    pub async fn log_of_topic(&self, plain: &TopicName) -> Result<TopicName, StoreError> {
        if let Some(known) = self.known_log_of_topic(plain)? {
            return Ok(known);
        }
        let placed = self.service.reads.unless_silent(Box::pin(self.place_topic(plain))).await;
        let has_namesake = self.queue_on(plain).is_some_and(|queue| owns_plain_log(&queue));
        // Without such a queue only the plain log can be chosen, so the topic also works while its record cannot be written.
        if has_namesake || !self.service.may_route() {
            placed??;
        }
        Ok(self.known_log_of_topic(plain)?.unwrap_or_else(|| plain.clone()))
    }

    async fn place_topic(&self, plain: &TopicName) -> Result<(), StoreError> {
        let service = &self.service;
        if format_version::read(&service.metadata).await? < FormatVersion::WHOLE_JMS {
            return Ok(());
        }
        let key = JmsTopic::key(plain);
        let queue_key = topic_routing_key(plain);
        for _ in 0..PLACEMENTS_MAX {
            let stored = service.records.read::<QueueRecord>(&queue_key).await?;
            let queue =
                stored.as_ref().map(|stored| DeclaredQueue::new(plain.namespace(), stored.record.clone()));
            let mut has_own_log = queue.and_then(Result::ok).is_some_and(|queue| owns_plain_log(&queue));
            if has_own_log {
                // A pair from an earlier release stays in one log if that has the topic's subscribers.
                let cursors = service.store.cursors(plain).await?;
                has_own_log = cursors.iter().all(|name| name == SUBSCRIPTION || is_internal_cursor(name));
            }
            let record = JmsTopic { name: name_of(plain).unwrap_or_default(), has_own_log };
            let fence = fence_of(queue_key.clone(), stored.as_ref());
            service.records.create_if(plain.namespace(), &key, &record, fence).await?;
            if service.records.get::<JmsTopic>(&key)?.is_some() {
                return if has_own_log { self.refresh_others(&key).await } else { Ok(()) };
            }
        }
        Err(StoreError::Contended(format!("record {key}")))
    }

    /// Returns whether a new JMS queue needs a log of its own, and the check that this still holds.
    pub(crate) async fn place_queue(&self, plain: &TopicName) -> Result<(bool, Op), StoreError> {
        let key = JmsTopic::key(plain);
        // The record exists only from format version 6 on.
        let stored = self.service.records.read::<JmsTopic>(&key).await?;
        let is_taken = stored.as_ref().is_some_and(|stored| !stored.record.has_own_log);
        Ok((is_taken && own_log(plain, OF_QUEUE).is_some(), fence_of(key, stored.as_ref())))
    }
}
