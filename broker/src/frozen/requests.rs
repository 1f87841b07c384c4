//! Keeps the released requests to a topic.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_message::Format;
use magnetar_broker_topic::{
    ConsumerKey, InitialPosition, KeySharedPolicy, ProducerKey, ProducerReady, Welcome,
};
use magnetar_common::budget::Ticket;
use magnetar_common::ids::Position;
use magnetar_proto_pulsar::api::command_subscribe::SubType;
use magnetar_proto_pulsar::api::{MessageIdData, ProducerAccessMode};

use super::{Client, adapt, inner};

/// A producer's access mode, which decides whether other producers may publish at the same time (PIP-68).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum AccessMode {
    #[default]
    Shared,
    Exclusive,
    WaitForExclusive,
    ExclusiveWithFencing,
}

impl AccessMode {
    pub fn name(self) -> &'static str {
        inner::AccessMode::from(self).name()
    }
}

impl From<AccessMode> for inner::AccessMode {
    fn from(released: AccessMode) -> Self {
        match released {
            AccessMode::Shared => Self::Shared,
            AccessMode::Exclusive => Self::Exclusive,
            AccessMode::WaitForExclusive => Self::WaitForExclusive,
            AccessMode::ExclusiveWithFencing => Self::ExclusiveWithFencing,
        }
    }
}

impl From<inner::AccessMode> for AccessMode {
    fn from(current: inner::AccessMode) -> Self {
        match current {
            inner::AccessMode::Shared => Self::Shared,
            inner::AccessMode::Exclusive => Self::Exclusive,
            inner::AccessMode::WaitForExclusive => Self::WaitForExclusive,
            inner::AccessMode::ExclusiveWithFencing => Self::ExclusiveWithFencing,
        }
    }
}

impl From<ProducerAccessMode> for AccessMode {
    fn from(mode: ProducerAccessMode) -> Self {
        magnetar_broker_pulsar::access_mode(mode).into()
    }
}

/// A request to add a producer to a topic.
pub struct AddProducer {
    pub key: ProducerKey,
    /// The protocol handler's request id. It is returned with the outcome if the producer had to wait for
    /// exclusive access.
    pub request_id: u64,
    /// The producer's name. If it is `None` or empty, the topic generates one.
    pub name: Option<String>,
    /// The producer's epoch, which the client increments on each reconnect.
    pub epoch: u64,
    pub access_mode: AccessMode,
    /// The topic epoch that this producer had before it reconnected.
    pub topic_epoch: Option<u64>,
    pub user_provided_name: bool,
    /// Whether the producer declares that it encrypts its messages.
    pub encrypted: bool,
    pub metadata: BTreeMap<String, String>,
    /// The schema version to return to the producer. Empty if there is no schema.
    pub schema_version: Bytes,
    /// Name of a durable subscription to create at the earliest position before the producer is added.
    pub initial_subscription: Option<String>,
    pub client: Arc<dyn Client>,
    pub welcome: Welcome<ProducerReady>,
}

impl AddProducer {
    /// Returns a request for a producer with `Shared` access, no name and no schema.
    pub fn shared(key: ProducerKey, client: Arc<dyn Client>) -> Self {
        inner::AddProducer::shared(key, adapt(client)).into()
    }
}

impl From<AddProducer> for inner::AddProducer {
    fn from(released: AddProducer) -> Self {
        Self {
            key: released.key,
            request_id: released.request_id,
            name: released.name,
            epoch: released.epoch,
            access_mode: released.access_mode.into(),
            topic_epoch: released.topic_epoch,
            user_provided_name: released.user_provided_name,
            encrypted: released.encrypted,
            metadata: released.metadata,
            schema_version: released.schema_version,
            initial_subscription: released.initial_subscription,
            client: adapt(released.client),
            welcome: released.welcome,
        }
    }
}

impl From<inner::AddProducer> for AddProducer {
    fn from(current: inner::AddProducer) -> Self {
        Self {
            key: current.key,
            request_id: current.request_id,
            name: current.name,
            epoch: current.epoch,
            access_mode: current.access_mode.into(),
            topic_epoch: current.topic_epoch,
            user_provided_name: current.user_provided_name,
            encrypted: current.encrypted,
            metadata: current.metadata,
            schema_version: current.schema_version,
            initial_subscription: current.initial_subscription,
            client: adapt(current.client),
            welcome: current.welcome,
        }
    }
}

/// A request to publish a message or a batch whose checksum has been verified.
pub struct Publish {
    pub key: ProducerKey,
    pub sequence_id: u64,
    pub highest_sequence_id: Option<u64>,
    pub is_chunk: bool,
    pub format: Format,
    /// The frame's bytes from the checksum magic 0x0e01 to the end. They are stored and delivered unchanged.
    pub headers_and_payload: Bytes,
    /// The entry's share of the publish budget, released once the entry is durable or rejected.
    pub ticket: Ticket,
}

