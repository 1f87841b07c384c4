//! Manages the records of partitioned topics. A record holds the number of `…-partition-N` topics that form
//! one partitioned topic.

use magnetar_broker_log::managed_ledger::StoredLedgers;
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, Op};
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName};
use serde_json::{Map, Value};

use super::error::StoreError;
use super::marks::Target;
use super::policies::PartitionedTopicMetadata;
use super::records::put;
use super::store::{NamespaceStore, parse_topics};
use super::topic_policies::topic_policies_key;

/// The field of the record that distinguishes a partitioned topic from earlier ones of the same name.
const INCARNATION: &str = "magnetarIncarnation";

/// The counter that incarnations of partitioned topics are taken from.
const INCARNATIONS: &str = "/counters/partitioned-topic";

/// Number of records per read when a topic's stored partitions are listed. Cursor records are interleaved
/// with those of the partitions.
const PAGE_SIZE: usize = 256;

/// Returns whether the topic holds a RocketMQ group's dead letters or retries, which do not work with partitions.
pub fn is_of_rocketmq_group(topic: &TopicName) -> bool {
    ["%DLQ%", "%RETRY%"].iter().any(|prefix| topic.local().starts_with(prefix))
}

pub(super) fn describe(topic: &TopicName) -> String {
    format!("partitioned topic {topic}")
}

impl NamespaceStore {
    /// Returns a partitioned topic's metadata, or `None` if the topic is not partitioned or does not exist.
    #[magnetar_common::boxed]
    pub async fn partitions(
        &self,
        topic: &TopicName,
    ) -> Result<Option<PartitionedTopicMetadata>, StoreError> {
        let mut record: Option<PartitionedTopicMetadata> =
            self.records.get(&layout::partitioned_topic(topic)).await?;
        if let Some(record) = &mut record {
            record.others.remove(INCARNATION);
        }
        Ok(record)
    }

    /// Returns the number that distinguishes a plain or partitioned topic from earlier ones of the same name. It is 0 for
    /// topics that Apache Pulsar or a release before format version 1 created, and `None` if the topic does not exist.
    #[magnetar_common::boxed]
    pub async fn incarnation(&self, topic: &TopicName) -> Result<Option<u64>, StoreError> {
        let partitioned: Option<PartitionedTopicMetadata> =
            self.records.get(&layout::partitioned_topic(topic)).await?;
        if let Some(record) = partitioned {
            return Ok(Some(record.others.get(INCARNATION).and_then(Value::as_u64).unwrap_or(0)));
        }
        let name = topic.managed_ledger_name();
        let key = layout::managed_ledger(&name);
        let Some(found) = self.records.metadata.get(&key).await? else { return Ok(None) };
        match StoredLedgers::incarnation(&name, &found.bytes) {
            Ok(incarnation) => Ok(Some(incarnation.unwrap_or(0))),
            Err(error) => Err(StoreError::Corrupt { key, reason: error.to_string() }),
        }
    }

    /// Returns the partitions of `topic` that have a managed ledger, whether or not the topic's record counts them.
    pub async fn stored_partitions(&self, topic: &TopicName) -> Result<Vec<TopicName>, StoreError> {
        let first = layout::managed_ledger(&topic.with_partition(0).managed_ledger_name());
        let prefix = first.strip_suffix('0').expect("the name ends in the partition's number");
        let mut partitions = Vec::new();
        let mut after: Option<String> = None;
        loop {
            let page = self.records.metadata.scan(prefix, after.as_deref(), PAGE_SIZE).await?;
            for (key, _) in &page {
                let partition = key[prefix.len()..].parse().ok().map(|number| topic.with_partition(number));
                // A name such as `t-partition-01` is a non-partitioned topic, not partition 1.
                partitions.extend(partition.filter(|name| {
                    name.partition().is_some() && layout::managed_ledger(&name.managed_ledger_name()) == *key
                }));
            }
            if page.len() < PAGE_SIZE {
                return Ok(partitions);
            }
            after = page.last().map(|(key, _)| key.clone());
        }
    }

