//! `/topics`: publishes messages over HTTP.
//!
//! Each is stored before the next one, in order. Values come as text: what cannot be written from text alone (Avro's binary form,
//! say) is refused and not guessed.

use std::collections::BTreeMap;

use axum::Json;
use bytes::Bytes;
use magnetar_broker_core::namespace::{version_bytes, version_of};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_message::schemas::is_of_bytes;
use magnetar_broker_topic::dispatch::key_hash;
use magnetar_common::topic_name::TopicName;
use magnetar_proto::pulsar::api::schema::Type;
use magnetar_proto::pulsar::{api, entry};
use serde::Deserialize;
use serde_json::{Value, json};

use super::error::{AdminError, AdminResult};
use super::extract::{Body, Last, Topic};
use super::routes::Need::Publish;
use super::routes::post;
use super::schemas::{Posted, rule};
use super::{Routes, Service, targets};

pub(super) fn routes() -> Routes {
    let topics = || {
        Routes::new()
            .route("/{tenant}/{namespace}/{topic}", post(Publish, to_topic))
            .route("/{tenant}/{namespace}/{topic}/partitions/{partition}", post(Publish, to_partition))
    };
    Routes::new().nest("/topics/persistent", topics()).nest("/topics/non-persistent", topics())
}

/// The types that [`encode`] can write.
const WRITTEN: [Type; 10] = [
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

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Messages {
    #[serde(default)]
    producer_name: Option<String>,
    /// A schema as JSON in a text.
    #[serde(default)]
    value_schema: Option<String>,
    /// One that the topic has already, in place of that.
    #[serde(default)]
    schema_version: Option<i64>,
    messages: Vec<Message>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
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

async fn to_topic(service: Service, Topic(topic): Topic, body: Body) -> AdminResult<Json<Value>> {
    publish(&service, &topic, None, body.json()?).await
}

async fn to_partition(
    service: Service,
    Topic(topic): Topic,
    Last(partition): Last<u32>,
    body: Body,
) -> AdminResult<Json<Value>> {
    publish(&service, &topic, Some(partition), body.json()?).await
}

async fn publish(
    service: &BrokerService,
    topic: &TopicName,
    partition: Option<u32>,
    mut batch: Messages,
) -> AdminResult<Json<Value>> {
    targets::policies(service, topic.namespace()).await?;
    let partitions = service.topics.partitions_for_use(topic, true).await?;
    if partition.is_some_and(|partition| partition >= partitions) {
        return Err(AdminError::precondition(format!("{topic} has {partitions} partitions")));
    }
    if service.policies.of(topic).await?.encryption_required {
        return Err(AdminError::precondition("the topic takes encrypted messages only; use a client"));
    }
    let (version, of) = schema(service, topic, &batch).await?;
    let messages = std::mem::take(&mut batch.messages);
    // All are looked at before the first is stored.
    let payloads =
        messages.iter().map(|message| encode(of, &message.payload)).collect::<AdminResult<Vec<_>>>()?;
    let mut results = Vec::with_capacity(messages.len());
    for ((number, message), payload) in (0_u32..).zip(messages).zip(payloads) {
        let target = match (partition, partitions) {
            (_, 0) => topic.clone(),
            (Some(partition), _) => topic.with_partition(partition),
            (None, n) => {
                let key = message.key.as_ref().map(|key| key_hash(key.as_bytes()));
                topic.with_partition(key.unwrap_or(number) % n)
            }
        };
        let metadata = metadata(service, &batch, message, version);
        let stored = service.store_entry(&target, entry::build(&metadata, &payload), None).await;
        let partition = target.partition().map_or(-1, i64::from);
        results.push(match stored {
            Ok(position) => json!({ "messageId": format!("{position}:{partition}"), "errorCode": 0 }),
            Err(reason) => json!({ "errorCode": 2, "errorMsg": reason }),
        });
    }
    Ok(Json(json!({ "messagePublishResults": results, "schemaVersion": version.unwrap_or(0) })))
}

/// The version that messages carry, and how their text is to be written.
async fn schema(
    service: &BrokerService,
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
    let posted: Posted = serde_json::from_str(text)
        .map_err(|error| AdminError::bad_request(format!("valueSchema is no schema: {error}")))?;
    if posted.is_of_bytes() {
        return without_schema(service, topic).await;
    }
    let schema = posted.into_schema(topic)?;
    // Checked before the schema is added to the topic.
    if !WRITTEN.contains(&schema.r#type()) {
        return Err(unwritten(schema.r#type()));
    }
    let rule = rule(service, topic).await?;
    let unknown = || {
        AdminError::conflict("this schema is not known, and the namespace does not let clients add schemas")
    };
    let version = match rule.auto_update {
        true => service.schemas.add(topic, &schema, rule.strategy).await?,
        false => version_of(&service.schemas.all(topic).await?, &schema).ok_or_else(unknown)?,
    };
    Ok((Some(version), schema.r#type()))
}

async fn without_schema(service: &BrokerService, topic: &TopicName) -> AdminResult<(Option<u64>, Type)> {
    if rule(service, topic).await?.enforced
        && service.schemas.latest(topic).await?.is_some_and(|(_, latest)| !is_of_bytes(&latest.schema))
    {
        return Err(AdminError::conflict(
            "the topic has a schema and its namespace wants producers to have one",
        ));
    }
    Ok((None, Type::None))
}

fn encode(of: Type, text: &str) -> AdminResult<Bytes> {
    fn number<T: std::str::FromStr>(text: &str) -> AdminResult<T> {
        text.trim()
            .parse()
            .map_err(|_| AdminError::precondition(format!("{text:?} is no value of the schema's type")))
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
        other => return Err(unwritten(other)),
    })
}

fn unwritten(of: Type) -> AdminError {
    AdminError::precondition(format!("messages of type {of:?} cannot be written from text; use a client"))
}

fn metadata(
    service: &BrokerService,
    batch: &Messages,
    message: Message,
    version: Option<u64>,
) -> api::MessageMetadata {
    let now_ms = service.clock.unix_ms();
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
    fn text_is_written_as_the_schema_has_it_or_refused() {
        let encoded = |of, text| encode(of, text).map(|bytes| bytes.to_vec()).ok();
        assert_eq!(encoded(Type::Json, r#"{"a":1}"#), Some(br#"{"a":1}"#.to_vec()));
        assert_eq!(encoded(Type::Int16, "258"), Some(vec![1, 2]));
        assert_eq!(encoded(Type::Bool, "true"), Some(vec![1]));
        assert_eq!(encoded(Type::Double, "1"), Some(1_f64.to_be_bytes().to_vec()));
        assert_eq!((encoded(Type::Int8, "300"), encoded(Type::Avro, "{}")), (None, None));
        for of in WRITTEN {
            assert!(encoded(of, "1").or(encoded(of, "true")).is_some(), "{of:?}");
        }
    }
}
