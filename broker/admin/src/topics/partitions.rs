//! Serves partitioned topics: their partition count, and statistics over all partitions.

use std::collections::BTreeMap;

use axum::response::NoContent;
use axum::{Extension, Json};
use futures::stream::{self, StreamExt, TryStreamExt};
use magnetar_broker_cluster::calls::routes::{self, TopicRead};
use magnetar_broker_cluster::node::{Node, partitions};
use magnetar_broker_core::transactions::STATE_TOPIC;
use magnetar_broker_metadata::access::Caller;
use magnetar_broker_metadata::namespace::PartitionedTopicMetadata;
use magnetar_broker_topic::{Handle, InternalStats, TopicError, TopicStats};
use magnetar_common::topic_name::TopicName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{JsonBody, Namespace, Params, RouteDomain, Topic};
use crate::http::routes::Requirement::{Lookup, TenantAdmin};
use crate::http::routes::{get, post};
use crate::http::targets;
use crate::messages::message_id::MessagePosition;
use crate::topics::{check_new_properties, merged_stats};
use crate::{Routes, Service, plan};

/// Returns the partition metadata route for segments, because tools request it for every topic.
pub(crate) fn segment_routes() -> Routes {
    Routes::new().route(
        "/{tenant}/{namespace}/{topic}/partitions",
        get(Lookup, read).query(&["checkAllowAutoCreation"]),
    )
}

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/{tenant}/{namespace}/partitioned", get(Lookup, list))
        .route(
            "/{tenant}/{namespace}/{topic}/partitions",
            get(Lookup, read)
                .query(&["checkAllowAutoCreation"])
                .put(TenantAdmin, create)
                .post(TenantAdmin, grow)
                .planned(plan_growth)
                .delete(TenantAdmin, remove)
                .planned(plan::deletions::delete_topic)
                .query(&["force"]),
        )
        .route("/{tenant}/{namespace}/{topic}/createMissedPartitions", post(TenantAdmin, create_missed))
        .route("/{tenant}/{namespace}/{topic}/partitioned-stats", get(Lookup, stats).query(&["perPartition"]))
        .route("/{tenant}/{namespace}/{topic}/partitioned-internalStats", get(Lookup, internal_stats))
        .route(
            "/{tenant}/{namespace}/{topic}/terminate/partitions",
            post(TenantAdmin, terminate).planned(plan::writes::terminate),
        )
}

/// The body of a request that sets a partition count: a plain number, or an object with properties.
#[derive(Deserialize, JsonSchema)]
#[serde(untagged)]
#[schemars(rename = "PartitionCount")]
enum Partitions {
    Count(u32),
    /// A number in a JSON string, as some clients send it.
    Text(String),
    Full(PartitionsWithProperties),
}

#[derive(Deserialize, JsonSchema)]
struct PartitionsWithProperties {
    partitions: u32,
    properties: Option<BTreeMap<String, String>>,
}

impl Partitions {
    fn parts(self) -> AdminResult<(u32, Option<BTreeMap<String, String>>)> {
        Ok(match self {
            Partitions::Count(partitions) => (partitions, None),
            Partitions::Text(text) => {
                let partitions = text.trim().parse();
                let no_number =
                    |_| AdminError::bad_request(format!("{text:?} is not a valid number of partitions"));
                (partitions.map_err(no_number)?, None)
            }
            Partitions::Full(full) => (full.partitions, full.properties),
        })
    }
}

async fn list(
    service: Service,
    RouteDomain(domain): RouteDomain,
    Namespace(name): Namespace,
) -> AdminResult<Json<Vec<String>>> {
    targets::policies(&service, &name).await?;
    let topics = service.store.partitioned_topics(domain, &name).await?;
    Ok(Json(topics.iter().map(ToString::to_string).collect()))
}

async fn read(
    service: Service,
    Extension(caller): Extension<Caller>,
    Topic(topic): Topic,
    params: Params,
) -> AdminResult<Json<PartitionedTopicMetadata>> {
    if topic == STATE_TOPIC.topic_name() {
        // A client with an HTTP service URL finds the transaction coordinators with this request.
        STATE_TOPIC.create(&service).await?;
    }
    let record = match service.store.partitions(&topic).await? {
        Some(record) => record,
        None => {
            let create = params.flag("checkAllowAutoCreation");
            if create {
                service.check_creation(&caller, &topic).await?;
            }
            let partitions = service.topics.partitions_for_use(&topic, create).await?;
            PartitionedTopicMetadata { partitions, ..PartitionedTopicMetadata::default() }
        }
    };
    Ok(Json(record))
}

async fn create(service: Service, Topic(topic): Topic, body: JsonBody<Partitions>) -> AdminResult<NoContent> {
    let (partitions, properties) = body.json()?.parts()?;
    check_new_properties(properties.as_ref().unwrap_or(&BTreeMap::new()))?;
    let record = PartitionedTopicMetadata { partitions, properties, ..PartitionedTopicMetadata::default() };
    service.store.create_partitioned(&topic, &record, service.config.max_partitions).await?;
    Ok(NoContent)
}

