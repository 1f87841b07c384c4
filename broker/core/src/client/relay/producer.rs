//! Implements a producer on a topic that another broker owns.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use magnetar_broker_cluster::calls::{Answer, routes};
use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_message::Format;
use magnetar_broker_metadata::namespace::LoadError;
use magnetar_broker_topic::meters::{Meters, Oversized};
use magnetar_broker_topic::{Attached, TopicError};
use magnetar_common::budget::{ByteBudget, Ticket};
use magnetar_common::clock::SharedClock;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_pulsar::{Command, api};

use super::connection::{Listener, Member};
use super::{Traffic, connection_to};
use crate::client::attachment::Incarnation;
use crate::client::{ClientError, EntrySchema, METADATA_ALLOWANCE_BYTES, Messaging, ProducerOptions};

pub(in crate::client) struct RemoteProducer {
    member: Member,
    entry_bytes_max: usize,
    /// The topic, the measurements and the clock, for reporting a refusal.
    topic: TopicName,
    meters: Arc<Meters>,
    clock: SharedClock,
}

impl RemoteProducer {
    /// Opens a producer at the topic's owner. Returns the producer and its name on the topic.
    pub(in crate::client) async fn open(
        messaging: &Messaging,
        owner: &Owner,
        topic: &TopicName,
        options: &ProducerOptions,
        incarnation: Incarnation,
        listener: Listener,
    ) -> Result<(Self, String), ClientError> {
        if options.format != Format::Pulsar {
            let reason = "only entries in Pulsar's format can be relayed; send this entry to the broker that owns \
                 the topic";
            return Err(TopicError::NotAllowed(reason.into()).into());
        }
        // The owner applies the namespace's auto-creation policy to the subscription in a PRODUCER command.
        // If that policy forbids it, the subscription is created through the admin API.
        let needs_admin_call =
            options.subscription.is_some() && !messaging.node.may_create_subscription(topic).await?;
        let schema = declared_schema(messaging, topic, options.schema).await?;
        let member =
            connection_to(messaging, owner, topic, Traffic::Producers)?.join(Attached::Producer, listener)?;
        let command = |request_id| {
            Command::from(api::CommandProducer {
                topic: topic.to_string(),
                producer_id: member.id,
                request_id,
                producer_name: incarnation.name,
                user_provided_producer_name: Some(false),
                epoch: Some(incarnation.epoch),
                encrypted: Some(options.is_encrypted),
                schema,
                metadata: options.properties().map(|(key, value)| api::KeyValue { key, value }).collect(),
                initial_subscription_name: options.subscription.clone().filter(|_| !needs_admin_call),
                ..Default::default()
            })
        };
        let name = match member.connection.request(command).await {
            Ok(Command::ProducerSuccess(success)) => success.producer_name,
            Ok(_) => {
                return Err(member
                    .connection
                    .unreachable("the broker sent an unexpected response to PRODUCER"));
            }
            Err(ClientError::Topic(TopicError::NotFound)) => {
                return Err(LoadError::NotFound(topic.clone()).into());
            }
            Err(error) => return Err(error),
        };
        if let Some(subscription) = options.subscription.as_ref().filter(|_| needs_admin_call) {
            create_subscription(messaging, owner, topic, subscription).await?;
        }
        let entry_bytes_max = member.connection.message_bytes_max() + METADATA_ALLOWANCE_BYTES;
        let producer = RemoteProducer {
            member,
            entry_bytes_max,
            topic: topic.clone(),
            meters: Arc::clone(&messaging.node.meters),
            clock: Arc::clone(&messaging.node.clock),
        };
        Ok((producer, name))
    }

    pub(in crate::client) fn budget(&self) -> &ByteBudget {
        &self.member.connection.budget
    }

    /// Queues an entry. An oversized entry is rejected here, because the owner would close the connection for
    /// all its producers.
    pub(in crate::client) fn send(
        &self,
        sequence_id: u64,
        entry: Bytes,
        ticket: Arc<Ticket>,
    ) -> Result<(), ClientError> {
        if entry.len() > self.entry_bytes_max {
            let bytes = entry.len();
            let bytes_max = self.entry_bytes_max;
            let subject = self.topic.as_str();
            let setting = "--max-message-size of the topic's broker";
            self.meters.note_oversized(
                self.clock.now(),
                Oversized { protocol: "any", subject, bytes, bytes_max, setting },
            );
            return Err(ClientError::TooLarge { bytes, bytes_max });
        }
        let command = api::CommandSend { producer_id: self.member.id, sequence_id, ..Default::default() };
        self.member.connection.send_entry(command.into(), entry, ticket);
        Ok(())
    }

    pub(in crate::client) async fn close(self) {
        self.member.close().await;
    }
}

/// Returns the schema for the PRODUCER command. An owner that enforces a schema rejects a command without
/// one, even if the entries have passed the schema policies on this broker. Declaring a schema that the topic
/// already has changes nothing at the owner.
async fn declared_schema(
    messaging: &Messaging,
    topic: &TopicName,
    entries: EntrySchema,
) -> Result<Option<api::Schema>, ClientError> {
    if entries == EntrySchema::Absent || !messaging.node.policies.schema_rule(topic).await?.enforced {
        return Ok(None);
    }
    Ok(messaging.node.schemas.latest(topic).await?.map(|(_, latest)| latest.schema))
}

async fn create_subscription(
    messaging: &Messaging,
    owner: &Owner,
    topic: &TopicName,
    subscription: &str,
) -> Result<(), ClientError> {
    let call = routes::create_subscription(topic, subscription, &BTreeMap::<String, String>::new());
    let reason = |error| format!("could not create subscription {subscription}: {error}");
    match messaging.node.calls.call(owner, &call).await {
        Answer::Present(()) => Ok(()),
        Answer::Absent(error) | Answer::Refused(error) => Err(TopicError::NotAllowed(reason(error)).into()),
        Answer::Unknown(error) => Err(TopicError::NotReady(reason(error)).into()),
    }
}