    /// Returns the sorted names of a namespace's partitioned topics in one domain (persistent or
    /// non-persistent).
    #[magnetar_common::boxed]
    pub async fn partitioned_topics(
        &self,
        domain: Domain,
        namespace: &NamespaceName,
    ) -> Result<Vec<TopicName>, StoreError> {
        let parent = layout::partitioned_topics(namespace, domain.as_str());
        Ok(parse_topics(domain, namespace, &self.records.names(&parent).await?))
    }

    /// Creates a partitioned topic's record. The partitions themselves are created on first use. The
    /// namespace must exist, and no non-partitioned topic may have the same name.
    #[magnetar_common::boxed]
    pub async fn create_partitioned(
        &self,
        topic: &TopicName,
        metadata: &PartitionedTopicMetadata,
        partitions_max: u32,
    ) -> Result<(), StoreError> {
        self.create_partitioned_with(topic, metadata, partitions_max, None).await
    }

    /// Creates a partitioned topic and sets its topic-level policies in the same transaction. Other policies
    /// that were set in advance are kept.
    #[magnetar_common::boxed]
    pub async fn create_with_policies(
        &self,
        topic: &TopicName,
        partitions: u32,
        policies: &Map<String, Value>,
        partitions_max: u32,
    ) -> Result<(), StoreError> {
        let metadata = PartitionedTopicMetadata { partitions, ..PartitionedTopicMetadata::default() };
        let key = topic_policies_key(topic);
        let (mut own, expect): (Map<String, Value>, _) = match self.records.read(&key).await? {
            Some((own, version)) => (own, Expect::Version(version)),
            None => (Map::new(), Expect::Missing),
        };
        own.extend(policies.clone());
        let policies = put(&key, &own, expect)?;
        self.create_partitioned_with(topic, &metadata, partitions_max, Some(policies)).await
    }

    #[magnetar_common::boxed]
    async fn create_partitioned_with(
        &self,
        topic: &TopicName,
        metadata: &PartitionedTopicMetadata,
        partitions_max: u32,
        beside: Option<Op>,
    ) -> Result<(), StoreError> {
        check_count(metadata.partitions, partitions_max)?;
        if topic.partition().is_some() {
            return Err(StoreError::Invalid(format!(
                "{topic} is a partition and cannot be partitioned itself"
            )));
        }
        if is_of_rocketmq_group(topic) {
            return Err(StoreError::Invalid(format!(
                "{topic} is a RocketMQ group's retry or dead-letter topic; create it without partitions"
            )));
        }
        if self.topic_exists(topic).await? {
            return Err(StoreError::Exists(format!("topic {topic}")));
        }
        self.check_regular(topic).await?;
        self.check_no_surplus_partition(topic, metadata.partitions).await?;
        if let Err(refusal) = self.check_topic_limit_for(topic, metadata.partitions).await {
            // Applications declare their topics at every start, and expect to learn that they exist.
            let exists = matches!(refusal, StoreError::Invalid(_)) && self.partitions(topic).await?.is_some();
            return Err(if exists { StoreError::Exists(describe(topic)) } else { refusal });
        }
        let mut record = metadata.clone();
        // A restored topic has a number from another cluster's counter, so each cluster has a range of its own. The number
        // has at most 52 bits, which JSON tools keep exact.
        let instance = self.records.metadata.get(layout::INSTANCE_ID).await?;
        let range =
            instance.map_or(0, |id| u64::from(magnetar_proto_base::checksum::crc32c(&id.bytes) >> 12) << 32);
        let incarnation = range + self.records.metadata.next_sequence(INCARNATIONS).await? + 1;
        record.others.insert(INCARNATION.into(), incarnation.into());
        let mut ops = vec![Target::Topic(topic.clone()).is_unmarked()];
        if topic.domain() == Domain::Persistent {
            let other_kinds =
                [layout::managed_ledger(&topic.managed_ledger_name()), layout::scalable_topic(topic)];
            ops.extend(other_kinds.map(|key| Op::Check { key, expect: Expect::Missing }));
        }
        ops.extend(beside);
        let namespace = Target::Namespace(topic.namespace().clone());
        self.records
            .create_in(&namespace, &layout::partitioned_topic(topic), &record, &describe(topic), &ops)
            .await
    }

