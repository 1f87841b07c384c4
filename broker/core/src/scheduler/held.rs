//! Reads and builds the entries of a holding log.

use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_message::contents;
use magnetar_broker_message::selector::properties::find;
use magnetar_common::topic_name::{Domain, TopicName};
use magnetar_proto_base::ids::Position;
use magnetar_proto_pulsar::api::MessageMetadata;
use magnetar_proto_pulsar::entry;

use super::Log;
use crate::client::ClientError;
use crate::service::BrokerService;

/// The names of the properties are part of the stored format. Only the id stays in a released message.
pub(super) const TARGET: &str = "rocketmq.target";
pub(super) const INCARNATION: &str = "rocketmq.incarnation";
pub(super) const ID: &str = "rocketmq.release";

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

/// Returns the id of a held or a released message. A message that release 6abd530 has held has none.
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

    /// Returns whether the message was committed, and its first release has failed.
    pub(super) fn is_overdue(&self) -> bool {
        self.metadata.deliver_at_time.is_none()
    }

    /// Returns the time before which no broker can have released the message, in ms since 1970.
    pub(super) fn earliest_release_ms(&self, log: Log) -> u64 {
        match self.metadata.deliver_at_time {
            Some(due_ms) if log == Log::Delayed => due_ms.max(0).unsigned_abs(),
            _ => self.metadata.publish_time,
        }
    }

    /// Returns the entry for the message's target.
    pub(super) fn released(&self, now_ms: u64) -> Bytes {
        let mut metadata =
            MessageMetadata { deliver_at_time: None, publish_time: now_ms, ..self.metadata.clone() };
        metadata.properties.retain(|property| ![TARGET, INCARNATION].contains(&&*property.key));
        entry::build(&metadata, &self.payload)
    }

    /// Returns an entry for the log of delayed messages, which retries the release until the target takes it.
    pub(super) fn overdue(&self) -> Bytes {
        entry::build(&MessageMetadata { deliver_at_time: None, ..self.metadata.clone() }, &self.payload)
    }

    /// Returns false if the message's target was deleted since the message was sent.
    pub(super) async fn has_target(&self, service: &BrokerService) -> Result<bool, ClientError> {
        let Some(incarnation) = self.incarnation() else { return Ok(true) };
        let topic = self.target.without_partition();
        let Some(known) = service.catalog.describe(&topic, DESCRIPTION_AGE_MAX).await? else {
            return Ok(false);
        };
        // The description may be of an earlier topic, and has any age while the metadata store is unavailable.
        Ok(known.incarnation == incarnation || service.store.incarnation(&topic).await? == Some(incarnation))
    }
}
