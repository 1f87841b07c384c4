//! Reads and writes topic-level policies, which override the namespace's policies.

use magnetar_common::metadata::{Expect, MetadataError, Op};
use magnetar_common::topic_name::{TopicName, encode};
use serde_json::{Map, Value};

use super::error::StoreError;
use super::records::put;
use super::store::NamespaceStore;

/// The parent key of all topic-level policy records. Pulsar instead stores these policies in a system topic,
/// which only its brokers read.
pub const TOPIC_POLICIES: &str = "/magnetar/topic-policies";

/// Maximum number of compare-and-set attempts for one update.
const UPDATE_ATTEMPTS: usize = 16;

/// Returns the metadata key of a topic's policies. All partitions or segments of a topic share the key.
pub fn topic_policies_key(topic: &TopicName) -> String {
    let base = topic.whole();
    format!("{TOPIC_POLICIES}/{}/{}/{}", base.namespace(), base.domain().as_str(), encode(base.local()))
}

impl NamespaceStore {
    /// Returns a topic's topic-level policies, or `None` if it has none. The properties have the same names
    /// and formats as in a namespace's record.
    #[magnetar_common::boxed]
    pub async fn topic_policies(&self, topic: &TopicName) -> Result<Option<Map<String, Value>>, StoreError> {
        self.records.get(&topic_policies_key(topic)).await
    }

    /// Updates a topic's policies atomically. `change` may run several times. The record is deleted if no
    /// property remains. It is not written if it stays the same, so any number of callers can make one change at once.
    pub async fn update_topic_policies(
        &self,
        topic: &TopicName,
        mut change: impl FnMut(&mut Map<String, Value>),
    ) -> Result<(), StoreError> {
        let key = topic_policies_key(topic);
        for _ in 0..UPDATE_ATTEMPTS {
            let found = self.records.metadata.get(&key).await?;
            let mut record: Map<String, Value> = match &found {
                None => Map::new(),
                Some(value) => serde_json::from_slice(&value.bytes)
                    .map_err(|error| StoreError::Corrupt { key: key.clone(), reason: error.to_string() })?,
            };
            let before = record.clone();
            change(&mut record);
            record.retain(|_, value| !value.is_null());
            if record == before && !record.is_empty() {
                // Another broker may have made the change just now, and the caller must see it.
                self.records.changes.note();
                return Ok(());
            }
            if found.is_none() && !record.is_empty() {
                self.check_topic_limit_for_name(topic).await?;
            }
            let expect = found.map_or(Expect::Missing, |value| Expect::Version(value.version));
            let written = match (record.is_empty(), expect) {
                (true, Expect::Missing) => return Ok(()),
                (true, expect) => self.records.write(vec![Op::Delete { key: key.clone(), expect }]).await,
                (false, expect) => self.records.write(vec![put(&key, &record, expect)?]).await,
            };
            match written {
                Ok(()) => return Ok(()),
                Err(MetadataError::Conflict { .. } | MetadataError::NotFound { .. }) => {}
                Err(other) => return Err(other.into()),
            }
        }
        Err(StoreError::Contended(format!("the policy record of topic {topic}")))
    }

    /// Deletes a topic's topic-level policies, if it has any.
    #[magnetar_common::boxed]
    pub(crate) async fn delete_topic_policies(&self, topic: &TopicName) -> Result<(), StoreError> {
        let op = Op::Delete { key: topic_policies_key(topic), expect: Expect::Any };
        match self.records.write(vec![op]).await {
            Ok(()) | Err(MetadataError::NotFound { .. }) => Ok(()),
            Err(other) => Err(other.into()),
        }
    }
}
