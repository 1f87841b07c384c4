//! Keeps the released interface through which a topic reaches its clients.

use std::sync::Arc;

use magnetar_broker_topic::{AckError, Attached, ConnectionId, Delivery, ProducerReady, Receipt, TakesRuns};

use super::{Adapter, Handle, TopicError, adapt, inner};

/// A client connection as seen by a topic. No method blocks, and the client receives the notifications in
/// call order.
pub trait Client: Send + Sync + 'static {
    fn connection(&self) -> ConnectionId;

    /// Returns the connection's remote address, for stats.
    fn address(&self) -> &str;

    /// Returns the name and version of the client library, for stats.
    fn version(&self) -> &str;

    /// Sends the receipt for a stored message.
    fn receipt(&self, receipt: Receipt);

    /// Reports that a message was rejected and will not be stored. The producer's later messages are not
    /// affected.
    fn refuse(&self, producer_id: u64, sequence_id: u64, error: &TopicError);

    /// Reports the outcome of a producer's wait for exclusive access. `request_id` is the one from its
    /// `super::AddProducer`.
    fn admit(&self, request_id: u64, outcome: Result<ProducerReady, TopicError>);

    /// Reports the outcome of an acknowledgement for which the client requested a response.
    fn acknowledged(&self, consumer_id: u64, request_id: u64, outcome: Result<(), AckError>);

    /// Returns whether the connection can accept more deliveries. After returning false, the connection calls
    /// `super::Handle::writable` as soon as it has capacity again.
    fn takes_more(&self) -> bool;

    fn deliver(&self, delivery: Delivery);

    /// Returns the interface for delivering many consecutive entries at once, if the client supports that.
    fn runs(&self) -> Option<&dyn TakesRuns> {
        None
    }

    /// Notifies a consumer that it has become, or has stopped being, the active consumer.
    fn set_active(&self, consumer_id: u64, is_active: bool);

    /// Notifies a consumer that the topic is terminated and that its subscription has acknowledged every
    /// entry.
    fn reached_end(&self, consumer_id: u64);

    /// Notifies a producer or consumer that the topic has disconnected it. The client reconnects to the
    /// broker `next` (`pulsar://host:port`) if one is given, and otherwise looks up the topic again.
    fn detach(&self, attached: Attached, next: Option<&str>);
}

impl inner::Client for Adapter<dyn Client> {
    fn connection(&self) -> ConnectionId {
        self.0.connection()
    }

    fn address(&self) -> &str {
        self.0.address()
    }

    fn version(&self) -> &str {
        self.0.version()
    }

    fn receipt(&self, receipt: Receipt) {
        self.0.receipt(receipt)
    }

    fn refuse(&self, producer_id: u64, sequence_id: u64, error: &inner::TopicError) {
        self.0.refuse(producer_id, sequence_id, &error.clone().into())
    }

    fn admit(&self, request_id: u64, outcome: Result<ProducerReady, inner::TopicError>) {
        self.0.admit(request_id, outcome.map_err(Into::into))
    }

    fn acknowledged(&self, consumer_id: u64, request_id: u64, outcome: Result<(), AckError>) {
        self.0.acknowledged(consumer_id, request_id, outcome)
    }

    fn takes_more(&self) -> bool {
        self.0.takes_more()
    }

    fn deliver(&self, delivery: Delivery) {
        self.0.deliver(delivery)
    }

    fn runs(&self) -> Option<&dyn TakesRuns> {
        self.0.runs()
    }

    fn set_active(&self, consumer_id: u64, is_active: bool) {
        self.0.set_active(consumer_id, is_active)
    }

    fn reached_end(&self, consumer_id: u64) {
        self.0.reached_end(consumer_id)
    }

    fn detach(&self, attached: Attached, next: Option<&str>) {
        self.0.detach(attached, next)
    }
}

impl Client for Adapter<dyn inner::Client> {
    fn connection(&self) -> ConnectionId {
        self.0.connection()
    }

    fn address(&self) -> &str {
        self.0.address()
    }

    fn version(&self) -> &str {
        self.0.version()
    }

    fn receipt(&self, receipt: Receipt) {
        self.0.receipt(receipt)
    }

    fn refuse(&self, producer_id: u64, sequence_id: u64, error: &TopicError) {
        self.0.refuse(producer_id, sequence_id, &error.clone().into())
    }

    fn admit(&self, request_id: u64, outcome: Result<ProducerReady, TopicError>) {
        self.0.admit(request_id, outcome.map_err(Into::into))
    }

