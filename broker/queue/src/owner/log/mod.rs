//! Opens and deletes the topic of a queue, and decodes its entries.

mod writer;
mod writers;

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::client::ClientError;
use magnetar_broker_message::Expansion;
use magnetar_broker_metadata::namespace::{LoadError, StoreError};
use magnetar_broker_topic::policies::LENT_RETENTION;
use magnetar_broker_topic::retention::{ReaderChange, ReaderKind};
use magnetar_broker_topic::{Converter, Handle, MemoryLog, TopicError};
use magnetar_common::topic_name::TopicName;
use serde_json::{Map, Value, json};

use self::writer::Writer;
pub(super) use self::writer::Written;
use self::writers::Writers;
use super::Closed;
use crate::QueueLayer;
use crate::SUBSCRIPTION;
use crate::definition::{Home, Queue, QueueKind};
use crate::forms::{Decoded, amqp};
use crate::neutral::{self, Form};
use crate::schedules;

/// The property of the topic's retention policy.
const RETENTION: &str = "retention_policies";
/// The expansion limit for decoding an entry in the queue's task. Larger entries are decoded on a worker thread.
const INLINE_DECODING_BYTES: usize = 512 << 10;

/// Maximum time that a queue in memory waits for its policies, and the time for which it keeps the old ones after that.
const POLICIES_TIMEOUT: Duration = Duration::from_secs(1);
const POLICIES_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Maximum time that the deletion of a queue waits for the offsets of Kafka groups.
const GROUPS_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Log {
    pub(super) topic: Handle,
    pub(super) writer: Writers,
    /// The entries of a queue that is not durable.
    pub(super) memory: Option<MemoryLog>,
    /// The count of policy changes when a queue in memory last read its policies, and the earliest time of the next read.
    policy_changes: Option<u64>,
    policies_retry_at: Duration,
}

impl From<ClientError> for Closed {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Load(LoadError::UnknownNamespace(_)) => Closed::Missing,
            ClientError::Load(LoadError::Partitioned(topic)) => Closed::Refused(format!(
                "{topic} is a partitioned topic, which cannot be a queue; choose another name"
            )),
            ClientError::Load(LoadError::InvalidName(_))
            | ClientError::Store(StoreError::Invalid(_))
            | ClientError::Topic(TopicError::NotAllowed(_) | TopicError::Invalid(_)) => {
                Closed::Refused(error.to_string())
            }
            _ => Closed::Retry(error.to_string()),
        }
    }
}

impl From<TopicError> for Closed {
    fn from(error: TopicError) -> Self {
        ClientError::from(error).into()
    }
}

impl Log {
    /// Loads the queue's topic, and creates it if it does not exist.
    pub(super) async fn open(layer: &QueueLayer, queue: &Arc<Queue>) -> Result<Log, Closed> {
        let service = &layer.service;
        let (topic, memory) = if schedules::is_log(&queue.topic) {
            (Box::pin(layer.open_schedule_log(&queue.topic)).await?, None)
        } else if queue.is_stored() {
            let creates = !queue.is_declared()
                && queue.subscriber().is_none_or(|subscriber| !subscriber.ends_with_topic);
            let topic = match service.topics.get_or_load(&queue.topic, creates).await {
                Err(missing @ LoadError::NotFound(_)) if !queue.is_declared() => {
                    return Err(Closed::Refused(missing.to_string()));
                }
                Err(LoadError::NotFound(_)) => Box::pin(create_topic(layer, queue)).await?,
                loaded => loaded.map_err(ClientError::from)?,
            };
            (topic, None)
        } else {
            let (topic, memory) = service.topics.open_in_memory(&queue.topic).await?;
            (topic, Some(memory))
        };
        if queue.settings.kind == QueueKind::Stream {
            topic.index().await?;
        }
        if memory.is_none()
            && queue.is_declared()
            && let Err(error) = topic.change_readers(registration(queue)).await
        {
            // The subscription and the queue's own record keep the messages and the topic meanwhile.
            tracing::warn!(topic = %queue.topic, %error, "could not register a queue in its topic; its next start retries");
        }
        let writer = Writers::new(Writer::new(layer, queue, topic.clone()));
        Ok(Log { topic, writer, memory, policy_changes: None, policies_retry_at: Duration::ZERO })
    }

    pub(super) fn has_old_policies(&self, layer: &QueueLayer) -> bool {
        self.memory.is_some()
            && self.policy_changes != Some(layer.service.policies.changes().count())
            && layer.service.clock.now() >= self.policies_retry_at
    }

    /// Passes the current policies to a topic in memory, which no registry knows.
    pub(super) async fn update_policies(&mut self, layer: &QueueLayer, queue: &Queue) {
        let changes = layer.service.policies.changes().count();
        if let Some(Ok(policies)) =
            layer.within(POLICIES_TIMEOUT, layer.service.policies.of(&queue.topic)).await
        {
            self.policy_changes = Some(changes);
            self.topic.set_policies(policies);
        } else {
            self.policies_retry_at = layer.service.clock.now() + POLICIES_RETRY_DELAY;
        }
    }

    /// Returns whether a Kafka group may have unread messages in the topic.
    async fn is_needed_by_groups(&mut self, layer: &QueueLayer, queue: &Queue) -> Result<bool, TopicError> {
        let request = Box::pin(self.topic.has_group_backlog());
        // A stream's topic is not kept in doubt, because a new stream of the same name would have the old messages.
        if queue.settings.kind == QueueKind::Stream {
            return request.await;
        }
        if let Some(Ok(has_backlog)) = layer.within(GROUPS_TIMEOUT, request).await {
            return Ok(has_backlog);
        }
        tracing::warn!(topic = %queue.topic, "could not read the offsets of Kafka groups; deleting the queue but keeping its topic");
        Ok(true)
    }

