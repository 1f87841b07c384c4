//! Converts the JSON of Pulsar's REST API for publishing into entries, and their outcomes into JSON.
//!
//! The admin API serves these requests, but its crate is compiled without optimisation. No public function here may be generic
//! or inline, because it would be compiled there too.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::ids::Position;
use magnetar_proto_pulsar::api::schema::Type;
use magnetar_proto_pulsar::{api, entry};
use schemars::JsonSchema;
use serde::de::{self, IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

/// Maximum number of messages in one request. A message can take three bytes in the request but hundreds in
/// memory and in the response. A body of 1 MiB cannot hold this many messages that have a payload field.
const MESSAGES_MAX: usize = 82_000;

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

/// The reason why no message of a request is published.
#[derive(Debug, thiserror::Error)]
pub enum BodyError {
    #[error("{0}")]
    Malformed(String),
    /// A payload's text is no value of the schema's type, or that type has no form as text.
    #[error("{0}")]
    Unencodable(String),
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "NewMessages")]
pub struct Messages {
    #[serde(default)]
    pub producer_name: Option<String>,
    /// The messages' schema, as a string that contains JSON.
    #[serde(default)]
    pub value_schema: Option<String>,
    /// The version of a schema that the topic already has, as an alternative to `value_schema`.
    #[serde(default)]
    pub schema_version: Option<i64>,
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

impl Messages {
    /// Parses a request. A message whose payload seems to be under another name is refused, because it would be stored empty.
    pub fn parse(body: &[u8]) -> Result<Messages, BodyError> {
        let malformed =
            |error: serde_json::Error| BodyError::Malformed(format!("invalid request body: {error}"));
        let batch: Messages = serde_json::from_slice(body).map_err(malformed)?;
        if batch.messages.iter().any(|message| message.payload.is_empty()) {
            for fields in serde_json::from_slice::<PostedFields>(body).map_err(malformed)?.messages {
                if fields.contains_key(&Field::Unknown) && !fields.contains_key(&Field::Payload) {
                    let reason = "a message has an unknown field, and no field \"payload\"";
                    return Err(BodyError::Malformed(reason.into()));
                }
            }
        }
        Ok(batch)
    }

    pub fn count(&self) -> usize {
        self.messages.len()
    }

    pub fn has_keys(&self) -> bool {
        self.messages.iter().any(|message| message.key.is_some())
    }

    /// Encodes each payload as a value of type `of`. Returns the entries in order, each with the topic that `target_of` has
    /// chosen for its key.
    pub fn into_entries(
        self,
        of: Type,
        schema_version: Option<Bytes>,
        now_ms: u64,
        target_of: &mut dyn FnMut(Option<&str>) -> TopicName,
    ) -> Result<Vec<(TopicName, Bytes)>, BodyError> {
        let producer_name = self.producer_name.unwrap_or_else(|| "rest".into());
        let mut entries = Vec::with_capacity(self.messages.len());
        for message in self.messages {
            let payload = encode(of, &message.payload)?;
            let target = target_of(message.key.as_deref());
            let after = message.deliver_after_ms.map(|wait| (now_ms as i64).saturating_add(wait));
            let properties = message.properties.unwrap_or_default().into_iter();
            let metadata = api::MessageMetadata {
                producer_name: producer_name.clone(),
                sequence_id: message.sequence_id.unwrap_or(0),
                publish_time: now_ms,
                properties: properties.map(|(key, value)| api::KeyValue { key, value }).collect(),
                partition_key: message.key,
                event_time: message.event_time,
                deliver_at_time: message.deliver_at.or(after).filter(|at| *at > 0),
                schema_version: schema_version.clone(),
                ..Default::default()
            };
            entries.push((target, entry::build(&metadata, &payload)));
        }
        Ok(entries)
    }
}

/// Fails unless the values of a schema type can be published as text.
pub fn check_encodable(of: Type) -> Result<(), BodyError> {
    if ENCODABLE_TYPES.contains(&of) { Ok(()) } else { Err(unsupported_type(of)) }
}

fn encode(of: Type, text: &str) -> Result<Bytes, BodyError> {
    fn number<T: std::str::FromStr>(text: &str) -> Result<T, BodyError> {
        text.trim().parse().map_err(|_| {
            BodyError::Unencodable(format!("{text:?} is not a valid value for the schema's type"))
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

fn unsupported_type(of: Type) -> BodyError {
    BodyError::Unencodable(format!(
        "messages of schema type {of:?} cannot be published as text; use a client library"
    ))
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Published {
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

impl Published {
    pub fn new(schema_version: Option<u64>) -> Self {
        Published { message_publish_results: Vec::new(), schema_version: schema_version.unwrap_or(0) }
    }

    pub fn add_stored(&mut self, position: Option<Position>, partition: Option<u32>) {
        // A deduplicated message has no position; Pulsar reports -1:-1 for it.
        let position = position.map_or_else(|| "-1:-1".into(), |position| position.to_string());
        let message_id = Some(format!("{position}:{}", partition.map_or(-1, i64::from)));
        self.message_publish_results.push(MessageResult { error_code: 0, error_msg: None, message_id });
    }

    pub fn add_failure(&mut self, reason: &str, bytes_max: usize) {
        let error_msg = Some(reason[..reason.floor_char_boundary(bytes_max)].to_owned());
        self.message_publish_results.push(MessageResult { error_code: 2, error_msg, message_id: None });
    }

    pub fn to_json(&self) -> Bytes {
        serde_json::to_vec(self).expect("the results have only strings and numbers").into()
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
