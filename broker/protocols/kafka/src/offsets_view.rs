//! Shows each namespace its groups' commits as the read-only topic `__consumer_offsets`, in Kafka's format.
//!
//! The view stores nothing. Its partitions are the shards that hold the groups of all tenants, with their offsets, and a
//! fetch leaves out the records that are not for its client. Only [`Context::open_to_read`] leads from the view to a shard.

use std::collections::HashMap;

use bytes::Bytes;
use magnetar_broker_message::{Entry, conversion};
use magnetar_broker_metadata::access::{Object, Otherwise, Permission};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_kafka::record::Record;
use magnetar_proto_kafka::{Code, batch};

use super::context::{Context, Operation};
use super::error::{KafkaError, RETRIABLE};
use super::groups::{STATE_TOPIC, Shown, key_of_no_group, shown_in};
use super::state::groups_namespace;

/// Maximum number of permissions that one fetch remembers.
const KNOWN_MAX: usize = 1_024;

pub(crate) fn is_view(topic: &TopicName) -> bool {
    topic.local() == STATE_TOPIC.name && *topic.namespace() != groups_namespace()
}

pub(crate) fn refusal() -> KafkaError {
    let reason = "__consumer_offsets is a view of the groups' commits; only a plain consumer can read it, and nothing can change it";
    KafkaError::new(Code::InvalidTopicException, reason)
}

/// Returns the batch that stands for the last of some hidden records. It deletes a group that never exists.
///
/// An empty batch would do for a consumer, but a monitor such as kminion waits for a record at the last offset.
pub(super) fn placeholder(timestamp_ms: u64) -> Bytes {
    let timestamp = timestamp_ms.cast_signed();
    batch::build(&[Record { timestamp, key: Some(key_of_no_group()), ..Record::default() }], 0)
}

/// Turns the entries of a shard into the batches of one client's view.
pub(super) struct ViewReader<'a> {
    context: &'a Context,
    view: &'a TopicName,
    /// Whether the client may see a group, or the group's offsets in a topic.
    known: HashMap<(String, Option<TopicName>), bool>,
}

impl<'a> ViewReader<'a> {
    pub(super) fn new(context: &'a Context, view: &'a TopicName) -> Self {
        ViewReader { context, view, known: HashMap::new() }
    }

    /// Returns a batch that spans the offsets of the entry, or `None` if the client may see none of its records.
    pub(super) async fn batch_of(&mut self, entry: &Entry) -> Result<Option<Bytes>, KafkaError> {
        if entry.summary.marker_type.is_some() {
            return Ok(None);
        }
        let stored = conversion::records(entry)
            .ok_or_else(|| KafkaError::new(Code::CorruptMessage, "a stored commit is damaged"))?;
        let context = self.context;
        let mut records = Vec::new();
        for record in stored {
            let name_of = |topic: &TopicName| context.short_name(topic);
            let shown =
                record.key.and_then(|key| shown_in(self.view.namespace(), key, record.value, name_of));
            if let Some(Shown { group, topic, key, value }) = shown
                && self.may_see(group, topic).await?
            {
                records.push(Record { key: Some(key), value, headers: Vec::new(), ..record });
            }
        }
        let last_offset_delta = (entry.end_index() - entry.index - 1) as u32;
        Ok((!records.is_empty()).then(|| batch::build(&records, last_offset_delta)))
    }

    /// As in Kafka, a reader of the view needs no permission for the groups and topics, but a rule can deny them.
    async fn may_see(&mut self, group: String, topic: Option<TopicName>) -> Result<bool, KafkaError> {
        let subject = (group, topic);
        if let Some(known) = self.known.get(&subject) {
            return Ok(*known);
        }
        let namespace = self.view.namespace();
        let unless_denied = |object: Object| object.needs(Operation::Describe, Otherwise::Allow);
        let mut permissions: Vec<Permission> =
            vec![unless_denied(Object::Group(namespace.clone(), subject.0.clone()))];
        if let Some(topic) = &subject.1 {
            let object = Object::Topic(topic.clone());
            let is_own = topic.namespace() == namespace;
            permissions.push(if is_own {
                unless_denied(object)
            } else {
                object.permission(Operation::Describe)
            });
        }
        let mut is_allowed = true;
        for permission in &permissions {
            let allows = self.context.service.access.allows(self.context.session.caller(), permission).await;
            is_allowed &= allows.map_err(|error| KafkaError::new(RETRIABLE, error))?;
        }
        if self.known.len() < KNOWN_MAX {
            self.known.insert(subject, is_allowed);
        }
        Ok(is_allowed)
    }
}
