//! Handles the commands PRODUCER, SEND and CLOSE_PRODUCER.

use bytes::Bytes;
use magnetar_broker_core::client::{Admitted, ClientError};
use magnetar_broker_message::Format;
use magnetar_broker_message::schemas::Rule;
use magnetar_broker_metadata::schemas::version_bytes;
use magnetar_broker_topic::{AddProducer, Handle, ProducerKey, ProducerReady, Publish, Welcome};
use magnetar_common::budget::Ticket;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_pulsar::api::{self, ServerError};
use magnetar_proto_pulsar::entry;

use super::sessions::{Kind, PendingId, SessionState};
use crate::connection::context::{Context, RequestPermit, properties};
use crate::wire::error::PulsarError;

/// A protocol violation by the client, after which the connection must be closed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Violation {
    #[error("the client sent SEND before producer {0} was created")]
    PendingProducer(u64),
    #[error("the client sent SEND for unknown producer {0}")]
    UnknownProducer(u64),
}

/// The action to take for a validated SEND.
pub(crate) enum SendAction {
    /// Publishes the message to this topic once the publish budget has capacity for it.
    To(Handle),
    /// The SEND needs no further action: it was rejected with SEND_ERROR, or dropped because its producer is
    /// closed.
    Done,
}

impl Context {
    pub(crate) fn producer_key(&self, producer_id: u64) -> ProducerKey {
        ProducerKey { connection: self.outbound.id(), producer_id }
    }

    /// Adds a producer to its topic. Sets `entered` as soon as the topic may have registered the producer, so
    /// that the caller can undo a cancelled request.
    pub(crate) async fn attach_producer(
        &self,
        entered: &mut Option<Handle>,
        id: &PendingId,
        command: &api::CommandProducer,
    ) -> Result<(), PulsarError> {
        let name: TopicName = command.topic.parse()?;
        let subscription = command.initial_subscription_name.as_deref().filter(|name| !name.is_empty());
        let admitted =
            self.service.messaging.admit_producer(&name, command.schema.as_ref(), subscription).await;
        let Admitted { topic, schema_version } = match admitted {
            Ok(admitted) => admitted,
            Err(ClientError::Load(error)) => return Err(self.producer_load_error(&name, error).await),
            Err(error) => return Err(error.into()),
        };
        let schema_version = schema_version.map(version_bytes).unwrap_or_default();
        *entered = Some(topic.clone());
        let mut probed = false;
        loop {
            let welcome = self.welcome_producer(command.request_id, id.clone(), topic.clone());
            let request = AddProducer { welcome, ..self.add_producer(command, schema_version.clone()) };
            match topic.add_producer(request).await {
                Ok(_) => return Ok(()),
                Err(error) if !probed && self.holder_is_gone(&topic, &error).await => probed = true,
                Err(error) => {
                    *entered = None;
                    return Err(error.into());
                }
            }
        }
    }

    /// Returns the callback that sends PRODUCER_SUCCESS once the topic accepts the producer, unless the
    /// client has closed the producer meanwhile.
    fn welcome_producer(&self, request_id: u64, id: PendingId, topic: Handle) -> Welcome<ProducerReady> {
        let context = self.clone();
        Welcome::new(move |ready: &ProducerReady| {
            if context.sessions.created(&id, topic, context.permit.clone()) {
                context.send(success(request_id, ready.clone()));
            }
        })
    }

    pub(crate) async fn schema_rule(&self, topic: &TopicName) -> Result<Rule, PulsarError> {
        Ok(self.service.policies.schema_rule(topic).await?)
    }

    fn add_producer(&self, command: &api::CommandProducer, schema_version: Bytes) -> AddProducer {
        AddProducer {
            key: self.producer_key(command.producer_id),
            request_id: command.request_id,
            name: command.producer_name.clone().filter(|name| !name.is_empty()),
            epoch: command.epoch(),
            access_mode: crate::access_mode(command.producer_access_mode()),
            topic_epoch: command.topic_epoch,
            user_provided_name: command.user_provided_producer_name(),
            encrypted: command.encrypted(),
            metadata: properties(command.metadata.clone()),
            schema_version,
            initial_subscription: command.initial_subscription_name.clone().filter(|name| !name.is_empty()),
            client: self.outbound.client_of_topics(),
            welcome: Welcome::default(),
        }
    }

    /// Validates a SEND. If only this message is invalid, sends SEND_ERROR and keeps the connection open.
    pub(crate) fn check_send(
        &self,
        send: &api::CommandSend,
        message: &Bytes,
    ) -> Result<SendAction, Violation> {
        let topic = match self.sessions.find(Kind::Producer, send.producer_id) {
            SessionState::Ready(topic) => topic,
            SessionState::Creating => {
                return Err(Violation::PendingProducer(send.producer_id));
            }
            // In the Java client a send can race with the close, and the client then fails that send itself.
            // Closing the connection would make its other producers send duplicates.
            SessionState::Closed => return Ok(SendAction::Done),
            SessionState::Unknown => return Err(Violation::UnknownProducer(send.producer_id)),
        };
        let error = if let Err(mismatch) = entry::verify_checksum(message) {
            tracing::warn!(
                peer = self.outbound.client().address,
                client = self.outbound.client().version,
                topic = topic.name(),
                producer_id = send.producer_id,
                sequence_id = send.sequence_id,
                "rejected a message with a wrong checksum: {mismatch}"
            );
            PulsarError::new(ServerError::ChecksumError, mismatch.to_string())
        } else {
            return Ok(SendAction::To(topic));
        };
        self.send(api::CommandSendError {
            producer_id: send.producer_id,
            sequence_id: send.sequence_id.max(send.highest_sequence_id()),
            error: error.code as i32,
            message: error.message,
        });
        topic.note_refused_send(self.producer_key(send.producer_id));
        Ok(SendAction::Done)
    }

    /// Publishes a SEND that [`Self::check_send`] has accepted.
    pub(crate) fn publish(&self, topic: &Handle, send: &api::CommandSend, message: Bytes, ticket: Ticket) {
        let publish = Publish {
            key: self.producer_key(send.producer_id),
            sequence_id: send.sequence_id,
            // A value below `sequence_id` is ignored, because some clients always fill in this field.
            highest_sequence_id: send.highest_sequence_id.filter(|highest| *highest >= send.sequence_id),
            is_chunk: send.is_chunk(),
            format: Format::Pulsar,
            headers_and_payload: message,
            ticket,
            transaction: self.claim(send.txnid_most_bits, send.txnid_least_bits).map(Box::new),
        };
        topic.publish(publish);
    }

    pub(crate) fn on_close_producer(
        &self,
        request_permit: RequestPermit,
        command: api::CommandCloseProducer,
    ) {
        let Some((mut turn, topic)) = self.sessions.begin_close(Kind::Producer, command.producer_id) else {
            return self.succeed(command.request_id);
        };
        let context = self.clone();
        self.spawn(request_permit, async move {
            turn.wait().await;
            if let Some(topic) = topic {
                // This fails only if the topic has closed, which also removes the producer.
                let _ = topic.close_producer(context.producer_key(command.producer_id)).await;
            }
            context.succeed(command.request_id);
        });
    }
}

pub(crate) fn success(request_id: u64, ready: ProducerReady) -> api::CommandProducerSuccess {
    api::CommandProducerSuccess {
        request_id,
        producer_name: ready.name,
        last_sequence_id: Some(ready.last_sequence_id),
        schema_version: Some(ready.schema_version),
        topic_epoch: ready.topic_epoch,
        producer_ready: Some(ready.ready),
    }
}
