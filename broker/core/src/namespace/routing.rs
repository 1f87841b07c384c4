//! Stores the records with which a protocol routes messages to topics, such as AMQP's exchanges and queues.
//!
//! The protocol owns their content, which is a JSON object. This module only knows what they belong to, so that
//! deletions and backups include them. A record on a lease describes something in a broker's memory; it is not backed
//! up, and it does not belong to the topic of its name.

use magnetar_common::metadata::{Expect, MetadataError, Op};
use magnetar_common::topic_name::{NamespaceName, TopicName, encode};

use super::records::check_depth;
use super::{NamespaceStore, StoreError, Target, written};

/// The parent key of all routing records, which are stored as `<tenant>/<namespace>/<kind>/<name>`.
pub const ROUTING: &str = "/magnetar/routing";

/// The parent key of the records that name topics with timed work, such as delayed messages, in the same layout. A
/// protocol lists them to load those topics although no client uses them.
pub const TIMED_TOPICS: &str = "/magnetar/timed-topics";

/// The parent key of the records that name the other system which a namespace mirrors, in the same layout. They are not
/// backed up, because they name hosts and files of this cluster's operator.
pub const MIRRORS: &str = "/magnetar/mirrors";

/// Returns the key of a record that is deleted with its namespace.
pub fn routing_key(namespace: &NamespaceName, kind: &str, name: &str) -> String {
    format!("{ROUTING}/{namespace}/{kind}/{}", encode(name))
}

/// Returns the key of the record that is deleted with this persistent topic.
pub fn topic_routing_key(topic: &TopicName) -> String {
    routing_key(topic.namespace(), "topics", topic.local())
}

impl NamespaceStore {
    /// Writes or deletes a record below [`ROUTING`], [`TIMED_TOPICS`] or [`MIRRORS`], if its namespace exists and is not being deleted. Returns false if the
    /// caller must read the record again and retry.
    #[magnetar_common::boxed]
    pub async fn write_routing(&self, namespace: &NamespaceName, op: Op) -> Result<bool, StoreError> {
        if let Op::Put { value, .. } = &op {
            check_depth(value)?;
        }
        let parent = Target::Namespace(namespace.clone());
        let key = parent.record_key();
        let found =
            self.records.metadata.get(&key).await?.ok_or_else(|| StoreError::NotFound(parent.to_string()))?;
        let ops = vec![op, Op::Check { key, expect: Expect::Version(found.version) }, parent.is_unmarked()];
        match written::transact(&self.records.metadata, ops).await {
            Ok(()) => Ok(true),
            Err(MetadataError::Conflict { key }) if Target::of_mark_key(&key).is_some() => {
                Err(parent.being_deleted())
            }
            Err(MetadataError::Conflict { .. } | MetadataError::NotFound { .. }) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}
