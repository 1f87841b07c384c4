//! Reads and caches the descriptions of topics that Kafka clients need: the topic id and the partition count.

use std::collections::HashMap;
use std::time::Duration;

use magnetar_broker_core::namespace::{LoadError, StoreError};
use magnetar_broker_topic::policies::cleanup::OWN_PROPERTY;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::checksum::{crc32, crc32c, murmur3_32};
use parking_lot::{Mutex, MutexGuard};

use super::Kafka;

const CACHED_TOPICS_MAX: usize = 1 << 16;

/// Timeout for reading from the metadata store. After the timeout the last cached description is used, so
/// that open topics keep working.
const METADATA_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TopicDescription {
    pub(crate) name: TopicName,
    /// The topic id. It is random if a Kafka client created the topic, and is otherwise derived from the
    /// topic's name and incarnation.
    pub(crate) id: u128,
    /// The partition count, or 0 for a non-partitioned topic, which Kafka clients see as a single partition
    /// 0.
    pub(crate) partitioned: u32,
}

impl TopicDescription {
    pub(crate) fn partitions(&self) -> i32 {
        self.partitioned.max(1).cast_signed()
    }

    /// Returns the name of the Pulsar topic that stores partition `number`, or `None` if there is no such
    /// partition.
    pub(crate) fn partition(&self, number: i32) -> Option<TopicName> {
        (0..self.partitions()).contains(&number).then(|| match self.partitioned {
            0 => self.name.clone(),
            _ => self.name.with_partition(number.unsigned_abs()),
        })
    }
}

#[derive(Default)]
pub(super) struct Catalog(Mutex<Cache>);

#[derive(Default)]
struct Cache {
    /// Each topic's description, with the value of the policy change counter and the time when it was read.
    by_name: HashMap<TopicName, (TopicDescription, u64, Duration)>,
    by_id: HashMap<u128, TopicName>,
}

impl Catalog {
    fn lock(&self) -> MutexGuard<'_, Cache> {
        self.0.lock()
    }
}

impl Kafka {
    /// Returns a topic's description, from the cache if that is at most `age_max` old. Returns `None` if the
    /// topic does not exist.
    pub(crate) async fn describe(
        &self,
        topic: &TopicName,
        age_max: Duration,
    ) -> Result<Option<TopicDescription>, StoreError> {
        let (changes, now) = (self.service.policies.changes().count(), self.service.clock.now());
        let known = self.state.catalog.lock().by_name.get(topic).cloned();
        if let Some((known, ..)) =
            known.as_ref().filter(|(_, at_changes, at)| *at_changes == changes && now < *at + age_max)
        {
            return Ok(Some(known.clone()));
        }
        let read = tokio::select! {
            read = self.read_described(topic) => read,
            () = self.service.clock.sleep(METADATA_TIMEOUT) => Err(StoreError::Metadata("the request timed out".into())),
        };
        let Cache { by_name, by_id } = &mut *self.state.catalog.lock();
        match read {
            Ok(Some(described)) => {
                if by_id.len() >= CACHED_TOPICS_MAX {
                    (*by_name, *by_id) = Default::default();
                }
                by_id.insert(described.id, topic.clone());
                by_name.insert(topic.clone(), (described.clone(), changes, now));
                Ok(Some(described))
            }
            Ok(None) => {
                by_name.remove(topic);
                Ok(None)
            }
            Err(error) => known.map(|(known, ..)| Some(known)).ok_or(error),
        }
    }

    /// Returns the topic that had this id when this broker last described it.
    pub(crate) fn topic_of_id(&self, id: u128) -> Option<TopicName> {
        self.state.catalog.lock().by_id.get(&id).cloned()
    }

    async fn read_described(&self, topic: &TopicName) -> Result<Option<TopicDescription>, StoreError> {
        let partitioned = match self.service.topics.partitions_for_use(topic, false).await {
            Ok(partitions) => partitions,
            Err(LoadError::Store(error)) => return Err(error),
            Err(_) => return Ok(None),
        };
        // The policy cache is bypassed, because another broker may have just created the topic and a topic's
        // id must never change.
        let own = self.service.store.topic_policies(topic).await?.unwrap_or_default();
        let drawn = own.get(OWN_PROPERTY).and_then(|own| u128::from_str_radix(own["id"].as_str()?, 16).ok());
        let id = match drawn {
            Some(id) => id,
            None => {
                let Some(incarnation) = self.service.store.incarnation(topic).await? else { return Ok(None) };
                derived_id(topic, incarnation)
            }
        };
        Ok(Some(TopicDescription { name: topic.clone(), id, partitioned }))
    }
}

/// Derives a topic id from the topic's name and incarnation. Incarnation 0 must yield the id that release
/// 0b170d4 derived from the name, because committed offsets are stored with that id.
fn derived_id(topic: &TopicName, incarnation: u64) -> u128 {
    let name = topic.as_str().as_bytes();
    let of_name = [crc32, crc32c, murmur3_32].iter().fold(1, |id, hash| id << 32 | u128::from(hash(name)));
    of_name ^ u128::from(incarnation)
}
