//! What a topic says to whom is attached to it, in values of the domain.
//!
//! Each front of the broker implements [`Client`] for its connections, and [`super::in_process`] for the broker itself. A
//! topic must never know what becomes of a call: a frame, a line of a stream, or a value in a channel.

use std::any::{Any, TypeId};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use magnetar_broker_message::Entry;
use magnetar_proto::ids::Position;

use super::error::TopicError;
use super::request::ProducerReady;

/// Unique within the process, never used again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ConnectionId(pub u64);

impl fmt::Display for ConnectionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A producer or a consumer, by the number that its connection gave it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Attached {
    Producer(u64),
    Consumer(u64),
}

/// One connection. No call waits, and the client hears of them in their order.
pub trait Client: Send + Sync + 'static {
    fn connection(&self) -> ConnectionId;

    /// Its remote address, for stats.
    fn address(&self) -> &str;

    /// Name and version of the client library, for stats.
    fn version(&self) -> &str;

    /// A message is stored.
    fn receipt(&self, receipt: Receipt);

    /// A message is not stored, and will not be. What the producer sent after it is not affected.
    fn refuse(&self, producer_id: u64, sequence_id: u64, error: &TopicError);

    /// The end of a producer's wait for exclusive access; `request_id` is that of its [`super::AddProducer`].
    fn admit(&self, request_id: u64, outcome: Result<ProducerReady, TopicError>);

    /// What became of an acknowledgement whose client waits for the answer.
    fn acknowledged(&self, consumer_id: u64, request_id: u64, outcome: Result<(), AckError>);

    /// Whether more may be delivered. After a 'no' the connection calls [`super::Handle::writable`] as soon as there is room.
    fn takes_more(&self) -> bool;

    fn deliver(&self, delivery: Delivery);

    /// The way for many entries at once, where the client has one.
    fn runs(&self) -> Option<&dyn TakesRuns> {
        None
    }

    /// A consumer became the one that receives, or is it no more.
    fn set_active(&self, consumer_id: u64, is_active: bool);

    /// The topic was terminated, and the consumer's subscription has acknowledged everything.
    fn reached_end(&self, consumer_id: u64);

    /// The topic has let go of a producer or consumer, which comes back: to the broker `next` (`pulsar://host:port`), or by
    /// looking the topic up.
    fn detach(&self, attached: Attached, next: Option<&str>);
}

/// A message of a producer is stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Receipt {
    pub producer_id: u64,
    pub sequence_id: u64,
    pub highest_sequence_id: Option<u64>,
    /// `None`: it was there before, and nothing was appended.
    pub position: Option<Position>,
    /// Of its first message, in an indexed topic; of a repeated batch of Kafka's, that of then.
    pub index: Option<u64>,
}

/// An entry for one consumer.
#[derive(Debug)]
pub struct Delivery {
    pub consumer_id: u64,
    pub position: Position,
    /// From 0x0e01 on.
    pub bytes: Bytes,
    pub partition: Option<i32>,
    pub redelivery_count: u32,
    /// Batch indexes to be delivered; empty: all.
    pub ack_set: Vec<u64>,
    /// The latest epoch that the client told, where one consumer at a time receives.
    pub epoch: Option<u64>,
}

/// Why an acknowledgement is not known to be durable.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AckError {
    #[error("the consumer or its topic went before this was durable; acknowledge it again")]
    Gone,
    #[error("{0}")]
    NotDurable(String),
    #[error("{0}")]
    NotAllowed(String),
}

/// Whom neighbouring entries are encoded for, where none of them was sent before.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Addressee {
    /// Clients of one form take what is encoded for each other.
    pub form: TypeId,
    pub consumer_id: u64,
    pub epoch: Option<u64>,
    pub partition: Option<i32>,
}

/// Neighbouring entries in a client's form, made once for all consumers that are addressed alike. Only clients look into it.
#[derive(Clone, Debug)]
pub struct Encoded {
    pub form: Arc<dyn Any + Send + Sync>,
    /// What it takes of memory.
    pub bytes: usize,
}

/// Takes many entries at once.
pub trait TakesRuns {
    /// The type behind [`Encoded::form`].
    fn form(&self) -> TypeId;

    fn encode(&self, entries: &[&Entry], to: &Addressee) -> Encoded;

    /// Delivers those of the encoded entries, which were encoded by a client of the same form.
    fn deliver_run(&self, encoded: &Encoded, entries: Range<usize>);
}
