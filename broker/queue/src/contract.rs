//! Defines what a queue and its clients say to each other. These values also travel between brokers, so a change
//! needs a new `Calls::LAYOUT`, and a default for the JSON of other releases.

use std::sync::Arc;

use bytes::Bytes;
use magnetar_broker_topic::accounts::{Charge, LARGE_MESSAGE_BYTES};
use magnetar_broker_topic::dispatch::{MessageId, Part};
use magnetar_broker_topic::transactions::Claim;
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use serde::{Deserialize, Serialize};

use crate::error::QueueError;
use crate::neutral::Form;
use crate::schedules::ScheduleOrder;

/// The memory that is counted for a message besides its bytes.
const MESSAGE_COST_BYTES: usize = 512;

/// A message in the form in which its protocol delivers it. The layer reads only the sizes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Message {
    /// The name to which the message was published, and the key by which it was routed. Each has at most 255 bytes.
    pub destination: String,
    pub routing_key: String,
    pub properties: Bytes,
    pub body: Bytes,
}

impl Message {
    /// Returns the message's memory. The body keeps its entry alive, which has the names and the properties again.
    pub fn cost(&self) -> usize {
        let names = self.destination.len() + self.routing_key.len();
        MESSAGE_COST_BYTES + 2 * names + 3 * self.properties.len() + self.body.len()
    }
}

/// One attachment of a client to a queue. A client that attaches again gets a new serial.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LinkId {
    pub queue: u64,
    pub serial: u64,
}

/// The way on which a client receives the events of one link. Each event answers a command or uses credit, which
/// bounds their number.
#[derive(Clone)]
pub(crate) struct Sink(Arc<dyn Fn(Event) + Send + Sync>);

impl Sink {
    pub(crate) fn new(send: impl Fn(Event) + Send + Sync + 'static) -> Sink {
        Sink(Arc::new(send))
    }

    pub(crate) fn send(&self, event: Event) {
        (self.0)(event);
    }
}

/// The lowest id of a delivery.
pub(crate) const FIRST_DELIVERY_ID: u64 = 1 << 52;

/// The place of a delivered message: the generation of its cursor, its ledger and entry, and its index and the size of
/// its batch. The size is 0 for a whole entry.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Lease(u64, u64, u64, u32, u32);

impl Lease {
    pub(crate) fn new(generation: u64, message: MessageId) -> Lease {
        let Part { index, size } = message.part.unwrap_or(Part { index: 0, size: 0 });
        Lease(generation, message.position.ledger_id.0, message.position.entry_id.0, index, size)
    }

    /// Returns the place from which a reader misses no later message. It repeats the start of a batch that has more.
    pub(crate) fn next_place(self) -> Place {
        let Lease(_, ledger, entry, index, size) = self;
        Place { ledger, entry: entry + u64::from(index + 1 >= size) }
    }

    /// Returns the message, unless the cursor was reset since it was delivered.
    pub(crate) fn message(self, current_generation: u64) -> Option<MessageId> {
        let Lease(generation, ledger, entry, index, size) = self;
        let position = Position::new(LedgerId(ledger), EntryId(entry));
        let part = (index < size).then_some(Part { index, size });
        (generation == current_generation).then_some(MessageId { position, part })
    }
}

/// A position in a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Place {
    pub ledger: u64,
    pub entry: u64,
}

impl From<Place> for Position {
    fn from(place: Place) -> Position {
        Position::new(LedgerId(place.ledger), EntryId(place.entry))
    }
}

/// The state that a client brings from its earlier link to the same queue.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Resumption {
    /// A random number that stays the same across the client's links. It is 0 if the client cannot resume.
    pub name: u64,
    /// The messages that the client holds or has yet to settle again, by their ids.
    pub held: Vec<(u64, Lease)>,
    /// The highest id that the client has received.
    pub last_id: u64,
    /// Number of [`Command::Resume`] that follow.
    pub consumers: usize,
    #[serde(default)]
    pub form: Form,
    /// The place at which a subscription that is not durable goes on.
    #[serde(default)]
    pub place: Option<Place>,
}

