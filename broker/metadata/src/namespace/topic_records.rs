//! Reads and writes the record of each topic's role and readers.

use magnetar_broker_topic::retention::{ReaderChange, Role, TopicRecord};
use magnetar_common::metadata::{Expect, MetadataError};
use magnetar_common::migration;
use magnetar_common::topic_name::{Domain, Form, SYSTEM_TENANT, TopicName, encode};

use super::error::StoreError;
use super::marks::Target;
use super::records::put;
use super::store::NamespaceStore;

/// The parent key of the records of all topics.
pub const TOPIC_RECORDS: &str = "/magnetar/topic-records";
/// Maximum number of compare-and-set attempts for one change.
const CHANGE_ATTEMPTS: usize = 16;

/// Returns the key of a topic's record. All partitions of a topic share the key.
pub fn topic_record_key(topic: &TopicName) -> String {
    let whole = topic.whole();
    format!("{TOPIC_RECORDS}/{}/{}", whole.namespace(), encode(whole.local()))
}

/// Returns whether a group or a queue can read the topic.
fn may_have_record(topic: &TopicName) -> bool {
    topic.domain() == Domain::Persistent
        && topic.form() == Form::Regular
        && topic.namespace().tenant() != SYSTEM_TENANT
}

/// Returns the record, or an empty one if it belongs to a topic of another incarnation.
fn of_incarnation(record: TopicRecord, incarnation: Option<u64>) -> TopicRecord {
    if record.incarnation.is_none() || record.incarnation == incarnation {
        record
    } else {
        TopicRecord::default()
    }
}

impl NamespaceStore {
    /// Returns the record of a topic or of a partition's topic. It is empty if the topic has none.
    #[magnetar_common::boxed]
    pub async fn topic_record(&self, topic: &TopicName) -> Result<TopicRecord, StoreError> {
        if !may_have_record(topic) {
            return Ok(TopicRecord::default());
        }
        let Some(found) = self.records.metadata.get(&topic_record_key(topic)).await? else {
            return Ok(TopicRecord::default());
        };
        let record = TopicRecord::decode(&found.bytes);
        if record.role == Role::Unknown {
            tracing::error!(%topic, "the record of the topic's readers is damaged; the topic deletes nothing until a reader registers");
        }
        Ok(of_incarnation(record, self.incarnation(&topic.whole()).await?))
    }

    /// Changes a topic's record, and returns it. A topic that does not exist gets none.
    #[magnetar_common::boxed]
    pub async fn change_topic_record(
        &self,
        topic: &TopicName,
        changes: &[ReaderChange],
        now_ms: u64,
    ) -> Result<TopicRecord, StoreError> {
        let whole = topic.whole();
        let key = topic_record_key(topic);
        let targets = [Target::Topic(whole.clone()), Target::Namespace(whole.namespace().clone())];
        for _ in 0..CHANGE_ATTEMPTS {
            let incarnation = if may_have_record(topic) { self.incarnation(&whole).await? } else { None };
            if incarnation.is_none() {
                return Ok(TopicRecord::default());
            }
            let found = self.records.metadata.get(&key).await?;
            let expect = found.as_ref().map_or(Expect::Missing, |value| Expect::Version(value.version));
            let stored = found.map(|value| TopicRecord::decode(&value.bytes)).unwrap_or_default();
            let mut record = of_incarnation(stored, incarnation);
            if !record.apply(changes, now_ms) {
                return Ok(record);
            }
            record.incarnation = incarnation;
            if record.migrated_below.is_none()
                && record.subscriptions.values().any(|kind| kind.is_group_with_cursor())
            {
                record.migrated_below =
                    migration::ledger_boundary(&self.records.metadata).await?.map(|id| id.0);
            }
            let mut ops = Vec::from_iter(targets.iter().map(Target::is_unmarked));
            ops.push(put(&key, &record, expect)?);
            match self.records.metadata.transact(ops).await {
                Ok(_) => return Ok(record),
                Err(MetadataError::Conflict { .. } | MetadataError::NotFound { .. }) => {}
                Err(other) => return Err(other.into()),
            }
            for target in &targets {
                if self.mark_of(target).await?.is_some() {
                    return Err(target.being_deleted());
                }
            }
        }
        Err(StoreError::Contended(format!("the record of the readers of {whole}")))
    }
}
