//! Defines the permissions that each request needs, and the response that rejects it. A new request type does
//! not compile until its permissions are listed.

use magnetar_broker_core::transactions::is_state_topic;
use magnetar_broker_metadata::access::rules::Operation;
use magnetar_broker_metadata::access::{Object, Permission, Scope, Subscriptions};
use magnetar_broker_topic::replication::is_replicator;
use magnetar_proto_pulsar::{Command, api};

use crate::connection::commands::Request;
use crate::discovery::lookup;
use crate::scalable::{layouts, members, scalable_watchers};
use crate::transactions::TransactionRequest;
use crate::wire::error::PulsarError;

/// Maximum length of a topic, namespace or subscription name. Names are cached and logged even for roles
/// without any permission.
const NAME_BYTES_MAX: usize = 4096;

fn check_length(name: &str) -> Result<&str, PulsarError> {
    if name.len() <= NAME_BYTES_MAX {
        Ok(name)
    } else {
        Err(PulsarError::not_allowed(format!(
            "a topic, namespace or subscription name must not be longer than {NAME_BYTES_MAX} bytes"
        )))
    }
}

impl Request {
    /// Returns the permissions that this request needs; all of them are required. SEND, FLOW and ACK need
    /// none, because they refer to a producer or consumer that was already authorized.
    pub(crate) fn permissions(&self) -> Result<Vec<Permission>, PulsarError> {
        let topic = |name: &str| Ok::<_, PulsarError>(Scope::Topic(check_length(name)?.parse()?));
        let namespace = |name: &str| Ok::<_, PulsarError>(Scope::Namespace(check_length(name)?.parse()?));
        let consume = |name: &str, subscription: &str| {
            Ok::<_, PulsarError>(Permission::Consume(
                topic(name)?,
                Subscriptions::Named(check_length(subscription)?.to_owned()),
            ))
        };
        // Every authenticated role may find the transaction coordinators.
        let lookup = |name: &str| match topic(name)? {
            Scope::Topic(topic) if is_state_topic(&topic) => Ok::<_, PulsarError>(Vec::new()),
            scope => Ok(vec![Permission::Lookup(scope)]),
        };
        Ok(match self {
            Self::Producer(command) => {
                let mut needed = vec![Permission::Produce(topic(&command.topic)?)];
                if !command.initial_subscription_name().is_empty() {
                    needed.push(consume(&command.topic, command.initial_subscription_name())?);
                }
                if is_replicator(command.producer_name()) {
                    needed.push(Permission::Replicate(command.topic.parse()?));
                }
                needed
            }
            Self::GetOrCreateSchema(command) => vec![Permission::Produce(topic(&command.topic)?)],
            Self::Subscribe(command) => vec![consume(&command.topic, &command.subscription)?],
            Self::ScalableTopicSubscribe(command) => vec![consume(&command.topic, &command.subscription)?],
            Self::PartitionMetadata(command) => lookup(&command.topic)?,
            Self::Lookup(command) => lookup(&command.topic)?,
            Self::GetSchema(command) => {
                vec![Object::Schema(check_length(&command.topic)?.parse()?).permission(Operation::Read)]
            }
            Self::ScalableTopicLookup(command) => vec![Permission::Lookup(topic(&command.topic)?)],
            Self::GetTopicsOfNamespace(command) => vec![Permission::Lookup(namespace(&command.namespace)?)],
            Self::WatchTopicList(command) => vec![Permission::Lookup(namespace(&command.namespace)?)],
            Self::WatchScalableTopics(command) => vec![Permission::Lookup(namespace(&command.namespace)?)],
            Self::Transaction(TransactionRequest::AddPartitions(command)) => command
                .partitions
                .iter()
                .map(|name| topic(name).map(Permission::Produce))
                .collect::<Result<_, _>>()?,
            Self::Transaction(TransactionRequest::AddSubscriptions(command)) => command
                .subscription
                .iter()
                .map(|named| consume(&named.topic, &named.subscription))
                .collect::<Result<_, _>>()?,
            // The coordinator checks that the role has begun the transaction.
            Self::Transaction(
                TransactionRequest::Connect(_) | TransactionRequest::Begin(_) | TransactionRequest::End(_),
            ) => Vec::new(),
            // These requests refer to something that this connection has already opened.
            Self::TransactionalAck(_)
            | Self::CloseProducer(_)
            | Self::CloseConsumer(_)
            | Self::Unsubscribe(_)
            | Self::Seek(_)
            | Self::GetLastMessageId(_)
            | Self::ConsumerStats(_)
            | Self::WatchTopicListClose(_)
            | Self::ScalableTopicClose(_)
            | Self::ScalableTopicUnsubscribe(_)
            | Self::WatchScalableTopicsClose(_) => Vec::new(),
        })
    }

    /// Returns the topic that this request creates if it is missing.
    pub(crate) fn created_topic(&self) -> Option<&str> {
        match self {
            Self::Producer(command) => Some(&command.topic),
            Self::Subscribe(command) if command.force_topic_creation() => Some(&command.topic),
            Self::PartitionMetadata(command) if command.metadata_auto_creation_enabled() => {
                Some(&command.topic)
            }
            Self::ScalableTopicLookup(command) if command.create_if_missing() => Some(&command.topic),
            _ => None,
        }
    }

    /// Returns the topic and the schema, if this request adds the schema unless the topic has it.
    pub(crate) fn offered_schema(&self) -> Option<(&str, &api::Schema)> {
        let (topic, schema) = match self {
            Self::Producer(command) => (&command.topic, command.schema.as_ref()?),
            Self::GetOrCreateSchema(command) => (&command.topic, &command.schema),
            _ => return None,
        };
        (schema.r#type() != api::schema::Type::None).then_some((topic, schema))
    }

    /// Returns the response that reports `error` for this request, or `None` for a request that needs no
    /// permission.
    pub(crate) fn error_response(&self, error: PulsarError) -> Option<Command> {
        let error_code = Some(error.code as i32);
        let error_message = Some(error.message.clone());
        Some(match self {
            Self::Producer(command) => error.into_command(command.request_id).into(),
            Self::Subscribe(command) => error.into_command(command.request_id).into(),
            Self::GetTopicsOfNamespace(command) => error.into_command(command.request_id).into(),
            Self::WatchTopicList(command) => error.into_command(command.request_id).into(),
            Self::PartitionMetadata(command) => {
                lookup::partitions_response(command.request_id, Err(error)).into()
            }
            Self::Lookup(command) => lookup::lookup_response(command.request_id, Err(error), false).into(),
            Self::ScalableTopicLookup(command) => layouts::error_response(command.session_id, error).into(),
            Self::ScalableTopicSubscribe(command) => {
                members::error_response(command.request_id, error).into()
            }
            Self::WatchScalableTopics(command) => {
                scalable_watchers::error_response(command.watch_id, error).into()
            }
            Self::GetSchema(command) => api::CommandGetSchemaResponse {
                request_id: command.request_id,
                error_code,
                error_message,
                ..Default::default()
            }
            .into(),
            Self::GetOrCreateSchema(command) => api::CommandGetOrCreateSchemaResponse {
                request_id: command.request_id,
                error_code,
                error_message,
                ..Default::default()
            }
            .into(),
            Self::Transaction(request) => request.response(Err(error)),
            _ => return None,
        })
    }
}
