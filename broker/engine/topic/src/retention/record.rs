//! Defines the record of a topic's role and readers, which all its partitions share.
//!
//! A reader that is not listed is an ordinary subscription, which keeps its backlog without a limit. A missing registration
//! therefore costs only disk space. Pulsar's subscriptions are not listed, because each may exist in only some partitions.

use std::collections::BTreeMap;

use magnetar_broker_log::managed_ledger::{LedgerList, MarkDelete};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::replication::is_replicator;
use crate::{AMQP_SUBSCRIPTION, COMPACTION_CURSOR, TopicError, is_internal_cursor};

const VERSION: u32 = 1;
/// Maximum size of the names in a record. Further groups are not listed.
const NAME_BYTES_MAX: usize = 64 << 10;
/// The stored size of a registration without its name.
const REGISTRATION_BYTES: usize = 24;

/// The purpose of a topic, which decides what becomes of its consumed messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Role {
    /// Subscriptions read the topic, and a message is deleted once all of them have acknowledged it.
    #[default]
    PubSub,
    /// A reader reads the topic by offset, and consuming deletes nothing.
    Stream,
    /// A queue has created the topic, and a message is deleted once all readers have consumed it.
    Queue,
    /// The record is damaged, so nothing is deleted.
    Unknown,
}

/// The kinds of readers that can need a topic's messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum ReaderKind {
    Subscription,
    Queue,
    /// An AMQP stream, whose consumers keep their own offsets.
    AmqpStream,
    KafkaGroup,
    ShareGroup,
    RocketMqGroup,
    /// A placeholder for the Kafka groups about which the coordinators have not been asked.
    UnknownGroups,
    Replicator,
    Compaction,
    /// Deduplication or transactions, which need the log until they have saved their state.
    Recovery,
}

impl ReaderKind {
    /// Returns whether the reader is a group that stores its position in a subscription.
    pub fn is_group_with_cursor(self) -> bool {
        matches!(self, ReaderKind::ShareGroup | ReaderKind::RocketMqGroup)
    }

    /// Returns whether the reader consumes messages through a subscription.
    pub fn is_subscription(self) -> bool {
        matches!(self, ReaderKind::Subscription | ReaderKind::Queue) || self.is_group_with_cursor()
    }

    /// Returns whether the reader acknowledges single messages, which the message TTL can do for it.
    pub fn has_backlog_in_cursor(self) -> bool {
        self.is_subscription() || self == ReaderKind::Replicator
    }

    /// Returns whether the policy for unused subscriptions deletes the reader.
    pub fn may_expire(self) -> bool {
        self == ReaderKind::Subscription || self.is_group_with_cursor()
    }

    /// Returns whether the reader's position is at Kafka's coordinators.
    pub(crate) fn is_at_coordinator(self) -> bool {
        matches!(self, ReaderKind::KafkaGroup | ReaderKind::UnknownGroups)
    }
}

/// A reader that comes or goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReaderChange {
    /// Registers a reader. The name is that of its subscription, or the full name of a Kafka group.
    Add(ReaderKind, String),
    /// Registers the queue that has created the topic.
    AddOwningQueue(String),
    RemoveSubscription(String),
    /// Removes a subscription that one partition has deleted, unless another one still has it.
    RemoveDeleted(String),
    /// Removes a Kafka group, unless it was registered after this time, in ms since 1970.
    RemoveKafkaGroup(String, u64),
}

/// The role and the registered readers of a topic. The default describes a topic that has no record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TopicRecord {
    version: u32,
    /// The incarnation of the topic. The record says nothing about another topic of the same name. A backup
    /// omits it, so that the record applies to the restored topic.
    #[serde(default)]
    pub incarnation: Option<u64>,
    /// The number of changes, by which a partition tells a newer copy from an older one.
    pub revision: u64,
    pub role: Role,
    /// The kinds of the subscriptions that belong to a queue or a group, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub subscriptions: BTreeMap<String, ReaderKind>,
    /// The time at which each Kafka group was registered, in ms since 1970.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub kafka_groups: BTreeMap<String, u64>,
    /// The ledgers with lower ids are from before the migration to format version 5. Until then, share groups and RocketMQ's
    /// groups kept their backlog whatever the retention, so they still do while they have yet to read such a ledger.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migrated_below: Option<u64>,
}

