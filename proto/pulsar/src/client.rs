//! Implements the client side of a connection without IO: ids, pending requests, the routing of incoming
//! commands, and the commands that every client sends.
//!
//! The broker's relay and the command line's client use it. It must never know how a connection is driven: sockets,
//! timers, channels and error texts belong to the caller.

use std::collections::HashMap;

use bytes::Bytes;

use crate::api::command_ack::AckType;
use crate::{Command, api};

/// The newest protocol version. The broker replies with the lower of this and its own version.
pub const PROTOCOL_VERSION: i32 = 21;

/// The state of one connection. `R` receives the response to a request, `M` receives the commands for a member (a
/// producer or consumer), and `E` is the reason for closing.
pub struct Session<R, M, E> {
    /// The id that was assigned last. Requests and members share one sequence of ids, which starts at 1.
    last_id: u64,
    requests: HashMap<u64, R>,
    members: HashMap<u64, M>,
    failure: Option<E>,
}

/// The receiver of an incoming command.
#[derive(Debug, PartialEq)]
pub enum Recipient<'a, R, M> {
    /// The command is the response to this request, which is no longer pending.
    Request(R),
    Member(&'a M),
}

impl<R, M, E> Default for Session<R, M, E> {
    fn default() -> Self {
        Session { last_id: 0, requests: HashMap::new(), members: HashMap::new(), failure: None }
    }
}

impl<R, M, E: Clone> Session<R, M, E> {
    /// Fails with the reason for closing once the session is closed.
    pub fn check_open(&self) -> Result<(), E> {
        self.failure.clone().map_or(Ok(()), Err)
    }

    /// Returns a new id. A closed session assigns none, so that nothing can wait on it.
    pub fn next_id(&mut self) -> Result<u64, E> {
        self.check_open()?;
        self.last_id += 1;
        Ok(self.last_id)
    }

    /// Adds a pending request, and returns its id.
    pub fn begin_request(&mut self, reply: R) -> Result<u64, E> {
        let id = self.next_id()?;
        self.requests.insert(id, reply);
        Ok(id)
    }

    pub fn end_request(&mut self, id: u64) -> Option<R> {
        self.requests.remove(&id)
    }

    pub fn remove_cancelled(&mut self, is_cancelled: impl Fn(&R) -> bool) {
        self.requests.retain(|_, reply| !is_cancelled(reply));
    }

    /// Adds a producer or consumer, and returns its id.
    pub fn join(&mut self, member: M) -> Result<u64, E> {
        let id = self.next_id()?;
        self.members.insert(id, member);
        Ok(id)
    }

    pub fn leave(&mut self, id: u64) -> Option<M> {
        self.members.remove(&id)
    }

    pub fn has_members(&self) -> bool {
        !self.members.is_empty()
    }

    /// Returns the receiver of a command from the broker, or `None` if nothing waits for it.
    pub fn route(&mut self, command: &Command) -> Option<Recipient<'_, R, M>> {
        let request_id = match command {
            Command::SendReceipt(api::CommandSendReceipt { producer_id: id, .. })
            | Command::SendError(api::CommandSendError { producer_id: id, .. })
            | Command::CloseProducer(api::CommandCloseProducer { producer_id: id, .. })
            | Command::Message(api::CommandMessage { consumer_id: id, .. })
            | Command::AckResponse(api::CommandAckResponse { consumer_id: id, .. })
            | Command::ReachedEndOfTopic(api::CommandReachedEndOfTopic { consumer_id: id })
            | Command::CloseConsumer(api::CommandCloseConsumer { consumer_id: id, .. }) => {
                return self.members.get(id).map(Recipient::Member);
            }
            Command::Success(response) => response.request_id,
            Command::Error(response) => response.request_id,
            Command::ProducerSuccess(response) => response.request_id,
            Command::LookupTopicResponse(response) => response.request_id,
            Command::PartitionMetadataResponse(response) => response.request_id,
            Command::GetSchemaResponse(response) => response.request_id,
            Command::GetOrCreateSchemaResponse(response) => response.request_id,
            _ => return None,
        };
        self.end_request(request_id).map(Recipient::Request)
    }

    /// Closes the session, and returns the requests and members that the caller must notify. The first reason is kept.
    pub fn close(&mut self, reason: E) -> (HashMap<u64, R>, HashMap<u64, M>) {
        self.failure.get_or_insert(reason);
        (std::mem::take(&mut self.requests), std::mem::take(&mut self.members))
    }
}

