//! What a topic is asked for: parsed once, sentinels of the wire resolved.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_message::Format;
use magnetar_common::budget::Ticket;
use magnetar_proto::ids::{EntryId, LedgerId, Position};

use super::client::{Client, ConnectionId};
use crate::dispatch::Routing;

/// A producer: its id is unique within its connection only.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ProducerKey {
    pub connection: ConnectionId,
    pub producer_id: u64,
}

/// A consumer: its id is unique within its connection only.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ConsumerKey {
    pub connection: ConnectionId,
    pub consumer_id: u64,
}

/// Who else may publish (PIP-68).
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
        match self {
            AccessMode::Shared => "Shared",
            AccessMode::Exclusive => "Exclusive",
            AccessMode::WaitForExclusive => "WaitForExclusive",
            AccessMode::ExclusiveWithFencing => "ExclusiveWithFencing",
        }
    }
}

/// Answers the client whose request succeeded. The topic calls it before it sends that client anything that rests on the
/// answer: some clients do not know their consumer before SUCCESS, ignore its CLOSE_CONSUMER, and wait for ever.
pub struct Welcome<T>(Option<Box<Say<T>>>);

type Say<T> = dyn FnOnce(&T) + Send + Sync;

impl<T> Welcome<T> {
    pub fn new(answer: impl FnOnce(&T) + Send + Sync + 'static) -> Self {
        Welcome(Some(Box::new(answer)))
    }

    pub(crate) fn say(self, answer: &T) {
        if let Some(say) = self.0 {
            say(answer);
        }
    }
}

/// Only the caller is answered.
impl<T> Default for Welcome<T> {
    fn default() -> Self {
        Welcome(None)
    }
}

/// The author of a producer's entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Origin {
    /// The entries are users' messages, or copies of them such as dead letters. All policies apply.
    User,
    /// The entries are the broker's own records, which it must be able to read. The encryption policy does not apply.
    Broker,
}

/// A producer that wants to publish.
pub struct AddProducer {
    pub key: ProducerKey,
    /// The front's own number, which comes back with the answer to a producer that waited for exclusive access.
    pub request_id: u64,
    /// `None` or empty: the topic makes one up.
    pub name: Option<String>,
    /// Rises by one at each reconnect of the client.
    pub epoch: u64,
    pub access_mode: AccessMode,
    /// Epoch this producer had before it reconnected.
    pub topic_epoch: Option<u64>,
    pub user_provided_name: bool,
    /// It will encrypt what it sends.
    pub encrypted: bool,
    pub metadata: BTreeMap<String, String>,
    /// Schema version to answer with; empty without schema.
    pub schema_version: Bytes,
    /// Durable subscription to create at the earliest position first.
    pub initial_subscription: Option<String>,
    pub client: Arc<dyn Client>,
    pub welcome: Welcome<ProducerReady>,
}

impl AddProducer {
    /// One among others, without a name or a schema.
    pub fn shared(key: ProducerKey, client: Arc<dyn Client>) -> Self {
        AddProducer {
            key,
            request_id: 0,
            name: None,
            epoch: 0,
            access_mode: AccessMode::Shared,
            topic_epoch: None,
            user_provided_name: false,
            encrypted: false,
            metadata: BTreeMap::new(),
            schema_version: Bytes::new(),
            initial_subscription: None,
            client,
            welcome: Welcome::default(),
        }
    }
}

/// What a producer that was let in is told.
#[derive(Clone, Debug)]
pub struct ProducerReady {
    pub name: String,
    /// −1: deduplication is off, the client numbers from 0.
    pub last_sequence_id: i64,
    pub topic_epoch: Option<u64>,
    pub schema_version: Bytes,
    /// False: waits for exclusive access; see [`AddProducer::request_id`].
    pub ready: bool,
}

/// A message, or a batch of them, whose checksum was verified.
pub struct Publish {
    pub key: ProducerKey,
    pub sequence_id: u64,
    pub highest_sequence_id: Option<u64>,
    pub is_chunk: bool,
    pub format: Format,
    /// From 0x0e01 to the end of the frame: stored and delivered unchanged.
    pub headers_and_payload: Bytes,
    /// The bytes' share of the publish budget; given back once the entry is durable or refused.
    pub ticket: Ticket,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SubscriptionType {
    Exclusive,
    Shared,
    Failover,
    KeyShared,
}

impl SubscriptionType {
    /// As the REST API spells it.
    pub fn name(self) -> &'static str {
        match self {
            SubscriptionType::Exclusive => "Exclusive",
            SubscriptionType::Shared => "Shared",
            SubscriptionType::Failover => "Failover",
            SubscriptionType::KeyShared => "Key_Shared",
        }
    }

