//! Serves `/schemas`, which manages the versions of a topic's schema.

use std::collections::BTreeMap;

use axum::Json;
use bytes::Bytes;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_message::schemas::Rule;
use magnetar_broker_metadata::access::rules::Operation;
use magnetar_broker_metadata::policies::PolicyCache;
use magnetar_broker_metadata::schemas::SchemaRecord;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_pulsar::api;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{JsonBody, Last, Params, Topic};
use crate::http::routes::Requirement::{Schema, TenantAdmin};
use crate::http::routes::{get, post};
use crate::http::targets;
use crate::{Routes, Service};

/// The REST API's names of the schema types, indexed by their numbers in the binary protocol.
const TYPES: [&str; 23] = [
    "NONE",
    "STRING",
    "JSON",
    "PROTOBUF",
    "AVRO",
    "BOOLEAN",
    "INT8",
    "INT16",
    "INT32",
    "INT64",
    "FLOAT",
    "DOUBLE",
    "DATE",
    "TIME",
    "TIMESTAMP",
    "KEY_VALUE",
    "INSTANT",
    "LOCAL_DATE",
    "LOCAL_TIME",
    "LOCAL_DATE_TIME",
    "PROTOBUF_NATIVE",
    "AUTO_CONSUME",
    "EXTERNAL",
];

pub(crate) fn routes() -> Routes {
    let [read, write, delete] = [Operation::Read, Operation::Write, Operation::Delete].map(Schema);
    Routes::new()
        .route(
            "/schemas/{tenant}/{namespace}/{topic}/schema",
            get(read, latest)
                .post(write, add)
                .delete(delete, remove)
                .warning("Consumers may be unable to decode the stored messages that use the schema.")
                .query(&["force"]),
        )
        .route("/schemas/{tenant}/{namespace}/{topic}/schema/{version}", get(read, version))
        .route("/schemas/{tenant}/{namespace}/{topic}/schemas", get(read, all))
        .route("/schemas/{tenant}/{namespace}/{topic}/metadata", get(read, metadata))
        .route("/schemas/{tenant}/{namespace}/{topic}/version", post(read, version_of))
        .route("/schemas/{tenant}/{namespace}/{topic}/compatibility", post(TenantAdmin, compatibility))
}

/// A schema in a request body. For a KEY_VALUE schema, `schema` is a JSON object with both the key and the
/// value schema.
#[derive(Deserialize, JsonSchema)]
#[schemars(rename = "NewSchema")]
pub(crate) struct SchemaBody {
    r#type: String,
    #[serde(default)]
    schema: String,
    #[serde(default)]
    properties: Option<BTreeMap<String, String>>,
}