/// A command from a client. The queue handles the commands of one link in order.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    /// Answered with [`Event::Published`].
    Publish(Publish),
    /// Allows `total` deliveries to a consumer since it joined. Later deliveries carry `epoch`.
    Credit {
        consumer: u64,
        total: u64,
        epoch: u32,
    },
    Settle {
        messages: Vec<u64>,
        how: Settlement,
        /// The client's reason for a rejection, which the dead letters show.
        #[serde(default)]
        cause: Option<String>,
    },
    /// Adds a consumer again after its queue has moved. A refusal is reported as [`Event::Cancelled`].
    Resume(ConsumerSpec),
    Cancel {
        consumer: u64,
    },
    /// Answered with [`Event::Reply`], after the link's earlier publishes are in the queue. A link has at most one open request.
    Request(Request),
    /// Works like [`Self::Publish`]. It is sent only in a cluster with storage quotas, all of whose brokers know it.
    DeadLetter(Publish),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Publish {
    pub number: u64,
    #[serde(skip)]
    pub entry: Bytes,
    pub claim: Option<Box<Claim>>,
    /// Whether the entry may use the reserve of a storage quota. The command carries that between brokers.
    #[serde(skip)]
    pub is_dead_letter: bool,
    #[serde(default)]
    pub attempt: Attempt,
}

/// The state of a publish, which says whether its message may be stored already.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Attempt {
    /// The message has neither an id nor a serial, so an equal one is another message.
    #[default]
    Anonymous,
    First,
    /// The message may be stored already, and is then not stored again.
    Repeated,
}

impl Publish {
    pub(crate) fn of(entry: Bytes) -> Publish {
        Publish { number: 0, entry, claim: None, is_dead_letter: false, attempt: Attempt::Anonymous }
    }

