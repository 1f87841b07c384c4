//! Builds and reads the entries of a schedule log. No IO.
//!
//! An entry is the message, with its next time as the delivery time and a [`Schedule`] in one property.

use bytes::Bytes;
use magnetar_broker_message::contents;
use magnetar_broker_message::selector::properties::find;
use magnetar_broker_metadata::access::{Caller, StoredCaller};
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName};
use magnetar_proto_base::ids::Position;
use magnetar_proto_pulsar::api::{KeyValue, MessageMetadata};
use magnetar_proto_pulsar::entry;
use serde::{Deserialize, Serialize};

use super::timing::{Occurrence, Timing};
use crate::catalog::topic_of;
use crate::definition::Queue;
use crate::error::{ErrorCode, QueueError};
use crate::neutral::JMS_EXPIRATION;

/// The names of the properties are part of the stored format.
const SCHEDULE: &str = "magnetar.schedule";
/// The property with the number of a released message's earlier occurrences.
pub const OCCURRENCE: &str = "magnetar.occurrence";
/// The property that marks a copy in a listing. Its value is a random number of that listing.
pub const LISTING: &str = "magnetar.listing";
/// The properties of a copy in a listing that have the sender's role, and the reason why the message is not released.
pub const SENDER: &str = "magnetar.sender";
pub const PARKED: &str = "magnetar.parked";

/// The due time of a parked message. No other message waits for one that is not due.
const NEVER_MS: u64 = u64::MAX;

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

    /// Returns the topic that has the target's messages and permissions, unless the name is not valid.
    pub(super) fn topic(&self, namespace: &NamespaceName) -> Option<TopicName> {
        match self {
            Target::Queue(name) => topic_of(namespace, name),
            Target::Topic(local) => TopicName::new(Domain::Persistent, namespace.clone(), local).ok(),
        }
    }
}

/// A client's request to send a message later.
pub struct Scheduling<'a> {
    /// The name by which the message can be cancelled.
    pub id: &'a str,
    pub sender: &'a Caller,
    pub timing: &'a Timing,
    /// The properties that the message loses when it is released.
    pub passing_properties: &'a [&'a str],
    pub now_ms: u64,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Schedule {
    pub(super) id: String,
    /// The sender's role, unless authentication was off.
    pub(super) sender: Option<String>,
    /// The sender's login. Release 0.3.0 stores only the role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    login: Option<StoredCaller>,
    pub(super) target: Target,
    sent_ms: u64,
    passing_properties: Vec<String>,
    pub(super) timing: Timing,
    pub(super) next: Occurrence,
    /// The ledger and the entry that first held this occurrence, if it has been written again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    first_position: Option<(u64, u64)>,
    /// The details of a parked message. Only its due time says that it is parked, because release 0.3.0 drops this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    parking: Option<Parking>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Parking {
    /// The time at which the refused occurrence was due.
    due_ms: u64,
    reason: String,
}

impl Schedule {
    /// Returns the time of the next occurrence, which has passed if the message is parked.
    pub(super) fn due_ms(&self) -> u64 {
        match &self.parking {
            Some(parking) => parking.due_ms,
            None if self.next.due_ms == NEVER_MS => self.sent_ms,
            None => self.next.due_ms,
        }
    }

    pub(super) fn login(&self) -> StoredCaller {
        self.login.clone().unwrap_or_else(|| StoredCaller::of_role(self.sender.as_deref(), self.sent_ms))
    }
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
            sender: self.sender.principal().map(str::to_owned),
            login: self.sender.principal().map(|_| StoredCaller::of(self.sender)),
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
            parking: None,
        };
        Ok(build(without_own_properties(metadata), &payload, &schedule, 0, self.now_ms))
    }
}

fn without_own_properties(mut metadata: MessageMetadata) -> MessageMetadata {
    metadata
        .properties
        .retain(|property| ![SCHEDULE, OCCURRENCE, LISTING, SENDER, PARKED].contains(&&*property.key));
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

    pub(super) fn is_parked(&self) -> bool {
        self.schedule.next.due_ms == NEVER_MS
    }

    /// Returns the reason for which the message was parked, if it was.
    pub(super) fn parking_reason(&self) -> Option<&str> {
        let reason = self.schedule.parking.as_ref().map(|parking| parking.reason.as_str());
        self.is_parked().then(|| reason.unwrap_or("its sender lacked the permission"))
    }

    /// Returns the entry that replaces this one, and that the runner does not get before `earliest_ms`.
    pub(super) fn successor(&self, next: Occurrence, earliest_ms: u64, now_ms: u64) -> Bytes {
        self.replacement(Schedule { next, ..self.schedule.clone() }, earliest_ms, now_ms)
    }

    /// Returns the entry that keeps the message and its next occurrence until it is resumed.
    pub(super) fn parked(&self, reason: String, now_ms: u64) -> Bytes {
        let mut schedule = self.schedule.clone();
        schedule.parking = Some(Parking { due_ms: schedule.next.due_ms, reason });
        schedule.next.due_ms = NEVER_MS;
        self.replacement(schedule, 0, now_ms)
    }

    /// Returns the entry that lets the message go on, with the permissions of `new_sender` if there is one.
    pub(super) fn resumed(&self, new_sender: Option<&StoredCaller>, now_ms: u64) -> Bytes {
        let mut schedule = self.schedule.clone();
        schedule.next.due_ms = schedule.due_ms();
        schedule.parking = None;
        if let Some(login) = new_sender {
            schedule.sender = login.role().map(str::to_owned);
            schedule.login = Some(login.clone());
        }
        self.replacement(schedule, 0, now_ms)
    }

    fn replacement(&self, schedule: Schedule, earliest_ms: u64, now_ms: u64) -> Bytes {
        let metadata = MessageMetadata { publish_time: now_ms, ..self.metadata.clone() };
        let first_position = (schedule.next == self.schedule.next).then(|| self.rank().first_position);
        build(metadata, &self.payload, &Schedule { first_position, ..schedule }, earliest_ms, now_ms)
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
    pub(super) fn listed(&self, listing: u32, parking_reason: Option<&str>, now_ms: u64) -> Bytes {
        let mut metadata = MessageMetadata { publish_time: now_ms, ..self.metadata.clone() };
        metadata.properties.retain(|property| property.key != JMS_EXPIRATION);
        metadata.properties.push(KeyValue { key: LISTING.into(), value: listing.to_string() });
        for (key, value) in [(SENDER, self.schedule.sender.as_deref()), (PARKED, parking_reason)] {
            metadata.properties.extend(value.map(|value| KeyValue { key: key.into(), value: value.into() }));
        }
        entry::build(&metadata, &self.payload)
    }
}
