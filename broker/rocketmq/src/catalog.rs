//! Reads and caches the number of a topic's queues, and creates topics.

use std::collections::HashMap;
use std::time::Duration;

use magnetar_broker_core::namespace::{LoadError, StoreError};
use magnetar_broker_core::service::KeyedLocks;
use magnetar_common::topic_name::TopicName;
use parking_lot::Mutex;
use serde_json::{Map, Value, json};

use crate::failure::{Failure, Kind, Outcome};
use crate::{Rocket, names};

const CACHED_TOPICS_MAX: usize = 1 << 16;
/// Maximum age of a description that has the queue of a request.
const AGE_MAX: Duration = Duration::from_secs(5);
/// Time after which the last description is used, so that open topics keep working without the metadata store.
const METADATA_TIMEOUT: Duration = Duration::from_secs(2);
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

/// Knows each topic's description, with the count of policy changes and the time at which it was read.
#[derive(Default)]
pub(crate) struct Catalog {
    known: Mutex<HashMap<TopicName, (Described, u64, Duration)>>,
    reading: KeyedLocks<TopicName, ()>,
}

pub(crate) fn no_topic(topic: &TopicName) -> Failure {
    Kind::NoTopic.because(format_args!("topic {topic} does not exist"))
}

impl Rocket {
    pub(crate) async fn describe(&self, topic: &TopicName) -> Outcome<Described> {
        self.describe_within(topic, AGE_MAX).await
    }

    /// Returns a description whose read began after this call. Concurrent calls share one read.
    pub(crate) async fn describe_anew(&self, topic: &TopicName) -> Outcome<Described> {
        let asked_at = self.now();
        let _turn = self.state.catalog.reading.lock(topic).await;
        let known = self.state.catalog.known.lock().get(topic).cloned();
        match known {
            Some((known, _, read_at)) if read_at > asked_at => Ok(known),
            _ => self.describe_within(topic, Duration::ZERO).await,
        }
    }

    pub(crate) async fn describe_within(&self, topic: &TopicName, age_max: Duration) -> Outcome<Described> {
        if names::is_implicit(topic) {
            return Ok(Described { topic: topic.clone(), partitions: 0, incarnation: None });
        }
        let (changes, now) = (self.service.policies.changes().count(), self.now());
        let known = match self.state.catalog.known.lock().get(topic).cloned() {
            Some((known, at_changes, at)) if at_changes == changes && now < at + age_max => return Ok(known),
            known => known.map(|(known, ..)| known),
        };
        let read = Box::pin(self.within(METADATA_TIMEOUT, self.read_description(topic))).await;
        let mut cache = self.state.catalog.known.lock();
        match read
            .unwrap_or_else(|| Err(Kind::Unavailable.because("the metadata store did not respond in time")))
        {
            Ok(described) => {
                if cache.len() >= CACHED_TOPICS_MAX {
                    cache.clear();
                }
                cache.insert(topic.clone(), (described.clone(), changes, now));
                Ok(described)
            }
            Err(failure) if failure.kind == Kind::NoTopic => {
                cache.remove(topic);
                Err(failure)
            }
            Err(failure) => {
                let known = known.ok_or(failure)?;
                cache.insert(topic.clone(), (known.clone(), changes, self.now()));
                Ok(known)
            }
        }
    }

    async fn read_description(&self, topic: &TopicName) -> Outcome<Described> {
        let partitions = self.service.topics.partitions_for_use(topic, false).await?;
        let incarnation = self.service.store.incarnation(topic).await?.ok_or_else(|| no_topic(topic))?;
        Ok(Described { topic: topic.clone(), partitions, incarnation: Some(incarnation) })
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
        Ok(keeps_nothing.then(|| ("retention_policies".to_owned(), retention)).into_iter().collect())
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
