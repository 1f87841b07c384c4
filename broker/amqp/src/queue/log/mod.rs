//! Connects a durable queue to its topic, as one producer and as one consumer of the subscription `amqp`.

mod reader;
mod writer;

use std::sync::Arc;

use magnetar_broker_core::client::ClientError;
use magnetar_broker_core::namespace::{LoadError, StoreError};
use magnetar_broker_message::Expansion;
use magnetar_broker_topic::{Converter, Handle, TopicError};
use magnetar_common::topic_name::TopicName;
use serde_json::json;

pub(super) use self::reader::Reader;
pub(super) use self::writer::{Writer, Written};
use super::Closed;
use crate::Amqp;
use crate::message::{self, Decoded};
use crate::names::SUBSCRIPTION;
use crate::topology::{Home, Queue, QueueKind};

/// The expansion limit for decoding an entry in the queue's task. Larger entries are decoded on a worker thread.
const INLINE_DECODING_BYTES: usize = 512 << 10;

pub(super) struct Log {
    pub(super) topic: Handle,
    pub(super) writer: Writer,
    /// The consumer of the subscription. A stream has none.
    pub(super) reader: Option<Reader>,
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
    pub(super) async fn open(amqp: &Amqp, queue: &Arc<Queue>) -> Result<Log, Closed> {
        let service = &amqp.service;
        let topic = match service.topics.get_or_load(&queue.topic, false).await {
            Err(LoadError::NotFound(_)) => Box::pin(create_topic(amqp, queue)).await?,
            loaded => loaded.map_err(ClientError::from)?,
        };
        let reader = match queue.settings.kind {
            QueueKind::Stream => topic.index().await.map(|_| None)?,
            QueueKind::Classic | QueueKind::Quorum => {
                Some(Reader::attach(service, queue, topic.clone()).await?)
            }
        };
        Ok(Log { writer: Writer::new(service, &queue.topic, topic.clone()), topic, reader })
    }

    /// Deletes the queue's messages. The topic stays if it is older than the queue, or if others subscribe to it.
    pub(super) async fn delete(&mut self, amqp: &Amqp, queue: &Queue) -> Result<(), ClientError> {
        let is_shared = self.topic.subscriptions().await?.iter().any(|name| name != SUBSCRIPTION);
        if queue.record.home == Home::Topic && !is_shared {
            return Ok(amqp.service.delete_topic(&queue.topic, true).await?);
        }
        match self.topic.delete_subscription(SUBSCRIPTION, true).await {
            Ok(()) | Err(TopicError::SubscriptionNotFound(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

async fn create_topic(amqp: &Amqp, queue: &Queue) -> Result<Handle, Closed> {
    // The topic is also missing if it was just deleted, together with the queue's record.
    check_exists(amqp, queue).await?;
    if queue.settings.kind == QueueKind::Stream {
        set_retention(amqp, &queue.topic, queue).await.map_err(ClientError::from)?;
    }
    let topic = match amqp.service.topics.create(&queue.topic).await {
        Err(LoadError::Store(StoreError::Exists(_))) => {
            amqp.service.topics.get_or_load(&queue.topic, false).await
        }
        created => created,
    };
    Ok(topic.map_err(ClientError::from)?)
}

async fn check_exists(amqp: &Amqp, queue: &Queue) -> Result<(), Closed> {
    amqp.service.records.refresh(&queue.key()).await.map_err(|error| Closed::Retry(error.to_string()))?;
    amqp.state.topology.current(queue).map(drop).ok_or(Closed::Missing)
}

/// Makes a stream's topic keep its messages, without a limit unless the stream has one.
async fn set_retention(amqp: &Amqp, topic: &TopicName, queue: &Queue) -> Result<(), StoreError> {
    let in_units = |limit: Option<u64>, unit: u64| {
        limit.map_or(-1, |limit| limit.div_ceil(unit).clamp(1, i32::MAX as u64) as i64)
    };
    let retention = json!({
        "retentionTimeInMinutes": in_units(queue.settings.age_seconds_max, 60),
        "retentionSizeInMB": in_units(queue.settings.bytes_max, 1 << 20),
    });
    let set = |policies: &mut serde_json::Map<_, _>| {
        _ = policies.insert("retention_policies".into(), retention.clone())
    };
    amqp.service.store.update_topic_policies(topic, set).await
}

/// Decodes an entry in Pulsar's format.
pub(super) async fn decode(
    converter: &Converter,
    entry: &bytes::Bytes,
    queue: &Arc<Queue>,
) -> Result<Decoded, TopicError> {
    let mut expansion = Expansion::new(INLINE_DECODING_BYTES);
    let decoded = message::decode(entry, queue.name(), &mut expansion);
    if !expansion.needs_retry() {
        return Ok(decoded);
    }
    let queue = Arc::clone(queue);
    Box::pin(
        converter.run(entry.clone(), move |entry, expansion| message::decode(entry, queue.name(), expansion)),
    )
    .await
}
