//! Handles SUBSCRIBE and CLOSE_CONSUMER, and the consumer commands that usually have no response: FLOW, ACK
//! and REDELIVER.

use std::time::Duration;

use magnetar_broker_topic::dispatch::Routing;
use magnetar_broker_topic::{
    AckWaiter, ConsumerKey, Handle, InitialPosition, KeySharedPolicy, Subscribe, Welcome,
};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::ids::Position;
use magnetar_proto_pulsar::api::{self, ServerError};

use super::sessions::{Kind, PendingId, SessionState};
use crate::connection::context::{Context, RequestPermit, properties};
use crate::wire::error::PulsarError;
use crate::wire::values::{acks, position, start};

impl Context {
    pub(crate) fn consumer_key(&self, consumer_id: u64) -> ConsumerKey {
        ConsumerKey { connection: self.outbound.id(), consumer_id }
    }

    /// Adds a consumer to its topic. Sets `entered` as soon as the topic may have registered the consumer, so
    /// that the caller can undo a cancelled request.
    pub(crate) async fn attach_consumer(
        &self,
        entered: &mut Option<Handle>,
        id: &PendingId,
        command: &api::CommandSubscribe,
    ) -> Result<(), PulsarError> {
        let name: TopicName = command.topic.parse()?;
        if command.subscription.is_empty() {
            return Err(PulsarError::new(
                ServerError::MetadataError,
                "the subscription name must not be empty",
            ));
        }
        let topics = &self.service.topics;
        let topic = topics.get_or_load(&name, command.force_topic_creation()).await?;
        let create_missing = self.service.may_create_subscription(&name).await?;
        self.register_consumer_schema(&name, command.schema.as_ref()).await?;
        if create_missing && command.durable() {
            self.subscribe_to_all_segments(&name, &topic, command).await?;
        }
        self.service.messaging.count_outside_consumers(&name, &topic).await;
        self.outbound.forget_chunks(command.consumer_id);
        if !command.durable() {
            self.outbound.note_reader(command.consumer_id);
        }
        *entered = Some(topic.clone());
        let mut probed = false;
        loop {
            let welcome = self.welcome_consumer(command.request_id, id.clone(), topic.clone());
            let request = Subscribe { welcome, ..self.subscribe(command, create_missing) };
            match topic.subscribe(request).await {
                Ok(()) => {
                    // The consumer has its response already. It asks again when it reconnects.
                    if command.replicate_subscription_state()
                        && command.durable()
                        && let Err(error) = topic.replicated(&command.subscription, Some(true)).await
                    {
                        tracing::debug!(topic = %name, %error, "could not mark a subscription as replicated");
                    }
                    return Ok(());
                }
                Err(error) if !probed && self.holder_is_gone(&topic, &error).await => probed = true,
                Err(error) => {
                    *entered = None;
                    self.outbound.forget_chunks(command.consumer_id);
                    return Err(error.into());
                }
            }
        }
    }

    /// Returns the callback that sends SUCCESS once the topic accepts the consumer, unless the client has
    /// closed the consumer meanwhile.
    fn welcome_consumer(&self, request_id: u64, id: PendingId, topic: Handle) -> Welcome<()> {
        let context = self.clone();
        Welcome::new(move |()| {
            if context.sessions.created(&id, topic, context.permit.clone()) {
                context.succeed(request_id);
            }
        })
    }

