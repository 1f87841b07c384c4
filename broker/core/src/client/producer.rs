//! Defines the producer's interface.

use std::sync::Arc;

use bytes::Bytes;
use magnetar_broker_message::Format;
use magnetar_broker_topic::storage_quota::DEAD_LETTERS_PROPERTY;
use magnetar_broker_topic::transactions::Claim;
use magnetar_broker_topic::{ConnectionId, Handle, Origin};
use magnetar_common::budget::ByteBudget;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::ids::Position;
use tokio::sync::mpsc;

use super::attachment::{Attachment, Budget, Incarnation};
use super::following::FollowingProducer;
use super::{ClientError, Messaging};

/// The channel for a producer's events. Several producers may share one. It holds one event for each entry
/// that was sent, so the caller must keep reading it to bound its size.
pub(super) type Events = mpsc::UnboundedSender<ProducerEvent>;

/// An event that a producer reports to its caller.
#[derive(Debug)]
pub enum ProducerEvent {
    /// The result of one [`Producer::send`]. A producer reports its results in the order of the sends.
    Outcome { tag: u64, result: Result<Stored, ClientError> },
    /// The producer with this [`ProducerOptions::id`] has ended. All earlier sends have their outcome, and later ones fail.
    Closed { producer: u64 },
}

/// The receipt of a durable entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stored {
    /// The entry's position, or `None` if deduplication found that the topic already has the entry.
    pub position: Option<Position>,
    /// The index of the entry's first message. It is set only for an indexed topic of this broker.
    pub index: Option<u64>,
}

/// The relation of a producer's entries to the topic's schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntrySchema {
    /// The entries have no schema. A topic that enforces its schema rejects the producer.
    Absent,
    /// The schema policies were already applied: by [`Messaging::producer_schema`], or when the messages that these entries
    /// copy were published.
    Accepted,
}

/// The options of a producer of user messages.
#[derive(Clone, Debug)]
pub struct ProducerOptions {
    /// The id that the caller chose for the producer. It appears in statistics and in
    /// [`ProducerEvent::Closed`].
    pub id: u64,
    /// The format of all entries of the producer. The relay carries only Pulsar's format.
    pub format: Format,
    /// Whether all entries of the producer are encrypted. A topic that requires encryption also checks each
    /// entry.
    pub is_encrypted: bool,
    pub schema: EntrySchema,
    /// A durable subscription to create at the earliest position before the first send, even if the namespace
    /// does not allow subscription auto-creation.
    pub subscription: Option<String>,
    /// The client's address, for statistics.
    pub address: String,
    /// The client's protocol or library, for statistics.
    pub client_version: String,
    /// Whether the entries are dead letters, which may use the reserve of a storage quota.
    pub writes_dead_letters: bool,
}

impl ProducerOptions {
    /// Returns the properties with which the producer is added to its topic.
    pub(super) fn properties(&self) -> impl Iterator<Item = (String, String)> {
        self.writes_dead_letters.then(|| (DEAD_LETTERS_PROPERTY.to_owned(), "true".to_owned())).into_iter()
    }
}

/// The default options describe unencrypted entries in Pulsar's format without a schema.
impl Default for ProducerOptions {
    fn default() -> Self {
        ProducerOptions {
            id: 0,
            format: Format::Pulsar,
            is_encrypted: false,
            schema: EntrySchema::Absent,
            subscription: None,
            address: "broker".into(),
            client_version: String::new(),
            writes_dead_letters: false,
        }
    }
}

/// Appends entries to one topic in order, and reports each outcome in the same order.
///
/// Dropping the producer detaches it from the topic. Entries that have no outcome by then may or may not be
/// stored.
pub struct Producer(Kind);

enum Kind {
    Attached(Attachment),
    Following(FollowingProducer),
}

impl Producer {
    /// Opens a producer on a topic of any broker. The topic is created if its namespace allows auto-creation.
    ///
    /// The producer follows the topic: after a move or a broken connection it resends the entries without a
    /// receipt, in order. A planned move stores each entry once. After a crash or a broken connection those
    /// entries can be stored twice, or be stored although the topic rejects the second attempt. The producer
    /// closes if the topic rejects it, or after 30 s without progress.
    #[magnetar_common::boxed]
    pub async fn open(
        messaging: &Arc<Messaging>,
        topic: &TopicName,
        options: ProducerOptions,
        events: Events,
    ) -> Result<Producer, ClientError> {
        let following =
            FollowingProducer::open(Arc::clone(messaging), topic.clone(), options, events).await?;
        Ok(Producer(Kind::Following(following)))
    }

    /// Opens a producer on a loaded topic of this broker, for a client that looks topics up and resends by itself.
    /// The producer closes when the topic is unloaded.
    #[magnetar_common::boxed]
    pub async fn attach(
        messaging: &Arc<Messaging>,
        name: &TopicName,
        topic: Handle,
        options: &ProducerOptions,
        events: Events,
    ) -> Result<Producer, ClientError> {
        let attachment = Attachment::here(messaging, name, topic, options, Incarnation::default(), events);
        Ok(Producer(Kind::Attached(attachment.await?)))
    }

    /// Opens a producer of the broker's own records, such as a coordinator's state, on a loaded topic of this broker.
    /// Schema and encryption policies do not apply to it. No other client may use `connection`.
    #[magnetar_common::boxed]
    pub async fn internal(
        topic: Handle,
        connection: ConnectionId,
        format: Format,
        budget: ByteBudget,
        events: Events,
    ) -> Result<Producer, ClientError> {
        let options = ProducerOptions { format, ..ProducerOptions::default() };
        Self::with_budget(topic, connection, Origin::Broker, &options, budget, events).await
    }

    /// Opens a producer on a loaded topic without a check of the schema policies.
    pub(crate) async fn with_budget(
        topic: Handle,
        connection: ConnectionId,
        origin: Origin,
        options: &ProducerOptions,
        budget: ByteBudget,
        events: Events,
    ) -> Result<Producer, ClientError> {
        let budget = Budget::Given(budget);
        let attachment =
            Attachment::local(topic, connection, origin, budget, options, Incarnation::default(), events);
        Ok(Producer(Kind::Attached(attachment.await?)))
    }

    /// Sends an entry whose checksum has already been verified. One [`ProducerEvent::Outcome`] with this
    /// `tag` follows.
    ///
    /// Waits for memory budget, but not for the receipt. Cancel-safe: a cancelled call has sent nothing.
    pub async fn send(&mut self, tag: u64, entry: Bytes) {
        match &mut self.0 {
            Kind::Attached(attachment) => attachment.send(tag, entry).await,
            Kind::Following(following) => following.send(tag, entry).await,
        }
    }

    /// Sends an entry like [`Self::send`], as part of a transaction. The producer must come from [`Self::attach`].
    pub async fn send_in(&mut self, tag: u64, entry: Bytes, claim: Claim) {
        let Kind::Attached(attachment) = &mut self.0 else {
            panic!("only an attached producer can send in a transaction")
        };
        attachment.send_in(tag, entry, Some(claim)).await;
    }

    /// Detaches the producer from the topic. Unlike a drop, this guarantees that later requests do not find
    /// the producer on the topic.
    pub async fn close(self) {
        match self.0 {
            Kind::Attached(attachment) => attachment.close().await,
            Kind::Following(following) => following.close().await,
        }
    }
}
