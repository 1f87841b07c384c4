//! Serves `/topics`, which publishes messages over HTTP.
//!
//! The messages for one partition are stored in order. Values arrive as text, so a schema type that cannot be
//! encoded from text alone, such as binary Avro, is rejected.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use axum::{Extension, Json};
use bytes::Bytes;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::client::{BatchWriter, ClientError, EntrySchema, ProducerOptions, Stored};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::access::Caller;
use magnetar_broker_metadata::schemas::version_bytes;
use magnetar_common::topic_name::{Domain, TopicName};
use magnetar_proto_pulsar::api::schema::Type;
use magnetar_proto_pulsar::{api, entry};
use schemars::JsonSchema;
use serde::de::{self, IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{JsonBody, Last, Params, Topic};
use crate::http::routes::Requirement::Publish;
use crate::http::routes::post;
use crate::http::targets;
use crate::topics::partitioners::Partitioner;
use crate::topics::schemas::SchemaBody;
use crate::{Routes, Service};

pub(crate) fn routes() -> Routes {
    let topics = || {
        Routes::new()
            .route("/{tenant}/{namespace}/{topic}", post(Publish, to_topic).query(&["partitioner"]))
            .route("/{tenant}/{namespace}/{topic}/partitions/{partition}", post(Publish, to_partition))
    };
    Routes::new().nest("/topics/persistent", topics()).nest("/topics/non-persistent", topics())
}

/// Maximum number of messages in one request. A message can take three bytes in the request but hundreds in
/// memory and in the response. A body of 1 MiB cannot hold this many messages that have a payload field.
const MESSAGES_MAX: usize = 82_000;

/// Maximum total size of a string that is repeated for every message: `producerName` in storage, `errorMsg`
/// in the response.
const REPEATED_BYTES_MAX: usize = 4 << 20;

/// Maximum length of one message's `errorMsg`, which may include the topic name.
const REASON_BYTES_MAX: usize = 512;

/// The schema types that [`encode`] supports.
const ENCODABLE_TYPES: [Type; 10] = [
    Type::None,
    Type::String,
    Type::Json,
    Type::Bool,
    Type::Int8,
    Type::Int16,
    Type::Int32,
    Type::Int64,
    Type::Float,
    Type::Double,
];

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "NewMessages")]
struct Messages {
    #[serde(default)]
    producer_name: Option<String>,
    /// The messages' schema, as a string that contains JSON.
    #[serde(default)]
    value_schema: Option<String>,
    /// The version of a schema that the topic already has, as an alternative to `value_schema`.
    #[serde(default)]
    schema_version: Option<i64>,
    #[serde(deserialize_with = "bounded_messages")]
    messages: Vec<Message>,
}

/// Deserializes the message list and fails at the first message over `MESSAGES_MAX`, so that the rest are
/// never allocated.
fn bounded_messages<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Message>, D::Error> {
    struct Bounded;

    impl<'de> Visitor<'de> for Bounded {
        type Value = Vec<Message>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a list of messages")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
            let mut messages = Vec::new();
            while let Some(message) = list.next_element()? {
                if messages.len() == MESSAGES_MAX {
                    return Err(de::Error::custom(format!(
                        "a request may contain at most {MESSAGES_MAX} messages"
                    )));
                }
                messages.push(message);
            }
            Ok(messages)
        }
    }

    deserializer.deserialize_seq(Bounded)
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "NewMessage")]
struct Message {
    #[serde(default)]
    payload: String,
    #[serde(default)]
    key: Option<String>,
    #[serde(default)]
    properties: Option<BTreeMap<String, String>>,
    #[serde(default)]
    event_time: Option<u64>,
    #[serde(default)]
    sequence_id: Option<u64>,
    #[serde(default)]
    deliver_at: Option<i64>,
    #[serde(default)]
    deliver_after_ms: Option<i64>,
}

/// The fields of a message in Pulsar's API, including those that have no effect.
#[derive(Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(field_identifier, rename_all = "camelCase")]
enum Field {
    Payload,
    Key,
    Properties,
    EventTime,
    SequenceId,
    DeliverAt,
    DeliverAfterMs,
    ReplicationClusters,
    DisableReplication,
    #[serde(other)]
    Unknown,
}

/// The fields that each message has. Their values are skipped, because they can take far more memory than their text.
#[derive(Deserialize)]
struct PostedFields {
    messages: Vec<BTreeMap<Field, IgnoredAny>>,
}

