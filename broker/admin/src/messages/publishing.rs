//! Serves `/topics`, which publishes messages over HTTP.
//!
//! The messages for one partition are stored in order. Values arrive as text, so a schema type that cannot be
//! encoded from text alone, such as binary Avro, is rejected.

use std::sync::Arc;

use axum::Extension;
use magnetar_broker_core::client::{BatchWriter, EntrySchema, ProducerOptions};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_message::rest::{BodyError, Messages, Published, check_encodable};
use magnetar_broker_metadata::access::Caller;
use magnetar_broker_metadata::schemas::version_bytes;
use magnetar_common::topic_name::{Domain, TopicName};
use magnetar_proto_pulsar::api::schema::Type;

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{JsonBody, Last, Params, Topic};
use crate::http::responses::JsonOf;
use crate::http::routes::Requirement::Publish;
use crate::http::routes::post;
use crate::http::targets;
use crate::topics::partitioners::Partitioner;
use crate::topics::schemas::SchemaBody;
use crate::{Routes, Service};

pub(crate) fn routes() -> Routes {
    // Nested routes would rewrite the URI of each request.
    let mut routes = Routes::new();
    for domain in ["persistent", "non-persistent"] {
        let path = format!("/topics/{domain}/{{tenant}}/{{namespace}}/{{topic}}");
        routes = routes
            .route(&path, post(Publish, to_topic).query(&["partitioner"]))
            .route(&format!("{path}/partitions/{{partition}}"), post(Publish, to_partition));
    }
    routes
}

/// Maximum total size of a string that is repeated for every message: `producerName` in storage, `errorMsg`
/// in the response.
const REPEATED_BYTES_MAX: usize = 4 << 20;

/// Maximum length of one message's `errorMsg`, which may include the topic name.
const REASON_BYTES_MAX: usize = 512;

impl From<BodyError> for AdminError {
    fn from(error: BodyError) -> Self {
        match error {
            BodyError::Malformed(reason) => AdminError::bad_request(reason),
            BodyError::Unencodable(reason) => AdminError::precondition(reason),
        }
    }
}

async fn to_topic(
    service: Service,
    Extension(caller): Extension<Caller>,
    Topic(topic): Topic,
    params: Params,
    body: JsonBody<Messages>,
) -> AdminResult<JsonOf<Published>> {
    publish(&service, &caller, &topic, None, params.get("partitioner"), Messages::parse(body.bytes())?).await
}

async fn to_partition(
    service: Service,
    Extension(caller): Extension<Caller>,
    Topic(topic): Topic,
    Last(partition): Last<u32>,
    body: JsonBody<Messages>,
) -> AdminResult<JsonOf<Published>> {
    publish(&service, &caller, &topic, Some(partition), None, Messages::parse(body.bytes())?).await
}

async fn publish(
    service: &Arc<BrokerService>,
    caller: &Caller,
    topic: &TopicName,
    partition: Option<u32>,
    partitioner_name: Option<&str>,
    batch: Messages,
) -> AdminResult<JsonOf<Published>> {
    let count = batch.count();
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
    if partition.is_none() && batch.has_keys() {
        let name = partitioner_name.unwrap_or("auto");
        partitioner = Partitioner::choose(service, topic, partitions, name).await?;
    }
    let (version, of) = schema(service, caller, topic, &batch).await?;
    // Messages without a key take turns from a random partition, so that small requests are spread too.
    let mut turn = service.random.below(u64::from(partitions)) as u32;
    let mut target_of = |key: Option<&str>| {
        turn += 1;
        match (partition, partitions) {
            (_, 0) => topic.clone(),
            (Some(partition), _) => topic.with_partition(partition),
            (None, n) => {
                let of_key = key.map(|key| partitioner.partition(key.as_bytes(), n));
                topic.with_partition(of_key.unwrap_or((turn - 1) % n))
            }
        }
    };
    // All messages are encoded before the first is stored.
    let entries =
        batch.into_entries(of, version.map(version_bytes), service.clock.unix_ms(), &mut target_of)?;
    let chosen: Vec<_> = entries.iter().map(|(target, _)| target.partition()).collect();
    let schema = if version.is_some() { EntrySchema::Accepted } else { EntrySchema::Absent };
    let options = ProducerOptions { schema, client_version: "REST".into(), ..ProducerOptions::default() };
    let mut writer = BatchWriter::new(&service.messaging, options);
    let outcomes = writer.write(entries).await;
    writer.close().await;
    let mut published = Published::new(version);
    for (outcome, partition) in outcomes.into_iter().zip(chosen) {
        match outcome {
            Ok(stored) => published.add_stored(stored.position, partition),
            Err(error) => published.add_failure(&error.to_string(), REASON_BYTES_MAX.min(repeated_bytes_max)),
        }
    }
    Ok(JsonOf::encoded(published.to_json()))
}

/// Returns the topic's number of partitions, which is 0 for a non-partitioned topic. A missing topic may be created.
async fn partition_count(service: &BrokerService, caller: &Caller, topic: &TopicName) -> AdminResult<u32> {
    let is_stored_whole = topic.domain() == Domain::Persistent && topic.partition().is_none();
    if !service.policies.is_live(topic.namespace()).await? {
        targets::policies(service, topic.namespace()).await?;
    } else if is_stored_whole && service.topics.get(topic).is_some() {
        // A loaded persistent topic has a record, which rules out a partitioned topic of the same name.
        // The namespace may have been marked a moment ago. Only a forced deletion removes a namespace with such a record,
        // and the producers of all protocols are served until it closes the topic.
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
    check_encodable(schema.r#type())?;
    service.access.check_producer_schema(&service.schemas, caller, topic, &schema).await?;
    Ok((Some(service.messaging.register_schema(topic, &schema).await?), schema.r#type()))
}

async fn without_schema(service: &BrokerService, topic: &TopicName) -> AdminResult<(Option<u64>, Type)> {
    Ok((service.messaging.producer_schema(topic, None).await?, Type::None))
}
