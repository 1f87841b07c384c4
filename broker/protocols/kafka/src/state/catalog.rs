//! Describes topics as Kafka clients see them, with an id and a partition count, and finds topics by their ids.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_topic::policies::RequestedReplicas;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::checksum::{crc32, crc32c, murmur3_32};
use parking_lot::Mutex;

use super::Kafka;
use super::coordination::{groups_topic, shard_topic};
use crate::offsets_view::is_view;

const CACHED_TOPICS_MAX: usize = 1 << 16;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TopicDescription {
    pub(crate) name: TopicName,
    /// The topic id. It is random if a Kafka client created the topic, and is otherwise derived from the
    /// topic's name and incarnation.
    pub(crate) id: u128,
    /// The partition count, or 0 for a non-partitioned topic, which Kafka clients see as a single partition
    /// 0.
    pub(crate) partitioned: u32,
    pub(crate) replicas: Arc<RequestedReplicas>,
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

    /// Works like [`Self::partition`], but returns the shard behind a partition of the view of commits.
    pub(crate) fn source_of(&self, number: i32) -> Option<TopicName> {
        let partition = self.partition(number)?;
        Some(if is_view(&self.name) { shard_topic(number.unsigned_abs()) } else { partition })
    }
}

/// The names of the topics that were described, by their ids.
#[derive(Default)]
pub(super) struct Catalog(Mutex<HashMap<u128, TopicName>>);

impl Kafka {
    /// Returns a topic's description, from the cache if that is at most `age_max` old. Returns `None` if the
    /// topic does not exist.
    pub(crate) async fn describe(
        &self,
        topic: &TopicName,
        age_max: Duration,
    ) -> Result<Option<TopicDescription>, StoreError> {
        let groups = is_view(topic).then(groups_topic);
        let stored = groups.as_ref().unwrap_or(topic);
        let Some(described) = self.service.catalog.describe(stored, age_max).await? else { return Ok(None) };
        let id = described.random_id.unwrap_or_else(|| derived_id(topic, described.incarnation));
        let mut by_id = self.state.catalog.0.lock();
        if by_id.len() >= CACHED_TOPICS_MAX {
            by_id.clear();
        }
        by_id.insert(id, topic.clone());
        Ok(Some(TopicDescription {
            name: topic.clone(),
            id,
            partitioned: described.partitions,
            replicas: described.replicas,
        }))
    }

    /// Returns the topic that had this id when this broker last described it.
    pub(crate) fn topic_of_id(&self, id: u128) -> Option<TopicName> {
        self.state.catalog.0.lock().get(&id).cloned()
    }
}

/// Derives a topic id from the topic's name and incarnation. Incarnation 0 must yield the id that release
/// before format version 1 derived from the name, because committed offsets are stored with that id.
fn derived_id(topic: &TopicName, incarnation: u64) -> u128 {
    let name = topic.as_str().as_bytes();
    let of_name = [crc32, crc32c, murmur3_32].iter().fold(1, |id, hash| id << 32 | u128::from(hash(name)));
    of_name ^ u128::from(incarnation)
}
