//! Holds the state of one relay connection: its queued frames, its pending requests, and its producers and
//! consumers.
//!
//! Commands can be queued before the connection is established. The task in `socket` connects, writes the
//! commands, and passes the responses back.

use std::collections::HashMap;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use magnetar_broker_topic::{Attached, TopicEvent};
use magnetar_common::budget::{ByteBudget, Ticket};
use magnetar_proto_pulsar::frame::MAX_MESSAGE_SIZE;
use magnetar_proto_pulsar::{Command, api};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::output::Output;
use crate::client::ClientError;

/// Maximum size of queued commands beyond the connection's entry budget. Exceeding it means that the owner is
/// not reading, and closes the connection.
const COMMAND_BYTES_MAX: usize = 16 << 20;

/// A callback that receives the events of one producer or consumer from the owner's topic, in order. It must
/// not block.
pub(in crate::client) type Listener = Arc<dyn Fn(TopicEvent) + Send + Sync>;

type Reply = oneshot::Sender<Result<Command, ClientError>>;

pub(super) struct Connection {
    /// The owner's `host:port`.
    pub(super) address: String,
    /// Entries are charged to this budget until they have a receipt.
    pub(super) budget: ByteBudget,
    pub(super) is_quic: AtomicBool,
    /// The next id. Requests, producers and consumers share one sequence of ids.
    next_id: AtomicU64,
    state: Mutex<State>,
    /// Wakes the writer.
    queued: Notify,
}

#[derive(Default)]
struct State {
    output: Output,
    requests: HashMap<u64, Reply>,
    members: HashMap<u64, (Attached, Listener)>,
    /// The maximum message size that the owner has announced.
    message_bytes_max: Option<usize>,
    is_magnetar: bool,
    /// Whether a producer or consumer has joined since the last call of [`Connection::close_if_unused`].
    was_used: bool,
    /// The reason why the connection is closed.
    failure: Option<ClientError>,
}

/// A producer or consumer on a connection. Dropping it closes that producer or consumer at the owner.
pub(super) struct Member {
    pub(super) connection: Arc<Connection>,
    pub(super) id: u64,
    /// The producer or consumer to close, or `None` once the close command has been sent.
    attached: Option<Attached>,
}