    /// Deletes the queue's messages. The topic stays if it is older than the queue, or if others still read it.
    pub(super) async fn delete(&mut self, layer: &QueueLayer, queue: &Queue) -> Result<(), ClientError> {
        if !queue.has_stored_cursor() {
            return Ok(());
        }
        if let Some(subscriber) = queue.subscriber() {
            return match self.topic.delete_subscription(&subscriber.name, true).await {
                Ok(()) | Err(TopicError::SubscriptionNotFound(_)) => Ok(()),
                Err(error) => Err(error.into()),
            };
        }
        let is_shared = self.topic.subscriptions().await?.iter().any(|name| name != SUBSCRIPTION);
        if queue.home == Home::Topic && !is_shared && !self.is_needed_by_groups(layer, queue).await? {
            return Ok(layer.service.deletions.delete_topic(&queue.topic, true).await?);
        }
        if queue.home == Home::AdoptedTopic && queue.settings.kind == QueueKind::Stream {
            take_retention_back(layer, &queue.topic).await?;
        }
        match self.topic.delete_queue_subscription().await {
            Ok(()) | Err(TopicError::SubscriptionNotFound(_)) => {
                Ok(self.topic.change_readers(ReaderChange::RemoveSubscription(SUBSCRIPTION.into())).await?)
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Returns the change that registers a stored queue in its topic.
pub(crate) fn registration(queue: &Queue) -> ReaderChange {
    match (queue.settings.kind, &queue.home) {
        (QueueKind::Stream, _) => ReaderChange::Add(ReaderKind::AmqpStream, SUBSCRIPTION.into()),
        (_, Home::Topic) => ReaderChange::AddOwningQueue(SUBSCRIPTION.into()),
        _ => ReaderChange::Add(ReaderKind::Queue, SUBSCRIPTION.into()),
    }
}

async fn create_topic(layer: &QueueLayer, queue: &Arc<Queue>) -> Result<Handle, Closed> {
    // The topic is also missing if it was just deleted, together with the queue's record.
    check_exists(layer, queue).await?;
    if queue.settings.kind == QueueKind::Stream {
        let retention = retention_of(queue);
        let set = |policies: &mut Map<_, _>| _ = policies.insert(RETENTION.into(), retention.clone());
        layer.service.store.update_topic_policies(&queue.topic, set).await.map_err(ClientError::from)?;
    }
    let topic = match layer.service.topics.create(&queue.topic).await {
        Err(LoadError::Store(StoreError::Exists(_))) => {
            layer.service.topics.get_or_load(&queue.topic, false).await
        }
        created => created,
    };
    Ok(topic.map_err(ClientError::from)?)
}

async fn check_exists(layer: &QueueLayer, queue: &Arc<Queue>) -> Result<(), Closed> {
    layer.service.records.refresh(&queue.key()).await.map_err(|error| Closed::Retry(error.to_string()))?;
    layer.current(queue).map(drop).ok_or(Closed::Missing)
}

/// Returns the retention of a stream's topic, which has no limit unless the stream has one.
fn retention_of(stream: &Queue) -> Value {
    let in_units = |limit: Option<u64>, unit: u64| {
        limit.map_or(-1, |limit| limit.div_ceil(unit).clamp(1, i32::MAX as u64) as i64)
    };
    json!({
        "retentionTimeInMinutes": in_units(stream.settings.age_seconds_max, 60),
        "retentionSizeInMB": in_units(stream.settings.bytes_max, 1 << 20),
    })
}

/// Gives a topic that is older than its stream the stream's retention, for as long as the stream exists.
pub(crate) async fn lend_retention(node: &Node, stream: &Queue) -> Result<(), StoreError> {
    let retention = retention_of(stream);
    let set = |policies: &mut Map<_, _>| {
        policies.insert(RETENTION.into(), retention.clone());
        policies.insert(LENT_RETENTION.into(), retention.clone());
    };
    node.store.update_topic_policies(&stream.topic, set).await
}

/// Undoes [`lend_retention`]. A retention that an administrator has set meanwhile stays.
async fn take_retention_back(layer: &QueueLayer, topic: &TopicName) -> Result<(), StoreError> {
    let remove = |policies: &mut Map<String, Value>| {
        if let Some(lent) = policies.remove(LENT_RETENTION)
            && policies.get(RETENTION) == Some(&lent)
        {
            policies.remove(RETENTION);
        }
    };
    layer.service.store.update_topic_policies(topic, remove).await
}

/// Decodes an entry in Pulsar's format.
pub(super) async fn decode(
    converter: &Converter,
    entry: &bytes::Bytes,
    queue: &Arc<Queue>,
    form: Form,
) -> Result<Decoded, TopicError> {
    let decode = move |entry: &bytes::Bytes, queue: &Queue, expansion: &mut Expansion| match form {
        Form::Amqp => amqp::decode_for_delivery(entry, queue.name(), expansion),
        Form::Neutral => neutral::decode(entry, expansion),
    };
    let mut expansion = Expansion::new(INLINE_DECODING_BYTES);
    let decoded = decode(entry, queue, &mut expansion);
    if !expansion.needs_retry() {
        return Ok(decoded);
    }
    let queue = Arc::clone(queue);
    Box::pin(converter.run(entry.clone(), move |entry, expansion| decode(entry, &queue, expansion))).await
}
