//! Reads and builds the entries of a holding log.

use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_message::contents;
use magnetar_broker_message::selector::properties::find;
use magnetar_broker_metadata::access::{LostAccess, StoredCaller};
use magnetar_broker_metadata::namespace::internal_topics::PARKED_TOPIC;
use magnetar_broker_topic::dead_letter_notes as notes;
use magnetar_common::topic_name::{Domain, TopicName};
use magnetar_proto_base::ids::Position;
use magnetar_proto_pulsar::api::{KeyValue, MessageMetadata};
use magnetar_proto_pulsar::entry;

use super::{Log, Sender};
use crate::client::ClientError;

/// The names of the properties are part of the stored format. Only the id stays in a released message.
pub(super) const TARGET: &str = "rocketmq.target";
pub(super) const INCARNATION: &str = "rocketmq.incarnation";
pub(super) const ID: &str = "rocketmq.release";
pub(super) const SENDER: &str = "rocketmq.sender";

/// Maximum age of a topic's description that confirms a message's incarnation.
const DESCRIPTION_AGE_MAX: Duration = Duration::from_secs(5);

/// An entry of a holding log.
#[derive(Clone)]
pub struct HeldMessage {
    pub position: Position,
    pub target: TopicName,
    pub metadata: MessageMetadata,
    payload: Bytes,
    /// The entry as it is stored.
    pub stored: Bytes,
}

/// Returns the id of a held or a released message. A message that was held in format version 1 has none.
pub(super) fn id_in(metadata: &MessageMetadata) -> Option<u64> {
    find(&metadata.properties, ID)?.parse().ok()
}

impl HeldMessage {
    /// Returns `None` for an entry that no broker has written.
    pub(super) fn parse(log: &TopicName, position: Position, stored: Bytes) -> Option<HeldMessage> {
        let (metadata, payload) = contents::open(&stored).ok()?;
        let name = find(&metadata.properties, TARGET)?;
        let target = TopicName::new(Domain::Persistent, log.namespace().clone(), name).ok()?;
        let is_valid = Log::of(&target.without_partition()).is_none();
        is_valid.then_some(HeldMessage { position, target, metadata, payload, stored })
    }

    pub fn property(&self, name: &str) -> Option<&str> {
        find(&self.metadata.properties, name)
    }

    /// Returns the message with a target that is created if it does not exist.
    pub fn redirected(&self, target: TopicName) -> HeldMessage {
        let mut message = HeldMessage { target, ..self.clone() };
        message.metadata.properties.retain(|property| property.key != INCARNATION);
        message
    }

    pub(super) fn id(&self) -> Option<u64> {
        id_in(&self.metadata)
    }

    pub(super) fn incarnation(&self) -> Option<u64> {
        self.property(INCARNATION)?.parse().ok()
    }

    /// Returns the time at which the message is due in ms since 1970, unless it is overdue.
    pub(super) fn due_ms(&self) -> Option<u64> {
        self.metadata.deliver_at_time.map(|due_ms| due_ms.max(0).unsigned_abs())
    }

    /// Returns whether the message was committed, and its first release has failed.
    pub(super) fn is_overdue(&self) -> bool {
        self.metadata.deliver_at_time.is_none()
    }

    /// Returns the time before which no broker can have released the message, in ms since 1970.
    pub(super) fn earliest_release_ms(&self, log: Log) -> u64 {
        self.due_ms().filter(|_| log == Log::Delayed).unwrap_or(self.metadata.publish_time)
    }

    /// Returns the entry for the message's target.
    pub(super) fn released(&self, now_ms: u64) -> Bytes {
        let mut metadata =
            MessageMetadata { deliver_at_time: None, publish_time: now_ms, ..self.metadata.clone() };
        metadata.properties.retain(|property| ![TARGET, INCARNATION, SENDER].contains(&&*property.key));
        entry::build(&metadata, &self.payload)
    }

    /// Returns an entry for the log of delayed messages, which retries the release until the target takes it.
    pub(super) fn overdue(&self) -> Bytes {
        entry::build(&MessageMetadata { deliver_at_time: None, ..self.metadata.clone() }, &self.payload)
    }

    /// Retries and half messages have no sender, because a broker or a commit sends them.
    pub(super) fn sender(&self) -> Option<Sender> {
        // A sender that cannot be read has no known permission, so its message is kept for an administrator.
        let login =
            serde_json::from_str(self.property(SENDER)?).unwrap_or_else(|_| StoredCaller::of_role(None, 0));
        Some(Sender { login, topic: self.target.without_partition() })
    }

    /// Returns the message as a dead letter for [`PARKED_TOPIC`], with the notes by which an administrator can replay it.
    pub(super) fn parked(&self, reason: &LostAccess) -> HeldMessage {
        let target = TopicName::new(Domain::Persistent, self.target.namespace().clone(), PARKED_TOPIC);
        let mut message = self.redirected(target.expect("the name is a constant"));
        let properties = &mut message.metadata.properties;
        // The sender must not choose the topic of an administrator's replay.
        properties
            .retain(|property| ![TARGET, SENDER].iter().chain(&notes::ALL).any(|name| property.key == *name));
        let added = [
            (TARGET, PARKED_TOPIC.to_owned()),
            (notes::REAL_TOPIC, self.target.without_partition().to_string()),
            (notes::REASON, reason.to_string()),
        ];
        properties.extend(added.map(|(key, value)| KeyValue { key: key.into(), value }));
        message
    }

    /// Returns false if the message's target was deleted since the message was sent.
    pub(super) async fn has_target(&self, node: &Node) -> Result<bool, ClientError> {
        let Some(incarnation) = self.incarnation() else { return Ok(true) };
        let topic = self.target.without_partition();
        let Some(known) = node.catalog.describe(&topic, DESCRIPTION_AGE_MAX).await? else {
            return Ok(false);
        };
        // The description may be of an earlier topic, and has any age while the metadata store is unavailable.
        Ok(known.incarnation == incarnation || node.store.incarnation(&topic).await? == Some(incarnation))
    }
}
