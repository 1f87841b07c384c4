//! Builds and reads the entries of a schedule log. No IO.
//!
//! An entry is the message, with its next time as the delivery time and a [`Schedule`] in one property.

use bytes::Bytes;
use magnetar_broker_message::contents;
use magnetar_broker_message::selector::properties::find;
use magnetar_proto_base::ids::Position;
use magnetar_proto_pulsar::api::{KeyValue, MessageMetadata};
use magnetar_proto_pulsar::entry;
use serde::{Deserialize, Serialize};

use super::timing::{Occurrence, Timing};
use crate::definition::Queue;
use crate::error::{ErrorCode, QueueError};
use crate::neutral::JMS_EXPIRATION;

/// The names of the properties are part of the stored format.
const SCHEDULE: &str = "magnetar.schedule";
/// The property with the number of a released message's earlier occurrences.
pub const OCCURRENCE: &str = "magnetar.occurrence";
/// The property that marks a copy in a listing. Its value is a random number of that listing.
pub const LISTING: &str = "magnetar.listing";

/// Time after which an entry is written again. The log keeps everything behind its oldest entry.
const ENTRY_AGE_MS_MAX: u64 = 3_600_000;

/// A queue or a topic of the log's namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Target {
    Queue(String),
    /// The local name of a topic, or of one partition.
    Topic(String),
}

impl Target {
    pub fn of(queue: &Queue) -> Target {
        if queue.is_declared() {
            Target::Queue(queue.name().to_owned())
        } else {
            Target::Topic(queue.topic.local().to_owned())
        }
    }
}

/// A client's request to send a message later.
pub struct Scheduling<'a> {
    /// The name by which the message can be cancelled.
    pub id: &'a str,
    /// The client's role, unless authentication is off.
    pub sender: Option<&'a str>,
    pub timing: &'a Timing,
    /// The properties that the message loses when it is released.
    pub passing_properties: &'a [&'a str],
    pub now_ms: u64,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Schedule {
    pub(super) id: String,
    pub(super) sender: Option<String>,
    pub(super) target: Target,
    sent_ms: u64,
    passing_properties: Vec<String>,
    pub(super) timing: Timing,
    pub(super) next: Occurrence,
    /// The ledger and the entry that first held this occurrence, if it has been written again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    first_position: Option<(u64, u64)>,
}

/// The place of an occurrence in the order of its target's messages. It stays the same when its entry is written again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    due_ms: u64,
    pub(super) first_position: (u64, u64),
}

pub(super) struct Held {
    pub(super) position: Position,
    pub(super) stored_bytes: usize,
    /// The time at which the log passes the entry to the runner, in ms since 1970.
    pub(super) deliver_at_ms: u64,
    pub(super) schedule: Schedule,
    /// The message without its schedule.
    metadata: MessageMetadata,
    payload: Bytes,
}

impl Scheduling<'_> {
    /// Returns the entry for the schedule log that sends `entry` to a queue at its times.
    pub fn entry_for(&self, entry: &Bytes, queue: &Queue) -> Result<Bytes, QueueError> {
        let (metadata, payload) = contents::open(entry).map_err(|error| ErrorCode::Refused.because(error))?;
        let is_there = |name: &&&str| find(&metadata.properties, name).is_some();
        let schedule = Schedule {
            id: self.id.to_owned(),
            sender: self.sender.map(str::to_owned),
            target: Target::of(queue),
            sent_ms: self.now_ms,
            timing: self.timing.clone(),
            passing_properties: self
                .passing_properties
                .iter()
                .filter(is_there)
                .map(|name| (*name).to_owned())
                .collect(),
            next: self.timing.first(self.now_ms)?,
            first_position: None,
        };
        Ok(build(without_own_properties(metadata), &payload, &schedule, 0, self.now_ms))
    }
}

fn without_own_properties(mut metadata: MessageMetadata) -> MessageMetadata {
    metadata.properties.retain(|property| ![SCHEDULE, OCCURRENCE, LISTING].contains(&&*property.key));
    MessageMetadata { deliver_at_time: None, ..metadata }
}

fn build(
    mut metadata: MessageMetadata,
    payload: &[u8],
    schedule: &Schedule,
    earliest_ms: u64,
    now_ms: u64,
) -> Bytes {
    let at_ms = schedule.next.due_ms.max(earliest_ms).min(now_ms + ENTRY_AGE_MS_MAX);
    let value = serde_json::to_string(schedule).expect("a schedule has only text and numbers");
    metadata.properties.push(KeyValue { key: SCHEDULE.into(), value });
    entry::build(&MessageMetadata { deliver_at_time: Some(at_ms.cast_signed()), ..metadata }, payload)
}

impl Held {
    /// Returns `None` for an entry that no broker has written.
    pub(super) fn parse(position: Position, stored: &Bytes) -> Option<Held> {
        let (metadata, payload) = contents::open(stored).ok()?;
        let schedule = serde_json::from_str(find(&metadata.properties, SCHEDULE)?).ok()?;
        Some(Held {
            position,
            stored_bytes: stored.len(),
            deliver_at_ms: metadata.deliver_at_time.unwrap_or(0).cast_unsigned(),
            schedule,
            metadata: without_own_properties(metadata),
            payload,
        })
    }

    pub(super) fn rank(&self) -> Rank {
        let own_position = (self.position.ledger_id.0, self.position.entry_id.0);
        let first_position = self.schedule.first_position.unwrap_or(own_position);
        Rank { due_ms: self.schedule.next.due_ms, first_position }
    }

    /// Returns whether the entry was written again for a time after its due time.
    pub(super) fn is_postponed(&self) -> bool {
        self.deliver_at_ms > self.schedule.next.due_ms
    }

    /// Returns the entry that replaces this one, and that the runner does not get before `earliest_ms`.
    pub(super) fn successor(&self, next: Occurrence, earliest_ms: u64, now_ms: u64) -> Bytes {
        let metadata = MessageMetadata { publish_time: now_ms, ..self.metadata.clone() };
        let first_position = (next == self.schedule.next).then(|| self.rank().first_position);
        let schedule = Schedule { next, first_position, ..self.schedule.clone() };
        build(metadata, &self.payload, &schedule, earliest_ms, now_ms)
    }

    /// Returns the entry for the target. Its time to live begins now.
    pub(super) fn released(&self, now_ms: u64) -> Bytes {
        let mut metadata = MessageMetadata { publish_time: now_ms, ..self.metadata.clone() };
        metadata.properties.retain(|property| !self.schedule.passing_properties.contains(&property.key));
        for property in metadata.properties.iter_mut().filter(|property| property.key == JMS_EXPIRATION) {
            if let Ok(expires_ms) = property.value.parse::<u64>() {
                property.value =
                    expires_ms.saturating_add(now_ms.saturating_sub(self.schedule.sent_ms)).to_string();
            }
        }
        metadata
            .properties
            .push(KeyValue { key: OCCURRENCE.into(), value: self.schedule.next.number.to_string() });
        entry::build(&metadata, &self.payload)
    }

    /// Returns the copy for a listing, which does not expire.
    pub(super) fn listed(&self, listing: u32, now_ms: u64) -> Bytes {
        let mut metadata = MessageMetadata { publish_time: now_ms, ..self.metadata.clone() };
        metadata.properties.retain(|property| property.key != JMS_EXPIRATION);
        metadata.properties.push(KeyValue { key: LISTING.into(), value: listing.to_string() });
        entry::build(&metadata, &self.payload)
    }
}