impl From<Publish> for inner::Publish {
    fn from(released: Publish) -> Self {
        Self {
            key: released.key,
            sequence_id: released.sequence_id,
            highest_sequence_id: released.highest_sequence_id,
            is_chunk: released.is_chunk,
            format: released.format,
            headers_and_payload: released.headers_and_payload,
            ticket: released.ticket,
            transaction: None,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SubscriptionType {
    Exclusive,
    Shared,
    Failover,
    KeyShared,
}

impl SubscriptionType {
    /// Returns the type's name as the REST API spells it.
    pub fn name(self) -> &'static str {
        inner::SubscriptionType::from(self).name()
    }
}

impl From<SubscriptionType> for inner::SubscriptionType {
    fn from(released: SubscriptionType) -> Self {
        match released {
            SubscriptionType::Exclusive => Self::Exclusive,
            SubscriptionType::Shared => Self::Shared,
            SubscriptionType::Failover => Self::Failover,
            SubscriptionType::KeyShared => Self::KeyShared,
        }
    }
}

impl From<inner::SubscriptionType> for SubscriptionType {
    fn from(current: inner::SubscriptionType) -> Self {
        match current {
            inner::SubscriptionType::Exclusive => Self::Exclusive,
            inner::SubscriptionType::Shared => Self::Shared,
            inner::SubscriptionType::Failover => Self::Failover,
            inner::SubscriptionType::KeyShared => Self::KeyShared,
        }
    }
}

impl From<SubType> for SubscriptionType {
    fn from(kind: SubType) -> Self {
        magnetar_broker_pulsar::subscription_type(kind).into()
    }
}

/// A request to add a consumer to a subscription.
pub struct Subscribe {
    pub key: ConsumerKey,
    pub subscription: String,
    pub kind: SubscriptionType,
    /// The consumer's name. If it is `None` or empty, the topic generates one.
    pub consumer_name: Option<String>,
    pub priority: i32,
    /// Whether the subscription is durable. A non-durable one (a reader) keeps its cursor in memory until its
    /// last consumer leaves.
    pub durable: bool,
    /// The first entry to deliver. It applies only to non-durable subscriptions.
    pub start: Option<StartPosition>,
    /// How far back in time the subscription starts. It applies only when the subscription is created.
    pub rollback: Option<Duration>,
    pub initial_position: InitialPosition,
    pub read_compacted: bool,
    pub key_shared: KeySharedPolicy,
    pub metadata: BTreeMap<String, String>,
    /// Subscription properties, stored when the subscription is created.
    pub properties: BTreeMap<String, String>,
    pub consumer_epoch: Option<u64>,
    /// Whether a missing durable subscription is created. If false, the request fails with
    /// `SubscriptionNotFound`.
    pub create_missing: bool,
    pub client: Arc<dyn Client>,
    pub welcome: Welcome<()>,
}

impl From<Subscribe> for inner::Subscribe {
    fn from(released: Subscribe) -> Self {
        Self {
            key: released.key,
            subscription: released.subscription,
            kind: released.kind.into(),
            consumer_name: released.consumer_name,
            priority: released.priority,
            durable: released.durable,
            start: released.start.map(Into::into),
            rollback: released.rollback,
            initial_position: released.initial_position,
            read_compacted: released.read_compacted,
            key_shared: released.key_shared,
            metadata: released.metadata,
            properties: released.properties,
            consumer_epoch: released.consumer_epoch,
            create_missing: released.create_missing,
            client: adapt(released.client),
            welcome: released.welcome,
        }
    }
}

/// The position at which a subscription or reader starts. The entry at that position is the first one
/// delivered.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StartPosition {
    Earliest,
    Latest,
    At {
        position: Position,
        /// Bit set of the batch indexes to deliver from that entry. An empty set means all.
        ack_set: Vec<u64>,
    },
}

impl StartPosition {
    /// Converts a message id of Pulsar's protocol. A chunked message starts at its first chunk.
    #[deprecated(note = "use `StartPosition::of_id`")]
    pub fn from_wire(id: &MessageIdData) -> StartPosition {
        let first = id.first_chunk_message_id.as_deref().unwrap_or(id);
        let ack_set = id.ack_set.iter().map(|word| word.cast_unsigned()).collect();
        Self::of_id(first.ledger_id.cast_signed(), first.entry_id.cast_signed(), ack_set)
    }

    /// Converts a message id as clients and tools write it. Ledger -1 means earliest. Only the ledger id
    /// decides whether the id means latest, because some clients cannot send the maximum entry id.
    pub fn of_id(ledger_id: i64, entry_id: i64, ack_set: Vec<u64>) -> StartPosition {
        inner::StartPosition::of_id(ledger_id, entry_id, ack_set).into()
    }
}

impl From<StartPosition> for inner::StartPosition {
    fn from(released: StartPosition) -> Self {
        match released {
            StartPosition::Earliest => Self::Earliest,
            StartPosition::Latest => Self::Latest,
            StartPosition::At { position, ack_set } => Self::At { position, ack_set },
        }
    }
}

impl From<inner::StartPosition> for StartPosition {
    fn from(current: inner::StartPosition) -> Self {
        match current {
            inner::StartPosition::Earliest => Self::Earliest,
            inner::StartPosition::Latest => Self::Latest,
            inner::StartPosition::At { position, ack_set } => Self::At { position, ack_set },
        }
    }
}

/// The position to which a seek moves a subscription.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SeekTarget {
    Id(StartPosition),
    /// The first entry published at or after this time, in ms since 1970.
    PublishTime(u64),
}

impl SeekTarget {
    /// Returns the target for a publish time. Clients send signed times, so a time before 1970 is clamped to
    /// 0 and precedes every message.
    pub fn published_since(unix_ms: u64) -> Self {
        inner::SeekTarget::published_since(unix_ms).into()
    }
}

impl From<SeekTarget> for inner::SeekTarget {
    fn from(released: SeekTarget) -> Self {
        match released {
            SeekTarget::Id(value) => Self::Id(value.into()),
            SeekTarget::PublishTime(value) => Self::PublishTime(value),
        }
    }
}

impl From<inner::SeekTarget> for SeekTarget {
    fn from(current: inner::SeekTarget) -> Self {
        match current {
            inner::SeekTarget::Id(value) => Self::Id(value.into()),
            inner::SeekTarget::PublishTime(value) => Self::PublishTime(value),
        }
    }
}
