//! Partitioned topics: a record that says how many topics named `…-partition-N` belong together.

use magnetar_common::layout;
use magnetar_common::metadata::{Expect, Op};
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName};
use serde_json::{Map, Value};

use super::error::StoreError;
use super::policies::PartitionedTopicMetadata;
use super::records::put;
use super::store::{NamespaceStore, parse_topics};
use super::topic_policies::topic_policies_key;

fn called(topic: &TopicName) -> String {
    format!("partitioned topic {topic}")
}

impl NamespaceStore {
    /// `None`: not partitioned, or no such topic.
    pub async fn partitions(
        &self,
        topic: &TopicName,
    ) -> Result<Option<PartitionedTopicMetadata>, StoreError> {
        self.records.get(&layout::partitioned_topic(topic)).await
    }

    /// Names of a namespace's partitioned topics of one kind, sorted.
    pub async fn partitioned_topics(
        &self,
        domain: Domain,
        namespace: &NamespaceName,
    ) -> Result<Vec<TopicName>, StoreError> {
        let parent = layout::partitioned_topics(namespace, domain.as_str());
        Ok(parse_topics(domain, namespace, &self.records.names(&parent).await?))
    }

    /// Writes the record; the partitions themselves appear on first use. The namespace must exist, and no plain topic
    /// of that name.
    pub async fn create_partitioned(
        &self,
        topic: &TopicName,
        metadata: &PartitionedTopicMetadata,
        partitions_max: u32,
    ) -> Result<(), StoreError> {
        self.create_partitioned_with(topic, metadata, partitions_max, None).await
    }

    /// The same together with the topic's own policies: it is never there without them.
    pub(crate) async fn create_with_policies(
        &self,
        topic: &TopicName,
        partitions: u32,
        policies: &Map<String, Value>,
        partitions_max: u32,
    ) -> Result<(), StoreError> {
        let metadata = PartitionedTopicMetadata { partitions, ..PartitionedTopicMetadata::default() };
        let policies = put(&topic_policies_key(topic), policies, Expect::Any)?;
        self.create_partitioned_with(topic, &metadata, partitions_max, Some(policies)).await
    }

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
        if self.topic_exists(topic).await? {
            return Err(StoreError::Exists(format!("topic {topic}")));
        }
        self.check_regular(topic).await?;
        let namespace = topic.namespace();
        self.check_room(namespace, metadata.partitions).await?;
        let (parent_key, parent_what) = (layout::namespace(namespace), format!("namespace {namespace}"));
        let parent = Some((parent_key.as_str(), parent_what.as_str()));
        self.records
            .create_with(&layout::partitioned_topic(topic), metadata, &called(topic), parent, beside)
            .await
    }

    /// How many partitions there are, if [`Self::grow_partitions`] would be allowed.
    pub async fn check_growth(
        &self,
        topic: &TopicName,
        partitions: u32,
        partitions_max: u32,
    ) -> Result<u32, StoreError> {
        check_count(partitions, partitions_max)?;
        let record = self.partitions(topic).await?.ok_or_else(|| StoreError::NotFound(called(topic)))?;
        check_grows(topic, record.partitions, partitions)?;
        self.check_room(topic.namespace(), partitions - record.partitions).await?;
        Ok(record.partitions)
    }

    /// Raises the number of partitions; clients rely on it never shrinking.
    pub async fn grow_partitions(
        &self,
        topic: &TopicName,
        partitions: u32,
        partitions_max: u32,
    ) -> Result<(), StoreError> {
        check_count(partitions, partitions_max)?;
        let grow = |record: &mut PartitionedTopicMetadata| {
            check_grows(topic, record.partitions, partitions)?;
            record.partitions = partitions;
            Ok(())
        };
        self.records.update(&layout::partitioned_topic(topic), &called(topic), grow).await.map(drop)
    }

    /// Sets properties, and removes those without a value. The partitions have their own.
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
        self.records.update(&layout::partitioned_topic(topic), &called(topic), change).await.map(drop)
    }

    /// From now on no client may use it. A deletion that failed half way is continued by the next one.
    pub async fn begin_deletion(&self, topic: &TopicName) -> Result<(), StoreError> {
        let mark = |record: &mut PartitionedTopicMetadata| {
            record.deleted = true;
            Ok(())
        };
        self.records.update(&layout::partitioned_topic(topic), &called(topic), mark).await.map(drop)
    }

    /// Removes the record; the caller deletes the partitions first.
    pub async fn delete_partitioned(&self, topic: &TopicName) -> Result<(), StoreError> {
        self.records.delete(&layout::partitioned_topic(topic), &called(topic)).await
    }
}

fn check_grows(topic: &TopicName, from: u32, to: u32) -> Result<(), StoreError> {
    if to >= from {
        return Ok(());
    }
    Err(StoreError::Invalid(format!("{topic} has {from} partitions; their number can only grow")))
}

fn check_count(partitions: u32, partitions_max: u32) -> Result<(), StoreError> {
    if (1..=partitions_max).contains(&partitions) {
        return Ok(());
    }
    Err(StoreError::Invalid(format!("a topic may have 1 to {partitions_max} partitions, not {partitions}")))
}