    fn acknowledged(&self, consumer_id: u64, request_id: u64, outcome: Result<(), AckError>) {
        self.0.acknowledged(consumer_id, request_id, outcome)
    }

    fn takes_more(&self) -> bool {
        self.0.takes_more()
    }

    fn deliver(&self, delivery: Delivery) {
        self.0.deliver(delivery)
    }

    fn runs(&self) -> Option<&dyn TakesRuns> {
        self.0.runs()
    }

    fn set_active(&self, consumer_id: u64, is_active: bool) {
        self.0.set_active(consumer_id, is_active)
    }

    fn reached_end(&self, consumer_id: u64) {
        self.0.reached_end(consumer_id)
    }

    fn detach(&self, attached: Attached, next: Option<&str>) {
        self.0.detach(attached, next)
    }
}

/// A client that waits for its acknowledgement to become durable. Dropping the waiter sends the client an
/// error, because some clients block, and do not even reconnect, until they get a response.
pub struct AckWaiter(pub(super) inner::AckWaiter);

impl AckWaiter {
    /// Creates a waiter. `request_id` is chosen by the client and is returned in the response.
    pub fn new(client: Arc<dyn Client>, consumer_id: u64, request_id: u64) -> Self {
        inner::AckWaiter::new(adapt(client), consumer_id, request_id).into()
    }
}

impl From<inner::AckWaiter> for AckWaiter {
    fn from(current: inner::AckWaiter) -> Self {
        Self(current)
    }
}

impl From<AckWaiter> for inner::AckWaiter {
    fn from(released: AckWaiter) -> Self {
        released.0
    }
}

/// An event that a topic sends to an in-process client. Each variant corresponds to a method of `Client`.
#[derive(Debug)]
pub enum TopicEvent {
    Receipt(Receipt),
    Refused { producer_id: u64, sequence_id: u64, error: TopicError },
    Admitted { request_id: u64, outcome: Result<ProducerReady, TopicError> },
    Acknowledged { consumer_id: u64, request_id: u64, outcome: Result<(), AckError> },
    Delivered(Delivery),
    Active { consumer_id: u64, is_active: bool },
    ReachedEnd { consumer_id: u64 },
    Detached { attached: Attached, next: Option<String> },
}

impl From<inner::TopicEvent> for TopicEvent {
    fn from(current: inner::TopicEvent) -> Self {
        match current {
            inner::TopicEvent::Receipt(value) => Self::Receipt(value),
            inner::TopicEvent::Refused { producer_id, sequence_id, error } => {
                Self::Refused { producer_id, sequence_id, error: error.into() }
            }
            inner::TopicEvent::Admitted { request_id, outcome } => {
                Self::Admitted { request_id, outcome: outcome.map_err(Into::into) }
            }
            inner::TopicEvent::Acknowledged { consumer_id, request_id, outcome } => {
                Self::Acknowledged { consumer_id, request_id, outcome }
            }
            inner::TopicEvent::Delivered(value) => Self::Delivered(value),
            inner::TopicEvent::Active { consumer_id, is_active } => Self::Active { consumer_id, is_active },
            inner::TopicEvent::ReachedEnd { consumer_id } => Self::ReachedEnd { consumer_id },
            inner::TopicEvent::Detached { attached, next } => Self::Detached { attached, next },
        }
    }
}

/// An in-process connection from the broker to one of its topics. Dropping it removes its producers and
/// consumers from the topic.
pub struct InProcess {
    inner: inner::InProcess,
    topic: Handle,
}

impl InProcess {
    pub fn new(topic: Handle, connection: ConnectionId) -> Self {
        Self { inner: inner::InProcess::new(topic.0.clone(), connection), topic }
    }

    pub fn topic(&self) -> &Handle {
        &self.topic
    }

    pub fn client(&self) -> Arc<dyn Client> {
        adapt(self.inner.client())
    }

    /// Returns the bytes of the entries that were delivered and not yet received.
    pub fn queued_bytes(&self) -> usize {
        self.inner.queued_bytes()
    }

    /// Waits for the topic's next event. Cancel-safe.
    pub async fn next(&mut self) -> TopicEvent {
        self.inner.next().await.into()
    }

    /// Returns the topic's next event if one is already queued.
    pub fn try_next(&mut self) -> Option<TopicEvent> {
        self.inner.try_next().map(Into::into)
    }
}
