//! Keeps the released send queue of a Pulsar connection.

use std::any::TypeId;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use magnetar_broker_core::service;
use magnetar_broker_message::Entry;
use magnetar_broker_pulsar::outbound::ClientInfo;
use magnetar_broker_topic::{
    AckError, Addressee, Attached, ConnectionId, Delivery, Encoded, ProducerReady, Receipt, TakesRuns,
};
use magnetar_common::clock::SharedClock;
use magnetar_proto::pulsar::Command;

use super::{Client, TopicError, adapt, inner};

/// A handle to a connection's send queue. Cheap to clone; all clones refer to the same connection. Sending to
/// a closed connection does nothing.
#[derive(Clone)]
pub struct Outbound(Connection);

impl Outbound {
    pub fn send(&self, command: Command) {
        self.0.send(command);
    }

    pub fn send_with_payload(&self, command: Command, payload: Bytes) {
        self.0.send_with_payload(command, payload);
    }

    pub fn is_writable(&self) -> bool {
        self.0.is_writable()
    }

    pub fn queued_bytes(&self) -> usize {
        self.0.queued_bytes()
    }

    pub fn close(&self) {
        self.0.close()
    }

    pub fn abort(&self) {
        self.0.abort()
    }

    pub fn is_closed(&self) -> bool {
        self.0.is_closed()
    }

    pub fn connection(&self) -> ConnectionId {
        self.0.id()
    }

    pub fn client(&self) -> &ClientInfo {
        self.0.client()
    }

    /// Creates a send queue that has no writer yet. `address` is the client's address.
    pub fn new(connection: ConnectionId, address: impl Into<String>) -> Self {
        Self(Connection(inner::Outbound::new(connection, address)))
    }

    /// Returns this connection as the `Client` through which topics send.
    pub fn client_of_topics(&self) -> Arc<dyn Client> {
        adapt(self.0.0.client_of_topics())
    }
}

impl std::ops::Deref for Outbound {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.0
    }
}

impl std::fmt::Debug for Outbound {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.0.fmt(f)
    }
}

/// The connection state that all clones of an `Outbound` share.
#[derive(Clone)]
pub struct Connection(inner::Outbound);

impl Connection {
    /// Queues a command without a payload.
    pub fn send(&self, command: Command) {
        self.0.send(command.into())
    }

    /// Queues a command with a payload. The payload is written unchanged after the command, and is copied
    /// only if it is small.
    pub fn send_with_payload(&self, command: Command, payload: Bytes) {
        self.0.send_with_payload(command.into(), payload)
    }

    /// Returns whether more messages may be dispatched. After this has returned false, the connection calls
    /// `Handle::writable` on the topics that it consumes from as soon as the queue has drained.
    pub fn is_writable(&self) -> bool {
        self.0.is_writable()
    }

    /// Returns the number of bytes that are queued and not yet written.
    pub fn queued_bytes(&self) -> usize {
        self.0.queued_bytes()
    }

    /// Closes the connection after the queued frames have been written. Idempotent.
    pub fn close(&self) {
        self.0.close()
    }

    /// Closes the connection immediately and discards the queued frames. Idempotent.
    pub fn abort(&self) {
        self.0.abort()
    }

    /// Returns whether the connection is closing or closed.
    pub fn is_closed(&self) -> bool {
        self.0.is_closed()
    }

    pub fn id(&self) -> ConnectionId {
        self.0.id()
    }

    pub fn client(&self) -> &ClientInfo {
        self.0.client()
    }
}

impl Client for Connection {
    fn connection(&self) -> ConnectionId {
        inner::Client::connection(&*self.0)
    }

    fn address(&self) -> &str {
        inner::Client::address(&*self.0)
    }

    fn version(&self) -> &str {
        inner::Client::version(&*self.0)
    }

    fn receipt(&self, receipt: Receipt) {
        inner::Client::receipt(&*self.0, receipt)
    }

    fn refuse(&self, producer_id: u64, sequence_id: u64, error: &TopicError) {
        inner::Client::refuse(&*self.0, producer_id, sequence_id, &error.clone().into())
    }

    fn admit(&self, request_id: u64, outcome: Result<ProducerReady, TopicError>) {
        inner::Client::admit(&*self.0, request_id, outcome.map_err(Into::into))
    }

    fn acknowledged(&self, consumer_id: u64, request_id: u64, outcome: Result<(), AckError>) {
        inner::Client::acknowledged(&*self.0, consumer_id, request_id, outcome)
    }

    fn takes_more(&self) -> bool {
        inner::Client::takes_more(&*self.0)
    }

    fn deliver(&self, delivery: Delivery) {
        inner::Client::deliver(&*self.0, delivery)
    }

    fn runs(&self) -> Option<&dyn TakesRuns> {
        inner::Client::runs(&*self.0)
    }

    fn set_active(&self, consumer_id: u64, is_active: bool) {
        inner::Client::set_active(&*self.0, consumer_id, is_active)
    }

    fn reached_end(&self, consumer_id: u64) {
        inner::Client::reached_end(&*self.0, consumer_id)
    }

    fn detach(&self, attached: Attached, next: Option<&str>) {
        inner::Client::detach(&*self.0, attached, next)
    }
}

impl TakesRuns for Connection {
    fn form(&self) -> TypeId {
        self.0.form()
    }

    fn encode(&self, entries: &[&Entry], to: &Addressee) -> Encoded {
        self.0.encode(entries, to)
    }

    fn deliver_run(&self, encoded: &Encoded, entries: Range<usize>) {
        self.0.deliver_run(encoded, entries);
    }
}

impl service::Connection for Outbound {
    fn close(&self) {
        service::Connection::close(&self.0.0);
    }

    fn abort(&self) {
        service::Connection::abort(&self.0.0);
    }

    fn is_gone<'a>(&'a self, clock: &'a SharedClock, timeout: Duration) -> BoxFuture<'a, bool> {
        service::Connection::is_gone(&self.0.0, clock, timeout)
    }
}