async fn plan_growth(service: Service, Topic(topic): Topic, body: JsonBody<Partitions>) -> plan::Planned {
    let (count, _) = body.json()?.parts()?;
    let had = service.store.check_growth(&topic, count, service.config.max_partitions).await?;
    let effect = format!(
        "The topic {topic} grows from {had} to {count} partitions, so keys move to other partitions."
    );
    let mut plan = plan::Plan::with_effect(effect);
    if count > had && !targets::used(&service, &topic).await?.is_empty() {
        plan.warnings.push(format!(
            "New messages of a key that moves in {topic} can be read before its earlier ones, and partitions cannot be removed."
        ));
    }
    Ok(Json(plan))
}

async fn grow(service: Service, Topic(topic): Topic, body: JsonBody<Partitions>) -> AdminResult<NoContent> {
    let (count, _) = body.json()?.parts()?;
    partitions::grow(&service, &topic, count).await?;
    Ok(NoContent)
}

/// Creates the partitions that no client has used yet, so that each is listed and has its subscriptions.
async fn create_missed(service: Service, Topic(topic): Topic) -> AdminResult<NoContent> {
    let record = metadata(&service, &topic).await?;
    partitions::create_missed(&service, &topic, record.partitions).await?;
    Ok(NoContent)
}

async fn remove(service: Service, Topic(topic): Topic, params: Params) -> AdminResult<NoContent> {
    service.deletions.delete_partitioned(&topic, params.flag("force")).await?;
    Ok(NoContent)
}

/// The statistics of all partitions together, and of each of them.
#[derive(Serialize, JsonSchema)]
pub(crate) struct PartitionedStats {
    #[serde(flatten)]
    #[schemars(with = "TopicStats")]
    total: Map<String, Value>,
    metadata: PartitionedTopicMetadata,
    #[schemars(with = "BTreeMap<String, TopicStats>")]
    partitions: Map<String, Value>,
}

pub(crate) async fn stats(
    service: Service,
    Topic(topic): Topic,
    params: Params,
) -> AdminResult<Json<PartitionedStats>> {
    let (record, mut partitions) =
        query_partitions(&service, &topic, TopicRead::Stats, async |handle: Handle| {
            handle.measured_stats().await
        })
        .await?;
    let total = merged_stats::of(partitions.values());
    // Partitions that have never been used are reported with empty statistics.
    let unused = serde_json::to_value(TopicStats::default()).map_err(AdminError::internal)?;
    for partition in 0..record.partitions {
        partitions.entry(topic.with_partition(partition).to_string()).or_insert_with(|| unused.clone());
    }
    // Per-partition statistics are included unless the caller opts out.
    if params.get("perPartition") == Some("false") {
        partitions.clear();
    }
    Ok(Json(PartitionedStats { total, metadata: record, partitions }))
}

#[derive(Serialize, JsonSchema)]
struct PartitionedInternalStats {
    metadata: PartitionedTopicMetadata,
    #[schemars(with = "BTreeMap<String, InternalStats>")]
    partitions: Map<String, Value>,
}

async fn internal_stats(
    service: Service,
    Topic(topic): Topic,
) -> AdminResult<Json<PartitionedInternalStats>> {
    let (record, partitions) =
        query_partitions(&service, &topic, TopicRead::InternalStats, async |handle: Handle| {
            handle.internal_stats().await
        })
        .await?;
    Ok(Json(PartitionedInternalStats { metadata: record, partitions }))
}

async fn terminate(
    service: Service,
    Topic(topic): Topic,
) -> AdminResult<Json<BTreeMap<String, MessagePosition>>> {
    let record = metadata(&service, &topic).await?;
    let mut last = BTreeMap::new();
    for partition in 0..record.partitions {
        let name = topic.with_partition(partition);
        let here = || async {
            AdminResult::Ok(MessagePosition::new(
                Some(partition),
                targets::load(&service, &name).await?.terminate().await?,
            ))
        };
        let position = service.calls.call_owner(&name, &routes::terminate(&name), here).await.required()?;
        last.insert(partition.to_string(), position);
    }
    Ok(Json(last))
}

async fn metadata(node: &Node, topic: &TopicName) -> AdminResult<PartitionedTopicMetadata> {
    let found = node.store.partitions(topic).await?;
    found.ok_or_else(|| {
        AdminError::not_found(format!("partitioned topic {topic}"))
            .with_hint("for a non-partitioned topic, use the plain command, such as `stats`")
    })
}

/// Queries every partition that has been used. Returns the topic's metadata and the results by partition
/// name. `ask` queries a local partition; `read` is the same query for another broker.
async fn query_partitions<T: Serialize, F: Future<Output = Result<T, TopicError>>>(
    node: &Node,
    topic: &TopicName,
    read: TopicRead<'_>,
    ask: impl Fn(Handle) -> F,
) -> AdminResult<(PartitionedTopicMetadata, Map<String, Value>)> {
    let record = metadata(node, topic).await?;
    let ask = &ask;
    let one = |name: TopicName| async move {
        if !targets::is_used(node, &name).await? {
            return Ok::<_, AdminError>(None);
        }
        let here = || async {
            let response = ask(targets::load(node, &name).await?).await?;
            serde_json::to_value(response).map_err(AdminError::internal)
        };
        let response =
            node.calls.call_owner(&name, &routes::read_topic(&name, read), here).await.required()?;
        Ok(Some((name.to_string(), response)))
    };
    let names = (0..record.partitions).map(|partition| topic.with_partition(partition));
    let responses: Vec<_> =
        stream::iter(names).map(one).buffered(targets::TOPICS_AT_A_TIME).try_collect().await?;

    Ok((record, responses.into_iter().flatten().collect()))
}
