//! Reads the topic-level policies and the records of readers of many topics at once. Most topics have neither, so a range
//! read is far cheaper than a read for each topic.

use std::collections::HashMap;

use bytes::Bytes;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::namespace::{
    StoreError, TOPIC_POLICIES, TOPIC_RECORDS, topic_policies_key, topic_record_key,
};
use magnetar_broker_topic::retention::TopicRecord;
use magnetar_common::topic_name::{NamespaceName, TopicName, encode};
use serde_json::{Map, Value};

/// The undecoded topic-level policies of a namespace, by their keys.
pub(super) struct OwnPolicies(HashMap<String, Bytes>);

/// The undecoded records of the readers of a namespace's topics, by their keys.
pub(super) struct ReaderRecords(HashMap<String, Bytes>);

impl OwnPolicies {
    /// Reads the policies of the topics whose local names begin with `start`.
    pub(super) async fn read(
        node: &Node,
        namespace: &NamespaceName,
        start: &str,
    ) -> Result<Self, StoreError> {
        let prefix = format!("{TOPIC_POLICIES}/{namespace}/persistent/{}", encode(start));
        read_range(node, &prefix).await.map(OwnPolicies)
    }

    /// Returns `None` if the topic has no policies of its own, and fails with `Corrupt` if their record is damaged.
    pub(super) fn of(&self, topic: &TopicName) -> Result<Option<Map<String, Value>>, StoreError> {
        if self.0.is_empty() {
            return Ok(None);
        }
        let key = topic_policies_key(topic);
        let Some(bytes) = self.0.get(&key) else { return Ok(None) };
        let policies = serde_json::from_slice::<Map<String, Value>>(bytes);
        policies.map(Some).map_err(|error| StoreError::Corrupt { key, reason: error.to_string() })
    }
}

impl ReaderRecords {
    /// Reads the records of the topics whose local names begin with `start`.
    pub(super) async fn read(
        node: &Node,
        namespace: &NamespaceName,
        start: &str,
    ) -> Result<Self, StoreError> {
        let prefix = format!("{TOPIC_RECORDS}/{namespace}/{}", encode(start));
        read_range(node, &prefix).await.map(ReaderRecords)
    }

    pub(super) fn of(&self, topic: &TopicName) -> TopicRecord {
        if self.0.is_empty() {
            return TopicRecord::default();
        }
        let Some(bytes) = self.0.get(&topic_record_key(topic)) else { return TopicRecord::default() };
        TopicRecord::decode(bytes)
    }
}

async fn read_range(node: &Node, prefix: &str) -> Result<HashMap<String, Bytes>, StoreError> {
    let mut records = HashMap::new();
    let reading = node.store.records.each_with_prefix(prefix, |key, value| {
        records.insert(key.to_owned(), value.bytes);
    });
    reading.await?;
    Ok(records)
}
