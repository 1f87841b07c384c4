//! Describes the queues of topics, and creates topics.

use std::time::Duration;

use magnetar_broker_metadata::keyed_locks::KeyedLocks;
use magnetar_broker_metadata::namespace::{LoadError, StoreError};
use magnetar_broker_topic::policies::DEFAULT_RETENTION;
use magnetar_common::topic_name::TopicName;
use serde_json::{Map, Value, json};

use crate::failure::{Failure, Kind, Outcome};
use crate::{RocketMqBroker, names};

/// Maximum age of a description that has the queue of a request.
const AGE_MAX: Duration = Duration::from_secs(5);
/// The retention of a new topic whose namespace has none. It is RocketMQ's default.
const RETENTION_MINUTES: u32 = 72 * 60;

#[derive(Clone, Debug)]
pub(crate) struct Described {
    pub(crate) topic: TopicName,
    /// The number of partitions, or 0 for a topic without partitions, which has one queue.
    pub(crate) partitions: u32,
    /// Distinguishes the topic from earlier ones of its name. An implicit topic has none.
    pub(crate) incarnation: Option<u64>,
}

impl Described {
    pub(crate) fn queues(&self) -> u32 {
        self.partitions.clamp(1, names::QUEUES_MAX)
    }

    pub(crate) fn partition(&self, queue: u32) -> Option<TopicName> {
        (queue < self.queues())
            .then(|| if self.partitions == 0 { self.topic.clone() } else { self.topic.with_partition(queue) })
    }

    pub(crate) fn all_partitions(&self) -> Vec<TopicName> {
        (0..self.queues()).filter_map(|queue| self.partition(queue)).collect()
    }
}

/// The topics whose descriptions are being read anew.
#[derive(Default)]
pub(crate) struct Catalog(KeyedLocks<TopicName, ()>);

pub(crate) fn no_topic(topic: &TopicName) -> Failure {
    Kind::NoTopic.because(format_args!("topic {topic} does not exist"))
}

impl RocketMqBroker {
    pub(crate) async fn describe(&self, topic: &TopicName) -> Outcome<Described> {
        self.describe_within(topic, AGE_MAX).await
    }

    /// Returns a description whose read began after this call. Concurrent calls share one read.
    pub(crate) async fn describe_anew(&self, topic: &TopicName) -> Outcome<Described> {
        let asked_at = self.now();
        let _turn = self.state.catalog.0.lock(topic).await;
        self.describe_within(topic, self.now().saturating_sub(asked_at)).await
    }

    pub(crate) async fn describe_within(&self, topic: &TopicName, age_max: Duration) -> Outcome<Described> {
        if names::is_implicit(topic) {
            return Ok(Described { topic: topic.clone(), partitions: 0, incarnation: None });
        }
        let described =
            self.service.catalog.describe(topic, age_max).await?.ok_or_else(|| no_topic(topic))?;
        Ok(Described {
            topic: topic.clone(),
            partitions: described.partitions,
            incarnation: Some(described.incarnation),
        })
    }

    /// Returns the partition that stores a queue.
    pub(crate) async fn partition_of(&self, topic: &TopicName, queue: u32) -> Outcome<TopicName> {
        for age_max in [AGE_MAX, Duration::ZERO] {
            if let Some(partition) = self.describe_within(topic, age_max).await?.partition(queue) {
                return Ok(partition);
            }
        }
        Err(Kind::NoTopic.because(format_args!("topic {topic} has no queue {queue}")))
    }

    /// Creates a topic for its first message, if its namespace allows that. The namespace may set the number of queues.
    pub(crate) async fn create_by_use(&self, topic: &TopicName, queues: u32) -> Outcome<Described> {
        let partitions = self.service.topics.first_use(topic).await?.ok_or_else(|| no_topic(topic))?;
        self.create(topic, if partitions == 0 { queues } else { partitions }).await
    }

    /// Creates a partitioned topic, unless a topic of that name exists.
    pub(crate) async fn create(&self, topic: &TopicName, queues: u32) -> Outcome<Described> {
        let partitions_max = self.service.config.max_partitions.min(names::QUEUES_MAX);
        match self
            .service
            .store
            .create_with_policies(topic, queues, &self.first_policies(topic).await?, partitions_max)
            .await
        {
            Ok(()) | Err(StoreError::Exists(_)) => self.describe_within(topic, Duration::ZERO).await,
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the policies of a new topic, which keeps its messages for groups that have not read any yet.
    async fn first_policies(&self, topic: &TopicName) -> Outcome<Map<String, Value>> {
        let keeps_nothing = self.service.policies.of(topic).await?.retention.time == Some(Duration::ZERO);
        let retention = json!({ "retentionTimeInMinutes": RETENTION_MINUTES, "retentionSizeInMB": -1 });
        let properties = ["retention_policies", DEFAULT_RETENTION].into_iter().filter(|_| keeps_nothing);
        Ok(properties.map(|property| (property.to_owned(), retention.clone())).collect())
    }

    /// Creates an implicit topic or a holding log on this broker, which must own it.
    pub(crate) async fn create_unpartitioned(
        &self,
        topic: &TopicName,
        policies: Option<Map<String, Value>>,
    ) -> Outcome {
        let policies = match policies {
            Some(policies) => policies,
            None => self.first_policies(topic).await?,
        };
        if !policies.is_empty() {
            self.service.store.update_topic_policies(topic, |own| own.extend(policies.clone())).await?;
        }
        match self.service.topics.create(topic).await {
            Ok(_) | Err(LoadError::Store(StoreError::Exists(_))) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}