impl TopicRecord {
    /// Returns whether the message after this place is from before the migration.
    pub(crate) fn is_migrated_after(&self, position: MarkDelete, ledgers: &LedgerList) -> bool {
        self.migrated_below.is_some_and(|boundary| ledgers.next_after(position).ledger_id.0 < boundary)
    }

    /// Decodes a stored record. One that cannot be read has the role [`Role::Unknown`].
    pub fn decode(bytes: &[u8]) -> TopicRecord {
        match serde_json::from_slice::<TopicRecord>(bytes) {
            Ok(record) if record.version == VERSION => record,
            _ => TopicRecord { role: Role::Unknown, ..TopicRecord::default() },
        }
    }

    /// Returns the kind of reader that a cursor belongs to.
    pub fn kind_of(&self, cursor: &str) -> ReaderKind {
        match self.subscriptions.get(cursor) {
            _ if cursor == COMPACTION_CURSOR => ReaderKind::Compaction,
            _ if is_internal_cursor(cursor) => ReaderKind::Recovery,
            _ if is_replicator(cursor) => ReaderKind::Replicator,
            Some(kind) if kind.is_subscription() => *kind,
            // A migrated queue is not registered at once.
            _ if cursor == AMQP_SUBSCRIPTION => ReaderKind::Queue,
            _ => ReaderKind::Subscription,
        }
    }

    /// Fails if a queue reads through this subscription. Without it, the queue would lose its backlog and miss later messages.
    pub(crate) fn check_is_no_queue(&self, subscription: &str) -> Result<(), TopicError> {
        if self.subscriptions.get(subscription) == Some(&ReaderKind::Queue) {
            return Err(TopicError::NotAllowed(format!(
                "subscription '{subscription}' belongs to a queue; delete the queue with `magnetar admin queues delete`"
            )));
        }
        Ok(())
    }

    /// Returns whether a queue or an AMQP stream is declared on the topic.
    pub(crate) fn has_queue(&self) -> bool {
        self.subscriptions.values().any(|kind| matches!(kind, ReaderKind::Queue | ReaderKind::AmqpStream))
    }

    /// Applies changes, and returns whether the record must be written. A damaged record starts anew.
    pub fn apply(&mut self, changes: &[ReaderChange], now_ms: u64) -> bool {
        let before = self.clone();
        for change in changes {
            match change {
                ReaderChange::Add(_, name) if !self.has_room_for(name) => {}
                // A group that takes the name of the queue's subscription must not make the queue's messages expire.
                ReaderChange::Add(kind, name) if kind.is_group_with_cursor() && name == AMQP_SUBSCRIPTION => {
                }
                ReaderChange::Add(ReaderKind::KafkaGroup, name) => {
                    self.kafka_groups.entry(name.clone()).or_insert(now_ms);
                }
                ReaderChange::Add(kind, name) => _ = self.subscriptions.insert(name.clone(), *kind),
                ReaderChange::AddOwningQueue(name) => {
                    self.subscriptions.insert(name.clone(), ReaderKind::Queue);
                    self.role = Role::Queue;
                }
                ReaderChange::RemoveSubscription(name) | ReaderChange::RemoveDeleted(name) => {
                    _ = self.subscriptions.remove(name)
                }
                ReaderChange::RemoveKafkaGroup(name, until_ms) => {
                    if self.kafka_groups.get(name).is_some_and(|since_ms| since_ms <= until_ms) {
                        self.kafka_groups.remove(name);
                    }
                }
            }
        }
        self.role = self.role_of_readers();
        if *self == before {
            return false;
        }
        self.version = VERSION;
        self.revision += 1;
        true
    }

    fn role_of_readers(&self) -> Role {
        let kinds = || self.subscriptions.values();
        if self.role == Role::Queue && kinds().any(|kind| *kind == ReaderKind::Queue) {
            Role::Queue
        } else if !self.kafka_groups.is_empty() || kinds().any(|kind| *kind != ReaderKind::Queue) {
            Role::Stream
        } else {
            Role::PubSub
        }
    }

    pub(crate) fn has_room_for(&self, name: &str) -> bool {
        let names = self.subscriptions.keys().chain(self.kafka_groups.keys());
        let bytes: usize = names.map(|name| name.len() + REGISTRATION_BYTES).sum();
        name == AMQP_SUBSCRIPTION || bytes + name.len() <= NAME_BYTES_MAX
    }
}
