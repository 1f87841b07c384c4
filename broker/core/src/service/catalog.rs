//! Describes topics to the protocols whose clients see a topic's partitions and its identity.

use std::time::Duration;

use magnetar_broker_topic::policies::cleanup::OWN_PROPERTY;
use magnetar_common::topic_name::TopicName;

use super::BrokerService;
use crate::namespace::{LoadError, StoreError};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Description {
    /// The number of partitions, or 0 for a topic without partitions.
    pub partitions: u32,
    /// Distinguishes the topic from earlier ones of its name.
    pub incarnation: u64,
    /// The random id of a topic that a Kafka client has created.
    pub random_id: Option<u128>,
}

impl BrokerService {
    /// Returns a topic's description, or `None` if the topic does not exist. The description is at most `age_max` old,
    /// unless the metadata store is unavailable.
    pub async fn describe(
        &self,
        topic: &TopicName,
        age_max: Duration,
    ) -> Result<Option<Description>, StoreError> {
        self.read_through(&self.descriptions, topic, age_max, async { self.read_description(topic).await })
            .await
    }

    #[magnetar_common::boxed]
    async fn read_description(&self, topic: &TopicName) -> Result<Option<Description>, StoreError> {
        let partitions = match self.topics.partitions_for_use(topic, false).await {
            Ok(partitions) => partitions,
            Err(LoadError::Store(error)) => return Err(error),
            Err(_) => return Ok(None),
        };
        // The policy cache is bypassed, because another broker may have just created the topic and a topic's
        // id must never change.
        let own = self.store.topic_policies(topic).await?.unwrap_or_default();
        let random_id =
            own.get(OWN_PROPERTY).and_then(|own| u128::from_str_radix(own["id"].as_str()?, 16).ok());
        let incarnation = self.store.incarnation(topic).await?;
        Ok(incarnation.map(|incarnation| Description { partitions, incarnation, random_id }))
    }
}