    /// Checks that the consumer's schema can read the topic's data. If the topic has no schema, registers the
    /// consumer's schema.
    async fn register_consumer_schema(
        &self,
        topic: &TopicName,
        schema: Option<&api::Schema>,
    ) -> Result<(), PulsarError> {
        use api::schema::Type;
        let Some(schema) = schema.filter(|schema| !matches!(schema.r#type(), Type::None | Type::AutoConsume))
        else {
            return Ok(());
        };
        let rule = self.schema_rule(topic).await?;
        Ok(self.service.schemas.check_consumer(topic, schema, rule.strategy, rule.auto_update).await?)
    }

    fn subscribe(&self, command: &api::CommandSubscribe, create_missing: bool) -> Subscribe {
        let durable = command.durable();
        let rollback = Some(command.start_message_rollback_duration_sec()).filter(|seconds| *seconds > 0);
        Subscribe {
            key: self.consumer_key(command.consumer_id),
            subscription: command.subscription.clone(),
            kind: crate::subscription_type(command.sub_type()),
            consumer_name: command.consumer_name.clone().filter(|name| !name.is_empty()),
            priority: command.priority_level(),
            durable,
            start: command.start_message_id.as_ref().filter(|_| !durable).map(start),
            rollback: rollback.map(Duration::from_secs),
            initial_position: match command.initial_position() {
                api::command_subscribe::InitialPosition::Latest => InitialPosition::Latest,
                api::command_subscribe::InitialPosition::Earliest => InitialPosition::Earliest,
            },
            read_compacted: command.read_compacted(),
            key_shared: command.key_shared_meta.as_ref().map(key_shared).unwrap_or_default(),
            metadata: properties(command.metadata.clone()),
            properties: properties(command.subscription_properties.clone()),
            consumer_epoch: command.consumer_epoch,
            create_missing,
            client: self.outbound.client_of_topics(),
            welcome: Welcome::default(),
        }
    }

    pub(crate) fn on_close_consumer(
        &self,
        request_permit: RequestPermit,
        command: api::CommandCloseConsumer,
    ) {
        let Some((mut turn, topic)) = self.sessions.begin_close(Kind::Consumer, command.consumer_id) else {
            return self.succeed(command.request_id);
        };
        let context = self.clone();
        self.spawn(request_permit, async move {
            turn.wait().await;
            if let Some(topic) = topic {
                // This fails only if the topic has closed, which also removes the consumer.
                let _ = topic.close_consumer(context.consumer_key(command.consumer_id)).await;
            }
            context.outbound.forget_chunks(command.consumer_id);
            context.succeed(command.request_id);
        });
    }

    /// Passes a FLOW command's permits to the consumer's topic. Returns that topic, or `None` if the consumer
    /// is unknown.
    pub(crate) fn on_flow(&self, command: api::CommandFlow) -> Option<Handle> {
        let topic = self.consumed_topic(command.consumer_id)?;
        let permits = self.outbound.message_permits(command.consumer_id, command.message_permits);
        topic.flow(self.consumer_key(command.consumer_id), permits);
        Some(topic)
    }

    pub(crate) fn on_ack(&self, command: api::CommandAck) -> Option<Handle> {
        let Some(topic) = self.consumed_topic(command.consumer_id) else {
            let error = PulsarError::new(
                ServerError::ConsumerNotFound,
                "consumer not found; it may have been closed",
            );
            self.send_ack_response(&command, Err(error));
            return None;
        };
        let key = self.consumer_key(command.consumer_id);
        let client = || self.outbound.client_of_topics();
        let waiter = command.request_id.map(|id| AckWaiter::new(client(), command.consumer_id, id));
        topic.ack(key, acks(&command), waiter);
        Some(topic)
    }

    /// Responds to an ACK, if the client has asked for a response.
    pub(crate) fn send_ack_response(&self, command: &api::CommandAck, result: Result<(), PulsarError>) {
        // Clients detect an error by the message as well as by the code, so both are set.
        let (error, message) = result.err().map(|error| (error.code as i32, error.message)).unzip();
        if command.request_id.is_some() {
            self.send(api::CommandAckResponse {
                consumer_id: command.consumer_id,
                txnid_least_bits: command.txnid_least_bits,
                txnid_most_bits: command.txnid_most_bits,
                error,
                message,
                request_id: command.request_id,
            });
        }
    }

    pub(crate) fn on_redeliver(
        &self,
        command: api::CommandRedeliverUnacknowledgedMessages,
    ) -> Option<Handle> {
        let topic = self.consumed_topic(command.consumer_id)?;
        // An empty list means all messages, so a command whose ids are all invalid must be dropped instead of
        // becoming an empty list.
        let ids: Vec<Position> = command.message_ids.iter().filter_map(position).collect();
        if ids.is_empty() && !command.message_ids.is_empty() {
            return None;
        }
        topic.redeliver(self.consumer_key(command.consumer_id), ids, command.consumer_epoch);
        Some(topic)
    }

    pub(crate) fn consumed_topic(&self, consumer_id: u64) -> Option<Handle> {
        match self.sessions.find(Kind::Consumer, consumer_id) {
            SessionState::Ready(topic) => Some(topic),
            SessionState::Creating | SessionState::Closed | SessionState::Unknown => None,
        }
    }
}

fn key_shared(meta: &api::KeySharedMeta) -> KeySharedPolicy {
    // A negative bound is not a valid hash. It becomes `u32::MAX`, which the topic rejects as out of range.
    let bound = |value: i32| u32::try_from(value).unwrap_or(u32::MAX);
    KeySharedPolicy {
        routing: match meta.key_shared_mode() {
            _ if meta.entry_bucket_dispatch() => Routing::Buckets,
            api::KeySharedMode::AutoSplit => Routing::AutoSplit,
            api::KeySharedMode::Sticky => Routing::Sticky,
        },
        ranges: meta.hash_ranges.iter().map(|range| (bound(range.start), bound(range.end))).collect(),
        out_of_order: meta.allow_out_of_order_delivery(),
    }
}