    /// Fails if a stored partition has an index beyond the new topic's partition count. Such a partition
    /// would accept messages that no consumer of the topic reads.
    async fn check_no_surplus_partition(&self, topic: &TopicName, partitions: u32) -> Result<(), StoreError> {
        let stored = self.stored_partitions(topic).await?;
        let Some(surplus) = stored.iter().find(|name| name.partition() >= Some(partitions)) else {
            return Ok(());
        };
        if self.partitions(topic).await?.is_some() {
            return Err(StoreError::Exists(describe(topic)));
        }
        Err(StoreError::Invalid(format!(
            "topic {surplus} exists and would not be one of the {partitions} partitions of {topic}; delete it, or create \
             more partitions"
        )))
    }

    /// Checks that [`Self::grow_partitions`] would be allowed, and returns the current number of partitions.
    #[magnetar_common::boxed]
    pub async fn check_growth(
        &self,
        topic: &TopicName,
        partitions: u32,
        partitions_max: u32,
    ) -> Result<u32, StoreError> {
        check_count(partitions, partitions_max)?;
        let record = self.partitions(topic).await?.filter(|record| !record.deleted);
        let record = record.ok_or_else(|| StoreError::NotFound(describe(topic)))?;
        check_grows(topic, record.partitions, partitions)?;
        self.check_room(topic.namespace(), partitions - record.partitions).await?;
        Ok(record.partitions)
    }

    /// Increases a topic's number of partitions. Clients rely on the number never decreasing.
    #[magnetar_common::boxed]
    pub async fn grow_partitions(
        &self,
        topic: &TopicName,
        partitions: u32,
        partitions_max: u32,
    ) -> Result<(), StoreError> {
        check_count(partitions, partitions_max)?;
        let grow = |record: &mut PartitionedTopicMetadata| {
            if record.deleted {
                return Err(StoreError::NotFound(describe(topic)));
            }
            check_grows(topic, record.partitions, partitions)?;
            record.partitions = partitions;
            Ok(())
        };
        self.records.update(&layout::partitioned_topic(topic), &describe(topic), grow).await.map(drop)
    }

    /// Sets a partitioned topic's properties, and removes those whose value is `None`. The partitions' own
    /// properties are not changed.
    #[magnetar_common::boxed]
    pub async fn change_partitioned_properties(
        &self,
        topic: &TopicName,
        changes: &[(String, Option<String>)],
    ) -> Result<(), StoreError> {
        let change = |record: &mut PartitionedTopicMetadata| {
            let properties = record.properties.get_or_insert_default();
            for (key, value) in changes {
                match value {
                    Some(value) => properties.insert(key.clone(), value.clone()),
                    None => properties.remove(key),
                };
            }
            Ok(())
        };
        self.records.update(&layout::partitioned_topic(topic), &describe(topic), change).await.map(drop)
    }
}

fn check_grows(topic: &TopicName, from: u32, to: u32) -> Result<(), StoreError> {
    if to >= from {
        return Ok(());
    }
    Err(StoreError::Invalid(format!(
        "{topic} has {from} partitions; the number of partitions can only be increased"
    )))
}

fn check_count(partitions: u32, partitions_max: u32) -> Result<(), StoreError> {
    if (1..=partitions_max).contains(&partitions) {
        return Ok(());
    }
    Err(StoreError::Invalid(format!(
        "the number of partitions must be between 1 and {partitions_max}, not {partitions}"
    )))
}