/// Builds the credentials for CONNECT or AUTH_RESPONSE from the name of a method and its data.
pub fn auth_data((method, data): (&str, &[u8])) -> api::AuthData {
    api::AuthData { auth_method_name: Some(method.into()), auth_data: Some(Bytes::copy_from_slice(data)) }
}

pub fn connect(client_version: &str, auth: api::AuthData) -> api::CommandConnect {
    api::CommandConnect {
        client_version: client_version.into(),
        protocol_version: Some(PROTOCOL_VERSION),
        auth_method_name: auth.auth_method_name,
        auth_data: auth.auth_data,
        ..Default::default()
    }
}

/// Asks for the number of a topic's partitions. The broker may create the topic unless `may_create` is false.
pub fn partitions(topic: &str, may_create: Option<bool>, request_id: u64) -> Command {
    Command::from(api::CommandPartitionedTopicMetadata {
        topic: topic.into(),
        request_id,
        metadata_auto_creation_enabled: may_create,
        ..Default::default()
    })
}

/// Asks for a topic's broker. After a redirect, `authoritative` repeats the flag of that response.
pub fn lookup(
    topic: &str,
    authoritative: Option<bool>,
    listener: Option<String>,
    request_id: u64,
) -> Command {
    Command::from(api::CommandLookupTopic {
        topic: topic.into(),
        request_id,
        authoritative,
        advertised_listener_name: listener,
        ..Default::default()
    })
}

/// Returns the URL in a lookup's response, or `None` if that broker has no port of the requested kind.
pub fn broker_url(response: &api::CommandLookupTopicResponse, uses_tls: bool) -> Option<&str> {
    if uses_tls { response.broker_service_url_tls.as_deref() } else { response.broker_service_url.as_deref() }
}

/// Acknowledges messages. With a request id, the broker confirms the acknowledgement.
pub fn ack(
    consumer_id: u64,
    kind: AckType,
    ids: Vec<api::MessageIdData>,
    request_id: Option<u64>,
) -> Command {
    let ack_type = kind.into();
    api::CommandAck { consumer_id, ack_type, message_id: ids, request_id, ..Default::default() }.into()
}

pub fn close_producer(producer_id: u64, request_id: u64) -> Command {
    api::CommandCloseProducer { producer_id, request_id, ..Default::default() }.into()
}

pub fn close_consumer(consumer_id: u64, request_id: u64) -> Command {
    api::CommandCloseConsumer { consumer_id, request_id, ..Default::default() }.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    type Named = Session<&'static str, &'static str, &'static str>;

    #[test]
    fn a_request_receives_one_response() {
        let mut session = Named::default();
        let request_id = session.begin_request("request").unwrap();
        let response = api::CommandError { request_id, ..Default::default() }.into();
        assert_eq!(session.route(&response), Some(Recipient::Request("request")));
        assert_eq!(session.route(&response), None);
    }

    #[test]
    fn a_member_receives_its_commands_even_if_they_carry_the_id_of_a_request() {
        let mut session = Named::default();
        let consumer_id = session.join("consumer").unwrap();
        let request_id = session.begin_request("request").ok();
        let response = api::CommandAckResponse { consumer_id, request_id, ..Default::default() }.into();
        assert_eq!(session.route(&response), Some(Recipient::Member(&"consumer")));
        session.leave(consumer_id);
        assert_eq!(session.route(&response), None);
    }

    #[test]
    fn a_closed_session_returns_what_waits_and_refuses_more_with_the_first_reason() {
        let mut session = Named::default();
        session.begin_request("request").unwrap();
        session.join("producer").unwrap();
        assert_eq!(session.close("first"), ([(1, "request")].into(), [(2, "producer")].into()));
        assert_eq!(session.close("second"), Default::default());
        assert_eq!(session.begin_request("late"), Err("first"));
        assert_eq!(session.join("late"), Err("first"));
    }
}
