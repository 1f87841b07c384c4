//! Reads and acknowledges the entries of a log of held messages, at the log's owner.

use std::sync::Arc;

use bytes::Bytes;
use magnetar_broker_topic::dispatch::MessageId;
use magnetar_broker_topic::{
    Acks, ConsumerKey, Handle, InitialPosition, StartPosition, SubscriptionType, TopicError,
};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::ids::Position;
use tokio::sync::watch;

use super::WORKING_MAX;
use crate::client::{ClientError, Consumer, ConsumerOptions, Messaging};

/// A log with its only subscription. A message is held until that has acknowledged its entry.
pub struct OpenLog {
    pub name: TopicName,
    pub topic: Handle,
    pub(super) subscription: &'static str,
    /// The runner's consumer while it has one.
    pub(super) consumer: watch::Sender<Option<ConsumerKey>>,
}

pub fn acks_of(positions: Vec<Position>) -> Acks {
    let entries = positions.into_iter().map(|position| MessageId::from(position).into()).collect();
    Acks { cumulative: false, entries }
}

impl OpenLog {
    /// Creates the subscription if necessary, which must happen before anything is appended.
    #[magnetar_common::boxed]
    pub async fn with_subscription(
        name: TopicName,
        topic: Handle,
        subscription: &'static str,
    ) -> Result<OpenLog, TopicError> {
        match topic.copy_subscription(subscription, StartPosition::Earliest, Default::default()).await {
            Ok(()) | Err(TopicError::Exists(_)) => {}
            Err(error) => return Err(error),
        }
        Ok(OpenLog { name, topic, subscription, consumer: Default::default() })
    }

    /// Returns for each entry whether it is held. One that an open transaction has acknowledged still is.
    pub async fn are_held(&self, positions: Vec<Position>) -> Result<Vec<bool>, ClientError> {
        Ok(self
            .topic
            .unacknowledged(self.subscription, positions)
            .await?
            .iter()
            .map(Option::is_some)
            .collect())
    }

    /// Ends messages, and returns when that is durable.
    pub async fn acknowledge(&self, positions: Vec<Position>) -> Result<(), ClientError> {
        Ok(self.topic.acknowledge_for(self.subscription, acks_of(positions)).await?)
    }

    /// Returns a watch of the runner's consumer, which an acknowledgement in a transaction needs.
    pub fn consumer_keys(&self) -> watch::Receiver<Option<ConsumerKey>> {
        self.consumer.subscribe()
    }

    /// Returns an entry as it is stored, whether it is held or not.
    pub(super) async fn read(&self, position: Position) -> Result<Option<Bytes>, ClientError> {
        let found = self.topic.read(position).await?.filter(|entry| entry.position == position);
        Ok(found.map(|entry| entry.headers_and_payload))
    }

    /// Returns a consumer that receives each entry at its delivery time.
    pub(super) async fn consume(&self, messaging: &Arc<Messaging>) -> Result<Consumer, ClientError> {
        let options = ConsumerOptions {
            subscription: self.subscription.into(),
            consumer_name: Some("scheduler".into()),
            kind: SubscriptionType::Shared,
            initial_position: InitialPosition::Earliest,
            is_durable: true,
            start: None,
        };
        let mut consumer = Consumer::attach(messaging, &self.name, self.topic.clone(), options).await?;
        consumer.grant(WORKING_MAX as u32);
        Ok(consumer)
    }
}
