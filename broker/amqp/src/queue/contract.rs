//! Defines what a queue and its clients say to each other. These values also travel between brokers, so a change
//! needs a new `Calls::LAYOUT`, and a default for the JSON of other releases.

use std::sync::Arc;

use bytes::Bytes;
use magnetar_broker_topic::accounts::Charge;
use magnetar_broker_topic::transactions::Claim;
use serde::{Deserialize, Serialize};

use crate::exception::Exception;
use crate::message::Message;

/// One attachment of a client to a queue. A client that attaches again gets a new serial.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LinkId {
    pub(crate) queue: u64,
    pub(crate) serial: u64,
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

/// The lowest id of a delivery. Brokers of release 6abd530 count from 1, and must not take a resumed id for one of theirs.
pub(crate) const FIRST_DELIVERY_ID: u64 = 1 << 52;

/// The place of a delivered message: the generation of its cursor, its ledger and entry, and its index and the size of
/// its batch. The size is 0 for a whole entry.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Lease(pub(super) u64, pub(super) u64, pub(super) u64, pub(super) u32, pub(super) u32);

/// The state that a client brings from its earlier link to the same queue.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Resumption {
    /// A random number that stays the same across the client's links. It is 0 if the client cannot resume.
    pub(crate) name: u64,
    /// The messages that the client holds or has yet to settle again, by their ids.
    pub(crate) held: Vec<(u64, Lease)>,
    /// The highest id that the client has received.
    pub(crate) last_id: u64,
    /// Number of [`Command::Resume`] that follow.
    pub(crate) consumers: usize,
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
    pub(crate) number: u64,
    #[serde(skip)]
    pub(crate) entry: Bytes,
    pub(crate) claim: Option<Box<Claim>>,
    /// Whether the entry may use the reserve of a storage quota. The command carries that between brokers.
    #[serde(skip)]
    pub(crate) is_dead_letter: bool,
}

impl Publish {
    pub(crate) fn to_command(&self) -> Command {
        if self.is_dead_letter { Command::DeadLetter(self.clone()) } else { Command::Publish(self.clone()) }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Settlement {
    Acknowledge,
    /// The message goes to the dead-letter exchange, if the queue has one.
    Reject,
    /// The message returns to its place, marked as redelivered.
    Requeue,
    /// The message returns to its place as it was, because the application has never seen it.
    Release,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ConsumerSpec {
    /// The consumer's id within its connection.
    pub(crate) id: u64,
    pub(crate) priority: i64,
    pub(crate) is_exclusive: bool,
    /// The start of a consumer that reads the topic's log and removes nothing.
    pub(crate) offset: Option<StreamOffset>,
    /// Whether the consumer has received a message. If the queue has a single active consumer, it is this one.
    #[serde(default)]
    pub(crate) was_active: bool,
    /// Whether the consumer has no prefetch limit.
    #[serde(default)]
    pub(crate) is_unlimited: bool,
    /// The consumer's own prefetch limit, or 0 if it has none or its channel has one too.
    #[serde(default)]
    pub(crate) prefetch: u32,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum StreamOffset {
    First,
    Last,
    Next,
    At(u64),
    /// The first message that was published at or after this time, in ms since 1970.
    Since(u64),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Request {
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
    Reply(Result<Reply, Exception>),
    /// The link has ended, and its open commands have no answer. Its messages are requeued unless the client resumes.
    Closed(Closed),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Outcome {
    /// The message is in the queue, and durable if the queue is.
    Stored,
    /// The queue's length limit has refused the message, or the queue does not exist.
    Dropped,
    /// The message may or may not be in the queue.
    Failed(Exception),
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
pub(crate) enum Reply {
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
pub(crate) struct Counts {
    pub(crate) ready: u64,
    pub(crate) unacknowledged: u64,
    pub(crate) consumers: u64,
    /// Number of messages that AMQP clients have published since the queue was loaded.
    pub(crate) published: u64,
    pub(crate) published_per_second: f64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Delivery {
    /// The id by which the client settles the message. In a stream it is the offset.
    pub(crate) id: u64,
    pub(crate) is_of_stream: bool,
    pub(crate) is_redelivered: bool,
    #[serde(default)]
    pub(crate) lease: Option<Lease>,
    /// Number of the link's settled messages that the queue is known to have taken note of.
    #[serde(default)]
    pub(crate) settled: u64,
    #[serde(skip)]
    pub(crate) message: Arc<Message>,
    /// The charge for the message while it is on its way to the connection.
    #[serde(skip)]
    pub(crate) _charge: Option<Box<Charge>>,
}

impl Reply {
    pub(crate) fn counts(self) -> Counts {
        match self {
            Reply::Counts(counts) => counts,
            _ => Counts::default(),
        }
    }
}