impl Connection {
    pub(super) fn new(address: String, budget_bytes: usize) -> Self {
        Connection {
            address,
            budget: ByteBudget::new(budget_bytes),
            is_quic: AtomicBool::new(false),
            next_id: AtomicU64::new(0),
            state: Mutex::default(),
            queued: Notify::new(),
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().failure.is_some()
    }

    pub(super) fn message_bytes_max(&self) -> usize {
        self.state.lock().message_bytes_max.unwrap_or(MAX_MESSAGE_SIZE)
    }

    pub(super) fn is_magnetar(&self) -> bool {
        self.state.lock().is_magnetar
    }

    pub(super) fn unreachable(&self, reason: impl Display) -> ClientError {
        ClientError::Unreachable { address: self.address.clone(), reason: reason.to_string() }
    }

    /// Adds a producer or consumer. Its listener receives `Detached` when the connection closes.
    pub(super) fn join(
        self: Arc<Self>,
        kind: fn(u64) -> Attached,
        listener: Listener,
    ) -> Result<Member, ClientError> {
        let id = self.next_id();
        let mut state = self.state.lock();
        if let Some(failure) = &state.failure {
            return Err(failure.clone());
        }
        state.members.insert(id, (kind(id), listener));
        state.was_used = true;
        drop(state);
        Ok(Member { connection: self, id, attached: Some(kind(id)) })
    }

    /// Sends the command that `command` builds from a request id, and returns the response.
    pub(super) async fn request(&self, command: impl FnOnce(u64) -> Command) -> Result<Command, ClientError> {
        let request_id = self.next_id();
        let (reply, answer) = oneshot::channel();
        {
            let mut state = self.state.lock();
            if let Some(failure) = &state.failure {
                return Err(failure.clone());
            }
            state.requests.insert(request_id, reply);
        }
        self.send(command(request_id));
        answer.await.unwrap_or(Err(ClientError::Detached))
    }

    /// Queues a command. A closed connection drops it.
    pub(super) fn send(&self, command: Command) {
        self.queue(|output| output.push(command));
    }

    pub(super) fn send_entry(&self, command: Command, entry: Bytes, ticket: Arc<Ticket>) {
        self.queue(|output| output.push_entry(command, entry, ticket));
    }

    fn queue(&self, push: impl FnOnce(&mut Output)) {
        let mut state = self.state.lock();
        if state.failure.is_some() {
            return;
        }
        let queued_bytes = state.output.buffered_bytes();
        push(&mut state.output);
        drop(state);
        if queued_bytes == 0 {
            self.queued.notify_one();
        } else if queued_bytes > self.budget.limit() + COMMAND_BYTES_MAX {
            self.close(self.unreachable("the broker has stopped reading from the connection"));
        }
    }

    /// Waits for queued frames and swaps them into `empty`. Fails once the connection is closed.
    pub(super) async fn take_output(&self, empty: &mut Output) -> Result<(), ClientError> {
        loop {
            {
                let mut state = self.state.lock();
                if let Some(failure) = &state.failure {
                    return Err(failure.clone());
                }
                if state.output.buffered_bytes() > 0 {
                    std::mem::swap(&mut state.output, empty);
                    return Ok(());
                }
            }
            self.queued.notified().await;
        }
    }

    pub(super) fn on_connected(&self, connected: &api::CommandConnected) {
        let mut state = self.state.lock();
        state.is_magnetar = connected.server_version.starts_with("Magnetar ");
        state.message_bytes_max = connected.max_message_size.and_then(|max| max.try_into().ok());
    }

    pub(super) fn on_response(&self, request_id: u64, answer: Result<Command, ClientError>) {
        let reply = self.state.lock().requests.remove(&request_id);
        if let Some(reply) = reply {
            // The caller may have been cancelled.
            let _ = reply.send(answer);
        }
    }

    pub(super) fn on_event(&self, member: u64, event: TopicEvent) {
        let listener = self.state.lock().members.get(&member).map(|(_, listener)| Arc::clone(listener));
        if let Some(listener) = listener {
            listener(event);
        }
    }

    /// Closes the connection if it has had no producer or consumer since the previous call. Also removes
    /// cancelled requests.
    pub(super) fn close_if_unused(&self) {
        let mut state = self.state.lock();
        state.requests.retain(|_, reply| !reply.is_closed());
        let is_used = !state.members.is_empty();
        let was_used = std::mem::replace(&mut state.was_used, is_used);
        drop(state);
        if !is_used && !was_used {
            self.close(self.unreachable("the idle connection was closed"));
        }
    }

    /// Fails the open requests and detaches all producers and consumers. Only the first call has an effect.
    pub(super) fn close(&self, error: ClientError) {
        let mut state = self.state.lock();
        if state.failure.is_some() {
            return;
        }
        let before =
            std::mem::replace(&mut *state, State { failure: Some(error.clone()), ..State::default() });
        drop(state);
        self.queued.notify_one();
        for reply in before.requests.into_values() {
            // The caller may have been cancelled.
            let _ = reply.send(Err(error.clone()));
        }
        for (attached, listener) in before.members.into_values() {
            listener(TopicEvent::Detached { attached, next: None });
        }
    }

    fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }
}

impl Member {
    /// Returns when the owner has removed the producer or consumer, or the connection has closed.
    pub(super) async fn close(mut self) {
        if let Some(attached) = self.attached.take() {
            // An error can be ignored, because the owner then drops the producer or consumer together with
            // the connection.
            let _ = self.connection.request(|request_id| close_command(attached, request_id)).await;
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let removed = self.connection.state.lock().members.remove(&self.id);
        if let Some(attached) = self.attached.filter(|_| removed.is_some()) {
            self.connection.send(close_command(attached, self.connection.next_id()));
        }
    }
}

fn close_command(attached: Attached, request_id: u64) -> Command {
    match attached {
        Attached::Producer(producer_id) => {
            api::CommandCloseProducer { producer_id, request_id, ..Default::default() }.into()
        }
        Attached::Consumer(consumer_id) => {
            api::CommandCloseConsumer { consumer_id, request_id, ..Default::default() }.into()
        }
    }
}