    /// One consumer at a time receives.
    pub(crate) fn is_single(self) -> bool {
        matches!(self, SubscriptionType::Exclusive | SubscriptionType::Failover)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum InitialPosition {
    #[default]
    Latest,
    Earliest,
}

/// A message id as a place to start from: that entry is the first to be sent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StartPosition {
    Earliest,
    Latest,
    At {
        position: Position,
        /// Batch indexes to deliver of that entry (bit set = deliver); empty: all.
        ack_set: Vec<u64>,
    },
}

impl StartPosition {
    /// Of a message id as clients and tools write it: ledger −1 is the earliest. 'Latest' is decided by the ledger alone: some
    /// clients cannot send the full entry id.
    pub fn of_id(ledger_id: i64, entry_id: i64, ack_set: Vec<u64>) -> StartPosition {
        if ledger_id == i64::MAX {
            return StartPosition::Latest;
        }
        let entry_id = EntryId::from_wire(entry_id).unwrap_or(EntryId::ZERO);
        LedgerId::from_wire(ledger_id).map_or(StartPosition::Earliest, |ledger_id| StartPosition::At {
            position: Position { ledger_id, entry_id },
            ack_set,
        })
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeySharedPolicy {
    pub routing: Routing,
    /// Inclusive. With STICKY, what this consumer gets; of an Exclusive subscription it is all that is wanted.
    pub ranges: Vec<(u32, u32)>,
    pub out_of_order: bool,
}

impl Default for KeySharedPolicy {
    fn default() -> Self {
        KeySharedPolicy { routing: Routing::AutoSplit, ranges: Vec::new(), out_of_order: false }
    }
}

/// A consumer that wants to join a subscription.
pub struct Subscribe {
    pub key: ConsumerKey,
    pub subscription: String,
    pub kind: SubscriptionType,
    /// `None` or empty: the topic makes one up.
    pub consumer_name: Option<String>,
    pub priority: i32,
    /// False: a reader; its cursor lives in memory until its last consumer leaves.
    pub durable: bool,
    /// First entry to send; non-durable only.
    pub start: Option<StartPosition>,
    /// Start that long ago; first creation only.
    pub rollback: Option<Duration>,
    pub initial_position: InitialPosition,
    pub read_compacted: bool,
    pub key_shared: KeySharedPolicy,
    pub metadata: BTreeMap<String, String>,
    /// Stored when the subscription is created.
    pub properties: BTreeMap<String, String>,
    pub consumer_epoch: Option<u64>,
    /// A missing durable subscription may be created; otherwise `SubscriptionNotFound`.
    pub create_missing: bool,
    pub client: Arc<dyn Client>,
    pub welcome: Welcome<()>,
}

/// An acknowledged entry, or some messages of it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Acked {
    pub position: Position,
    /// Indexes of the batch that remain; empty: the whole entry is acknowledged.
    pub remaining: Vec<u64>,
    pub batch_size: Option<u32>,
}

/// What a consumer acknowledges.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Acks {
    /// Everything before the first of them as well; the others do not count.
    pub cumulative: bool,
    pub entries: Vec<Acked>,
}

/// Where a subscription is moved to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SeekTarget {
    Id(StartPosition),
    /// First entry published at or after it, in ms since 1970.
    PublishTime(u64),
}

impl SeekTarget {
    /// Clients count in signed numbers, and what lies before 1970 lies before every message.
    pub fn published_since(unix_ms: u64) -> Self {
        SeekTarget::PublishTime(u64::try_from(unix_ms.cast_signed()).unwrap_or(0))
    }
}

/// The last message that can be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LastMessageId {
    /// `None`: nothing readable; (−1, −1) on the wire.
    pub position: Option<Position>,
    /// Last index of a batch, −1 for a single message or nothing.
    pub batch_index: i32,
    pub partition: i32,
    /// Mark-delete position of the consumer's subscription; entry `None` = before the ledger's first.
    pub mark_delete: (LedgerId, Option<EntryId>),
}

/// An entry looked at by the admin API.
#[derive(Clone, Debug)]
pub struct PeekedEntry {
    pub position: Position,
    /// From 0x0e01 on.
    pub headers_and_payload: Bytes,
}

/// Why a topic is closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CloseReason {
    /// Moves elsewhere or leaves memory: clients reconnect.
    Unload,
    /// Leaves memory, unless a client is connected: then it is refused (`InUse`).
    Unused,
    /// Data and cursors are deleted too. Refused (`InUse`) with producers or consumers connected unless forced.
    Delete { force: bool },
    /// Data and cursors are deleted too, if the policies have a topic deleted that is unused for long: otherwise it is
    /// refused (`InUse`). `before`: how long it had been unused when it was loaded.
    Inactive { before: Duration },
    /// The process ends.
    Shutdown,
}

/// Names are shared between tables, stats and outgoing commands.
pub(crate) type Name = Arc<str>;

#[cfg(test)]
mod tests {
    use super::*;

    /// A reader that sought to "-1m" as a time went to the end, and got nothing.
    #[test]
    fn a_time_before_1970_is_the_beginning() {
        assert_eq!(SeekTarget::published_since((-60_i64).cast_unsigned()), SeekTarget::PublishTime(0));
        assert_eq!(SeekTarget::published_since(60), SeekTarget::PublishTime(60));
    }
}
