//! Holds the state of one relay connection: its queued frames, its pending requests, and its producers and
//! consumers.
//!
//! Commands can be queued before the connection is established. The task in `socket` connects, writes the
//! commands, and passes the responses back.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use magnetar_broker_topic::{Attached, TopicEvent};
use magnetar_common::budget::{ByteBudget, Ticket};
use magnetar_proto_pulsar::client::{self, Recipient, Session};
use magnetar_proto_pulsar::frame::MAX_MESSAGE_SIZE;
use magnetar_proto_pulsar::{Command, api};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::output::Output;
use super::wire;
use crate::client::ClientError;

/// Maximum size of queued commands beyond the connection's entry budget. Exceeding it means that the owner is
/// not reading, and closes the connection.
const COMMAND_BYTES_MAX: usize = 16 << 20;

/// A callback that receives the events of one producer or consumer from the owner's topic, in order. It must
/// not block.
pub(in crate::client) type Listener = Arc<dyn Fn(TopicEvent) + Send + Sync>;

/// `Attached::Producer` or `Attached::Consumer`.
type Kind = fn(u64) -> Attached;

type Reply = oneshot::Sender<Result<Command, ClientError>>;

pub(super) struct Connection {
    /// The owner's `host:port`.
    pub(super) address: String,
    /// Entries are charged to this budget until they have a receipt.
    pub(super) budget: ByteBudget,
    pub(super) is_quic: AtomicBool,
    state: Mutex<State>,
    /// Wakes the writer.
    queued: Notify,
}

#[derive(Default)]
struct State {
    output: Output,
    session: Session<Reply, (Kind, Listener), ClientError>,
    /// The maximum message size that the owner has announced.
    message_bytes_max: Option<usize>,
    is_magnetar: bool,
    /// Whether a producer or consumer has joined since the last call of [`Connection::close_if_unused`].
    was_used: bool,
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
            state: Mutex::default(),
            queued: Notify::new(),
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().session.check_open().is_err()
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
    pub(super) fn join(self: Arc<Self>, kind: Kind, listener: Listener) -> Result<Member, ClientError> {
        let mut state = self.state.lock();
        let id = state.session.join((kind, listener))?;
        state.was_used = true;
        drop(state);
        Ok(Member { connection: self, id, attached: Some(kind(id)) })
    }

    /// Sends the command that `command` builds from a request id, and returns the response.
    pub(super) async fn request(&self, command: impl FnOnce(u64) -> Command) -> Result<Command, ClientError> {
        let (reply, answer) = oneshot::channel();
        let request_id = self.state.lock().session.begin_request(reply)?;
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
        if state.session.check_open().is_err() {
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
                state.session.check_open()?;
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

    /// Passes a command from the owner to its request, producer or consumer, after releasing the lock.
    pub(super) fn on_command(&self, command: Command, payload: Option<Bytes>) {
        let mut state = self.state.lock();
        match state.session.route(&command) {
            Some(Recipient::Request(reply)) => {
                drop(state);
                // The caller may have been cancelled.
                let _ = reply.send(wire::to_response(command));
            }
            Some(Recipient::Member((_, listener))) => {
                let listener = Arc::clone(listener);
                drop(state);
                if let Some(event) = wire::to_event(command, payload) {
                    listener(event);
                }
            }
            None => {}
        }
    }

    /// Closes the connection if it has had no producer or consumer since the previous call. Also removes
    /// cancelled requests.
    pub(super) fn close_if_unused(&self) {
        let mut state = self.state.lock();
        state.session.remove_cancelled(Reply::is_closed);
        let is_used = state.session.has_members();
        let was_used = std::mem::replace(&mut state.was_used, is_used);
        drop(state);
        if !is_used && !was_used {
            self.close(self.unreachable("the idle connection was closed"));
        }
    }

    /// Fails the open requests and detaches all producers and consumers. Only the first call has an effect.
    pub(super) fn close(&self, error: ClientError) {
        let mut state = self.state.lock();
        let (requests, members) = state.session.close(error.clone());
        let _unsent = std::mem::take(&mut state.output);
        state.message_bytes_max = None;
        state.is_magnetar = false;
        drop(state);
        self.queued.notify_one();
        for reply in requests.into_values() {
            // The caller may have been cancelled.
            let _ = reply.send(Err(error.clone()));
        }
        for (id, (kind, listener)) in members {
            listener(TopicEvent::Detached { attached: kind(id), next: None });
        }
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
        let mut state = self.connection.state.lock();
        let _listener = state.session.leave(self.id);
        let request_id = state.session.next_id();
        drop(state);
        if let (Some(attached), Ok(request_id)) = (self.attached, request_id) {
            self.connection.send(close_command(attached, request_id));
        }
    }
}

fn close_command(attached: Attached, request_id: u64) -> Command {
    match attached {
        Attached::Producer(id) => client::close_producer(id, request_id),
        Attached::Consumer(id) => client::close_consumer(id, request_id),
    }
}