impl SchemaBody {
    /// Returns whether the type is BYTES or NONE, which are the Java client's names for having no schema.
    pub(crate) fn is_schemaless(&self) -> bool {
        ["BYTES", "NONE"].contains(&self.r#type.as_str())
    }

    pub(crate) fn into_schema(self, topic: &TopicName) -> AdminResult<api::Schema> {
        let number = TYPES.iter().position(|name| *name == self.r#type);
        let kind = number
            .and_then(|number| api::schema::Type::try_from(i32::try_from(number).ok()?).ok())
            .ok_or_else(|| AdminError::precondition(format!("{} is not a schema type", self.r#type)))?;
        let data = match kind {
            api::schema::Type::KeyValue => key_value_data(&self.schema)?,
            _ => Bytes::from(self.schema),
        };
        let properties = self.properties.unwrap_or_default().into_iter();
        Ok(api::Schema {
            name: topic.local().to_owned(),
            schema_data: data,
            r#type: kind.into(),
            properties: properties.map(|(key, value)| api::KeyValue { key, value }).collect(),
        })
    }
}

/// Encodes a KEY_VALUE schema as the binary protocol does: key and value, each preceded by its length as 4
/// big-endian bytes.
fn key_value_data(text: &str) -> AdminResult<Bytes> {
    let pair: Value = serde_json::from_str(text).map_err(|error| {
        AdminError::precondition(format!("a KEY_VALUE schema must be valid JSON: {error}"))
    })?;
    let mut data = Vec::new();
    for name in ["key", "value"] {
        let part = match &pair[name] {
            Value::String(text) => text.clone(),
            Value::Null => String::new(),
            other => other.to_string(),
        };
        let length =
            u32::try_from(part.len()).map_err(|_| AdminError::precondition("the schema is too large"))?;
        data.extend_from_slice(&length.to_be_bytes());
        data.extend_from_slice(part.as_bytes());
    }
    Ok(data.into())
}

/// Decodes the output of [`key_value_data`] into JSON text. Returns `None` if the bytes are not a key and
/// value pair.
fn key_value_text(data: &[u8]) -> Option<String> {
    let (key, rest) = take_part(data)?;
    let (value, _) = take_part(rest)?;
    Some(json!({ "key": key, "value": value }).to_string())
}

fn take_part(data: &[u8]) -> Option<(Value, &[u8])> {
    let (length, rest) = data.split_first_chunk::<4>()?;
    let (part, rest) = rest.split_at_checked(usize::try_from(u32::from_be_bytes(*length)).ok()?)?;
    let text = String::from_utf8_lossy(part);
    let value = serde_json::from_str(&text).unwrap_or_else(|_| Value::String(text.into_owned()));
    Some((value, rest))
}

#[derive(Serialize, JsonSchema)]
struct StoredSchema {
    version: u64,
    r#type: &'static str,
    timestamp: u64,
    data: String,
    properties: BTreeMap<String, String>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct StoredSchemas {
    get_schema_responses: Vec<StoredSchema>,
}

#[derive(Clone, Copy, Serialize, JsonSchema)]
struct SchemaVersion {
    version: u64,
}

#[derive(Serialize, JsonSchema)]
struct SchemaVersions {
    /// The latest version.
    info: SchemaVersion,
    index: Vec<SchemaVersion>,
}

/// The result of a successful check. Pulsar's tools differ in the name of the flag.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Compatibility {
    compatibility: bool,
    is_compatibility: bool,
    schema_compatibility_strategy: &'static str,
}

fn stored_schema(version: u64, record: SchemaRecord) -> StoredSchema {
    let schema = record.schema;
    let kind = usize::try_from(schema.r#type).ok().and_then(|number| TYPES.get(number));
    let pair = (schema.r#type() == api::schema::Type::KeyValue).then(|| key_value_text(&schema.schema_data));
    let data = pair.flatten().unwrap_or_else(|| String::from_utf8_lossy(&schema.schema_data).into_owned());
    let properties: BTreeMap<_, _> =
        schema.properties.into_iter().map(|property| (property.key, property.value)).collect();
    StoredSchema {
        version,
        r#type: kind.unwrap_or(&TYPES[0]),
        timestamp: record.timestamp_ms,
        data,
        properties,
    }
}

fn no_schema(topic: &TopicName) -> AdminError {
    AdminError::not_found(format!("the requested schema of topic {topic}"))
        .with_hint("connect a producer with a schema, or use `schemas upload`")
}

async fn latest(service: Service, Topic(topic): Topic) -> AdminResult<Json<StoredSchema>> {
    let (version, record) = service.schemas.latest(&topic).await?.ok_or_else(|| no_schema(&topic))?;
    Ok(Json(stored_schema(version, record)))
}

async fn version(
    service: Service,
    Topic(topic): Topic,
    Last(version): Last<u64>,
) -> AdminResult<Json<StoredSchema>> {
    let record = service.schemas.version(&topic, version).await?.ok_or_else(|| no_schema(&topic))?;
    Ok(Json(stored_schema(version, record)))
}

async fn all(service: Service, Topic(topic): Topic) -> AdminResult<Json<StoredSchemas>> {
    let versions = service.schemas.all(&topic).await?.into_iter();
    let list: Vec<_> = versions.map(|(version, record)| stored_schema(version, record)).collect();
    Ok(Json(StoredSchemas { get_schema_responses: list }))
}

/// Lists a topic's schema version numbers without the schemas themselves.
async fn metadata(service: Service, Topic(topic): Topic) -> AdminResult<Json<SchemaVersions>> {
    let versions = service.schemas.all(&topic).await?;
    let index: Vec<_> = versions.iter().map(|&(version, _)| SchemaVersion { version }).collect();
    let info = *index.last().ok_or_else(|| no_schema(&topic))?;
    Ok(Json(SchemaVersions { info, index }))
}

async fn add(
    service: Service,
    Topic(topic): Topic,
    body: JsonBody<SchemaBody>,
) -> AdminResult<Json<SchemaVersion>> {
    targets::policies(&service, topic.namespace()).await?;
    let schema = body.json()?.into_schema(&topic)?;
    let version = service.schemas.add(&topic, &schema, rule(&service, &topic).await?.strategy).await?;
    Ok(Json(SchemaVersion { version }))
}

/// Deletes a topic's schema and returns the version number that the deletion consumed. `force` also erases
/// all earlier versions, so stored messages can no longer be decoded with them.
async fn remove(service: Service, Topic(topic): Topic, params: Params) -> AdminResult<Json<SchemaVersion>> {
    let force = params.flag("force");
    let exists = if force {
        service.schemas.has_records(&topic).await?
    } else {
        service.schemas.latest(&topic).await?.is_some()
    };
    if !exists {
        return Err(no_schema(&topic));
    }
    let version = service.schemas.delete(&topic, force).await?;
    Ok(Json(SchemaVersion { version }))
}

async fn version_of(
    service: Service,
    Topic(topic): Topic,
    body: JsonBody<SchemaBody>,
) -> AdminResult<Json<SchemaVersion>> {
    let wanted = body.json()?.into_schema(&topic)?;
    let found = service.schemas.find(&topic, &wanted).await?;
    let version = found.ok_or_else(|| no_schema(&topic))?;
    Ok(Json(SchemaVersion { version }))
}

/// Reads a topic's schema rule directly from the metadata store, bypassing the broker's policy cache.
pub(crate) async fn rule(node: &Node, topic: &TopicName) -> AdminResult<Rule> {
    Ok(PolicyCache::new(node.store.clone()).schema_rule(topic).await?)
}

/// Checks whether a schema could be added to a topic, without adding it. An incompatible schema produces an
/// error status, because tools check only the status.
async fn compatibility(
    service: Service,
    Topic(topic): Topic,
    body: JsonBody<SchemaBody>,
) -> AdminResult<Json<Compatibility>> {
    let schema = body.json()?.into_schema(&topic)?;
    let strategy = rule(&service, &topic).await?.strategy;
    service.schemas.check(&topic, &schema, strategy).await?;
    Ok(Json(Compatibility {
        compatibility: true,
        is_compatibility: true,
        schema_compatibility_strategy: strategy.name(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_value_schema_survives_the_way_in_and_out() {
        let data = key_value_data(r#"{"key":{"type":"string"},"value":""}"#).expect("a pair");
        let text = key_value_text(&data).expect("a pair");
        assert_eq!(text, r#"{"key":{"type":"string"},"value":""}"#);
        assert_eq!(key_value_text(&[0, 0, 0, 9, 1]), None);
    }

    #[test]
    fn types_are_named_by_their_numbers() {
        assert_eq!(TYPES[api::schema::Type::KeyValue as usize], "KEY_VALUE");
        assert_eq!(TYPES[api::schema::Type::External as usize], "EXTERNAL");
    }
}