/// Parses a request. A message whose payload seems to be under another name is refused, because it would be stored empty.
fn parse(body: &JsonBody<Messages>) -> AdminResult<Messages> {
    let batch = body.json()?;
    if batch.messages.iter().any(|message| message.payload.is_empty()) {
        for fields in body.json_as::<PostedFields>()?.messages {
            if fields.contains_key(&Field::Unknown) && !fields.contains_key(&Field::Payload) {
                return Err(AdminError::bad_request(
                    "a message has an unknown field, and no field \"payload\"",
                ));
            }
        }
    }
    Ok(batch)
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Published {
    message_publish_results: Vec<MessageResult>,
    schema_version: u64,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct MessageResult {
    error_code: u8,
    #[serde(skip_serializing_if = "Option::is_none")]
    error_msg: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    message_id: Option<String>,
}

impl MessageResult {
    fn new(outcome: Result<Stored, ClientError>, partition: Option<u32>, reason_bytes_max: usize) -> Self {
        match outcome {
            Ok(stored) => {
                // A deduplicated message has no position; Pulsar reports -1:-1 for it.
                let position =
                    stored.position.map_or_else(|| "-1:-1".into(), |position| position.to_string());
                let message_id = format!("{position}:{}", partition.map_or(-1, i64::from));
                MessageResult { error_code: 0, error_msg: None, message_id: Some(message_id) }
            }
            Err(error) => {
                let reason = error.to_string();
                let reason = reason[..reason.floor_char_boundary(reason_bytes_max)].to_owned();
                MessageResult { error_code: 2, error_msg: Some(reason), message_id: None }
            }
        }
    }
}

async fn to_topic(
    service: Service,
    Extension(caller): Extension<Caller>,
    Topic(topic): Topic,
    params: Params,
    body: JsonBody<Messages>,
) -> AdminResult<Json<Published>> {
    publish(&service, &caller, &topic, None, params.get("partitioner"), parse(&body)?).await
}

async fn to_partition(
    service: Service,
    Extension(caller): Extension<Caller>,
    Topic(topic): Topic,
    Last(partition): Last<u32>,
    body: JsonBody<Messages>,
) -> AdminResult<Json<Published>> {
    publish(&service, &caller, &topic, Some(partition), None, parse(&body)?).await
}

async fn publish(
    service: &Arc<BrokerService>,
    caller: &Caller,
    topic: &TopicName,
    partition: Option<u32>,
    partitioner_name: Option<&str>,
    mut batch: Messages,
) -> AdminResult<Json<Published>> {
    let count = batch.messages.len();
    let repeated_bytes_max = REPEATED_BYTES_MAX / count.max(1);
    if batch.producer_name.as_ref().is_some_and(|name| name.len() > repeated_bytes_max) {
        let reason = format!(
            "producerName is stored with each message, so it may have at most {repeated_bytes_max} bytes \
             in a request of {count} messages"
        );
        return Err(AdminError::precondition(reason));
    }
    let partitions = partition_count(service, caller, topic).await?;
    if partition.is_some_and(|partition| partition >= partitions) {
        return Err(AdminError::precondition(format!(
            "the requested partition does not exist: {topic} has {partitions} partitions"
        )));
    }
    service.messaging.check_plaintext_allowed(topic).await?;
    let mut partitioner = Partitioner::Murmur3;
    if partition.is_none() && batch.messages.iter().any(|message| message.key.is_some()) {
        let name = partitioner_name.unwrap_or("auto");
        partitioner = Partitioner::choose(service, topic, partitions, name).await?;
    }
    let (version, of) = schema(service, caller, topic, &batch).await?;
    let messages = std::mem::take(&mut batch.messages);
    // Messages without a key take turns from a random partition, so that small requests are spread too.
    let first = service.random.below(u64::from(partitions)) as u32;
    // All messages are encoded before the first is stored.
    let mut entries = Vec::with_capacity(messages.len());
    for (number, message) in (first..).zip(messages) {
        let payload = encode(of, &message.payload)?;
        let target = match (partition, partitions) {
            (_, 0) => topic.clone(),
            (Some(partition), _) => topic.with_partition(partition),
            (None, n) => {
                let of_key = message.key.as_ref().map(|key| partitioner.partition(key.as_bytes(), n));
                topic.with_partition(of_key.unwrap_or(number % n))
            }
        };
        entries.push((target, entry::build(&metadata(service, &batch, message, version), &payload)));
    }
    let chosen: Vec<_> = entries.iter().map(|(target, _)| target.partition()).collect();
    let schema = if version.is_some() { EntrySchema::Accepted } else { EntrySchema::Absent };
    let options = ProducerOptions { schema, client_version: "REST".into(), ..ProducerOptions::default() };
    let mut writer = BatchWriter::new(&service.messaging, options);
    let outcomes = writer.write(entries).await;
    writer.close().await;
    let reason_bytes_max = REASON_BYTES_MAX.min(repeated_bytes_max);
    let results = outcomes
        .into_iter()
        .zip(chosen)
        .map(|(outcome, partition)| MessageResult::new(outcome, partition, reason_bytes_max));
    Ok(Json(Published { message_publish_results: results.collect(), schema_version: version.unwrap_or(0) }))
}

/// Returns the topic's number of partitions, which is 0 for a non-partitioned topic. A missing topic may be created.
async fn partition_count(service: &BrokerService, caller: &Caller, topic: &TopicName) -> AdminResult<u32> {
    let is_stored_whole = topic.domain() == Domain::Persistent && topic.partition().is_none();
    if !service.policies.is_live(topic.namespace()).await? {
        targets::policies(service, topic.namespace()).await?;
    } else if is_stored_whole && service.topics.get(topic).is_some() {
        // A loaded persistent topic has a record, which rules out a partitioned topic of the same name.
        return Ok(0);
    }
    service.check_creation(caller, topic).await?;
    Ok(service.topics.partitions_for_use(topic, true).await?)
}

/// Resolves the request's schema under the topic's schema policies. Returns the schema version for the
/// messages and the type into which their text is encoded.
async fn schema(
    service: &BrokerService,
    caller: &Caller,
    topic: &TopicName,
    batch: &Messages,
) -> AdminResult<(Option<u64>, Type)> {
    if let Some(version) = batch.schema_version.and_then(|version| u64::try_from(version).ok()) {
        let found = service.schemas.version(topic, version).await?;
        let record =
            found.ok_or_else(|| AdminError::not_found(format!("schema {version} of topic {topic}")))?;
        return Ok((Some(version), record.schema.r#type()));
    }
    let Some(text) = &batch.value_schema else { return without_schema(service, topic).await };
    let posted: SchemaBody = serde_json::from_str(text)
        .map_err(|error| AdminError::bad_request(format!("valueSchema is not a valid schema: {error}")))?;
    if posted.is_schemaless() {
        return without_schema(service, topic).await;
    }
    let schema = posted.into_schema(topic)?;
    // An unsupported type must be rejected before the schema is added to the topic.
    if !ENCODABLE_TYPES.contains(&schema.r#type()) {
        return Err(unsupported_type(schema.r#type()));
    }
    service.access.check_producer_schema(&service.schemas, caller, topic, &schema).await?;
    Ok((Some(service.messaging.register_schema(topic, &schema).await?), schema.r#type()))
}

async fn without_schema(service: &BrokerService, topic: &TopicName) -> AdminResult<(Option<u64>, Type)> {
    Ok((service.messaging.producer_schema(topic, None).await?, Type::None))
}

fn encode(of: Type, text: &str) -> AdminResult<Bytes> {
    fn number<T: std::str::FromStr>(text: &str) -> AdminResult<T> {
        text.trim().parse().map_err(|_| {
            AdminError::precondition(format!("{text:?} is not a valid value for the schema's type"))
        })
    }
    Ok(match of {
        Type::None | Type::String | Type::Json => Bytes::from(text.to_owned()),
        Type::Bool => vec![u8::from(number::<bool>(text)?)].into(),
        Type::Int8 => number::<i8>(text)?.to_be_bytes().to_vec().into(),
        Type::Int16 => number::<i16>(text)?.to_be_bytes().to_vec().into(),
        Type::Int32 => number::<i32>(text)?.to_be_bytes().to_vec().into(),
        Type::Int64 => number::<i64>(text)?.to_be_bytes().to_vec().into(),
        Type::Float => number::<f32>(text)?.to_be_bytes().to_vec().into(),
        Type::Double => number::<f64>(text)?.to_be_bytes().to_vec().into(),
        other => return Err(unsupported_type(other)),
    })
}

fn unsupported_type(of: Type) -> AdminError {
    AdminError::precondition(format!(
        "messages of schema type {of:?} cannot be published as text; use a client library"
    ))
}

fn metadata(node: &Node, batch: &Messages, message: Message, version: Option<u64>) -> api::MessageMetadata {
    let now_ms = node.clock.unix_ms();
    let after = message.deliver_after_ms.map(|wait| (now_ms as i64).saturating_add(wait));
    let properties = message.properties.unwrap_or_default().into_iter();
    api::MessageMetadata {
        producer_name: batch.producer_name.clone().unwrap_or_else(|| "rest".into()),
        sequence_id: message.sequence_id.unwrap_or(0),
        publish_time: now_ms,
        properties: properties.map(|(key, value)| api::KeyValue { key, value }).collect(),
        partition_key: message.key,
        event_time: message.event_time,
        deliver_at_time: message.deliver_at.or(after).filter(|at| *at > 0),
        schema_version: version.map(version_bytes),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_with_too_many_messages_is_refused_while_it_is_parsed() {
        let parse = |count| {
            let body = format!(r#"{{"messages": [{}]}}"#, vec!["{}"; count].join(","));
            serde_json::from_str::<Messages>(&body).map(|batch| batch.messages.len()).ok()
        };
        assert_eq!((parse(MESSAGES_MAX), parse(MESSAGES_MAX + 1)), (Some(MESSAGES_MAX), None));
    }

    #[test]
    fn text_is_written_as_the_schema_has_it_or_refused() {
        let encoded = |of, text| encode(of, text).map(|bytes| bytes.to_vec()).ok();
        assert_eq!(encoded(Type::Json, r#"{"a":1}"#), Some(br#"{"a":1}"#.to_vec()));
        assert_eq!(encoded(Type::Int16, "258"), Some(vec![1, 2]));
        assert_eq!(encoded(Type::Bool, "true"), Some(vec![1]));
        assert_eq!(encoded(Type::Double, "1"), Some(1_f64.to_be_bytes().to_vec()));
        assert_eq!((encoded(Type::Int8, "300"), encoded(Type::Avro, "{}")), (None, None));
        for of in ENCODABLE_TYPES {
            assert!(encoded(of, "1").or(encoded(of, "true")).is_some(), "{of:?}");
        }
    }
}