    pub(crate) fn to_command(&self) -> Command {
        if self.is_dead_letter { Command::DeadLetter(self.clone()) } else { Command::Publish(self.clone()) }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Settlement {
    Acknowledge,
    /// The message becomes a dead letter, if the queue has a target for those.
    Reject,
    /// The message returns to its place, marked as redelivered, and the attempt counts as failed.
    Requeue,
    /// The message returns to its place as it was, because the application has never seen it.
    Release,
    /// The message returns to its place, marked as redelivered, but no attempt has failed.
    Interrupt,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ConsumerSpec {
    /// The consumer's id within its connection.
    pub id: u64,
    pub priority: i64,
    /// Whether the consumer refuses to share the queue, and keeps later consumers out.
    pub is_exclusive: bool,
    /// The start of a consumer that reads the topic's log and removes nothing.
    pub offset: Option<StreamOffset>,
    /// Whether the consumer has received a message. If the queue has a single active consumer, it is this one.
    #[serde(default)]
    pub was_active: bool,
    /// Whether the consumer has no prefetch limit.
    #[serde(default)]
    pub is_unlimited: bool,
    /// The consumer's own prefetch limit, or 0 if it has none or its channel has one too.
    #[serde(default)]
    pub prefetch: u32,
    /// The selector in JMS's dialect. An older broker ignores this and the following fields.
    #[serde(default)]
    pub selector: Option<String>,
    /// Whether the consumer gets all messages while it is the first such consumer. The others wait until it leaves.
    #[serde(default)]
    pub takes_all: bool,
    /// Whether the consumer only lists the messages that the queue has, and is cancelled after the last one.
    #[serde(default)]
    pub is_browser: bool,
    /// The last message that a browser has received.
    #[serde(default)]
    pub browsed: Option<Lease>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum StreamOffset {
    First,
    Last,
    Next,
    At(u64),
    /// The first message that was published at or after this time, in ms since 1970.
    Since(u64),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Replies with [`Reply::Counts`]. A use postpones the expiry of the queue.
    Count { is_use: bool },
    /// Replies with [`Reply::Message`].
    Get,
    /// Replies with [`Reply::Consuming`]. The consumer starts without credit.
    Consume(ConsumerSpec),
    /// Replies with [`Reply::Counts`], as they were before.
    Purge,
    /// Replies with [`Reply::Counts`], as they were before.
    Delete { only_if_unused: bool, only_if_empty: bool },
    /// Hands delivered messages to a transaction. They are delivered again if it aborts. Replies with [`Reply::Done`].
    AcknowledgeIn { messages: Vec<u64>, claim: Box<Claim> },
    /// Lists, cancels or resumes the messages of a schedule log. Replies with [`Reply::Done`] when that is complete.
    Schedules(Box<ScheduleOrder>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Event {
    Published {
        number: u64,
        outcome: Outcome,
    },
    Delivered {
        consumer: u64,
        epoch: u32,
        delivery: Delivery,
    },
    Cancelled {
        consumer: u64,
    },
    Reply(Result<Reply, QueueError>),
    /// The link has ended, and its open commands have no answer. Its messages are requeued unless the client resumes.
    Closed(Closed),
    /// A subscription that is not durable has started at this place.
    Started(Place),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The message is in the queue, and durable if the queue is.
    Stored,
    /// The queue's length limit has refused the message, or the queue does not exist.
    Dropped,
    /// The message may or may not be in the queue.
    Failed(QueueError),
    /// The queue was in memory, and has ended with all its messages. No broker sends this to another.
    QueueEnded,
}

#[derive(Clone, Debug, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum Closed {
    /// The queue has moved or is unavailable.
    #[error("{0}")]
    Retry(String),
    /// The queue's broker does not respond to this one. No broker sends this to another.
    #[error("{0}")]
    Unreachable(String),
    /// A client or the queue's own rules have deleted the queue.
    #[error("the queue was deleted")]
    Deleted,
    /// The queue has ended in another way, for example with the broker that had it in memory.
    #[error("the queue does not exist")]
    Missing,
    /// The queue cannot have a topic.
    #[error("{0}")]
    Refused(String),
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Reply {
    Counts(Counts),
    Message {
        delivery: Option<Delivery>,
        left: u64,
    },
    /// `offset` is the first offset for the consumer of a stream.
    Consuming {
        offset: Option<u64>,
    },
    Done,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Counts {
    pub ready: u64,
    /// The size of the ready messages, which only a queue with a limit in bytes counts. The previous release omits it.
    #[serde(default)]
    pub ready_bytes: Option<u64>,
    pub unacknowledged: u64,
    pub consumers: u64,
    /// Number of messages that clients have published since the queue was loaded.
    pub published: u64,
    pub published_per_second: f64,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Delivery {
    /// The id by which the client settles the message. In a stream it is the offset.
    pub id: u64,
    /// Whether the message stays in its queue and needs no settlement, because a stream's consumer or a browser gets it.
    #[serde(rename = "is_of_stream")]
    pub is_copy: bool,
    pub is_redelivered: bool,
    #[serde(default)]
    pub(crate) lease: Option<Lease>,
    /// Number of the link's settled messages that the queue is known to have taken note of.
    #[serde(default)]
    pub(crate) settled: u64,
    #[serde(skip)]
    pub message: Box<Message>,
    /// The charge for the message while it is on its way to the connection.
    #[serde(skip)]
    pub(crate) _charge: Option<Box<Charge>>,
}

impl Delivery {
    /// Returns whether this is a large message from another broker, for which this one has not found room yet.
    pub fn needs_room(&self) -> bool {
        self._charge.is_none() && self.message.cost() > LARGE_MESSAGE_BYTES
    }

    /// Returns the position of the message's entry and its index there, unless a stream delivers it.
    pub fn place(&self) -> Option<(Position, u32)> {
        let Lease(_, ledger, entry, index, _) = self.lease?;
        Some((Place { ledger, entry }.into(), index))
    }
}

impl Reply {
    pub fn counts(self) -> Counts {
        match self {
            Reply::Counts(counts) => counts,
            _ => Counts::default(),
        }
    }
}
