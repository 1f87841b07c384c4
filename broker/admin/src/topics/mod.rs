//! Serves topic operations: create, delete, inspect, unload, terminate and compact.

pub(crate) mod internal_info;
pub(crate) mod lookup;
pub(crate) mod merged_stats;
pub(crate) mod offload;
pub(crate) mod partitioners;
pub(crate) mod partitions;
pub(crate) mod scalable;
pub(crate) mod scalable_stats;
pub(crate) mod schemas;
pub(crate) mod transactions;
pub(crate) mod views;
pub(crate) mod why;
pub(crate) mod xa;

use std::collections::BTreeMap;

use axum::Json;
use axum::http::StatusCode;
use axum::response::NoContent;
use magnetar_broker_cluster::calls::routes::MARKED;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_topic::{CompactionStatus, InternalStats, Timeline, TopicStats};
use magnetar_common::bundles::{BundleRange, InvalidRange};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;
use magnetar_proto_bookkeeper::paths::ledger_path;

use crate::http::error::{AdminError, AdminResult, not_implemented};
use crate::http::extract::{JsonBody, Last, Namespace, OptionalBody, Params, RouteDomain, Topic};
use crate::http::responses::JsonOf;
use crate::http::routes::Requirement::{Consume, List, Lookup, TenantAdmin};
use crate::http::routes::{delete, get, post, put};
use crate::http::targets;
use crate::messages::message_id::MessagePosition;
use crate::tenancy::namespace_topics::listed;
use crate::{Routes, Service, plan};

/// Maximum size of the properties of a topic or a subscription, which take room in the metadata store.
const PROPERTY_BYTES_MAX: usize = 32 << 10;

pub(crate) fn segment_routes() -> Routes {
    Routes::new()
        .route(
            "/{tenant}/{namespace}/{topic}/stats",
            get(Lookup, stats).query(&["excludePublishers", "excludeConsumers"]),
        )
        .route(
            "/{tenant}/{namespace}/{topic}/internalStats",
            get(Lookup, internal_stats).query(&["metadata"]),
        )
        .route("/{tenant}/{namespace}/{topic}/timeline", get(Lookup, timeline))
        .route("/{tenant}/{namespace}/{topic}/unload", put(TenantAdmin, unload))
}

pub(crate) fn routes() -> Routes {
    segment_routes()
        .route("/{tenant}/{namespace}", get(List, list).query(&["bundle", "includeSystemTopic"]))
        .route(
            "/{tenant}/{namespace}/{topic}",
            get(List, list_in_bundle)
                .put(TenantAdmin, create)
                .delete(TenantAdmin, remove)
                .planned(plan::deletions::delete_topic)
                .query(&["force"]),
        )
        .route("/{tenant}/{namespace}/{topic}/internal-info", get(Lookup, internal_info::read))
        .route("/{tenant}/{namespace}/{topic}/lastMessageId", get(Consume, last_message_id))
        .route(
            "/{tenant}/{namespace}/{topic}/terminate",
            post(TenantAdmin, terminate).planned(plan::writes::terminate),
        )
        .route(
            "/{tenant}/{namespace}/{topic}/truncate",
            delete(TenantAdmin, truncate).planned(plan::deletions::truncate),
        )
        .route("/{tenant}/{namespace}/{topic}/trim", post(TenantAdmin, trim))
        .route(
            "/{tenant}/{namespace}/{topic}/compaction",
            get(TenantAdmin, compaction_status).put(TenantAdmin, compact),
        )
        .route(
            "/{tenant}/{namespace}/{topic}/properties",
            get(Lookup, properties)
                .put(TenantAdmin, set_properties)
                .delete(TenantAdmin, remove_property)
                .query(&["key"]),
        )
}

async fn list(
    service: Service,
    RouteDomain(domain): RouteDomain,
    Namespace(name): Namespace,
    params: Params,
) -> AdminResult<JsonOf<Vec<String>>> {
    let range = params.get("bundle").map(bundle).transpose()?;
    listed(&service, &name, &[domain], &params, range).await
}

fn bundle(text: &str) -> AdminResult<BundleRange> {
    text.parse().map_err(|error: InvalidRange| AdminError::precondition(error.to_string()))
}

/// Lists the topics in one bundle. On this route, the `{topic}` path segment holds a bundle range.
async fn list_in_bundle(
    service: Service,
    RouteDomain(domain): RouteDomain,
    Namespace(name): Namespace,
    Last(topic): Last<String>,
    params: Params,
) -> AdminResult<JsonOf<Vec<String>>> {
    let no_bundle = format!("{topic} is not a bundle range; to inspect a topic, use …/stats");
    let range = bundle(&topic).map_err(|_| AdminError::new(StatusCode::METHOD_NOT_ALLOWED, no_bundle))?;
    listed(&service, &name, &[domain], &params, Some(range)).await
}

/// Creates a non-partitioned topic. The body may contain the topic's properties. A broker that adds
/// partitions sets `magnetarAddPartition`, so that none is created for a topic that has been deleted meanwhile.
async fn create(
    service: Service,
    Topic(topic): Topic,
    params: Params,
    body: OptionalBody<BTreeMap<String, String>>,
) -> AdminResult<NoContent> {
    if service.store.partitions(&topic).await?.is_some() {
        return Err(AdminError::conflict(format!("partitioned topic {topic} already exists")));
    }
    let properties = body.json()?.unwrap_or_default();
    check_new_properties(&properties)?;
    let handle = if params.flag("magnetarAddPartition") {
        service.topics.add_partition(&topic).await?
    } else {
        service.topics.create(&topic).await?
    };
    if !properties.is_empty() {
        handle.change_properties(changes(properties)).await?;
    }
    Ok(NoContent)
}

/// Returns 501 if the properties request a shadow topic, which Pulsar's tools mark with
/// `PULSAR.SHADOW_SOURCE`.
pub(crate) fn check_new_properties(properties: &BTreeMap<String, String>) -> AdminResult<()> {
    if properties.contains_key("PULSAR.SHADOW_SOURCE") {
        return Err(not_implemented("replication to shadow topics"));
    }
    check_properties_size(properties)
}

pub(crate) fn check_properties_size(properties: &BTreeMap<String, String>) -> AdminResult<()> {
    let bytes: usize = properties.iter().map(|(key, value)| key.len() + value.len()).sum();
    if bytes > PROPERTY_BYTES_MAX {
        let reason =
            format!("the properties would take {bytes} bytes, and the limit is {PROPERTY_BYTES_MAX}");
        return Err(AdminError::precondition(reason));
    }
    Ok(())
}

fn changes(properties: BTreeMap<String, String>) -> Vec<(String, Option<String>)> {
    properties.into_iter().map(|(key, value)| (key, Some(value))).collect()
}

/// Returns a topic's properties. A partitioned topic stores them in its partition metadata.
async fn properties(service: Service, Topic(topic): Topic) -> AdminResult<Json<BTreeMap<String, String>>> {
    if let Some(record) = service.store.partitions(&topic).await? {
        return Ok(Json(record.properties.unwrap_or_default()));
    }
    Ok(Json(targets::load(&service, &topic).await?.properties().await?))
}

async fn set_properties(
    service: Service,
    Topic(topic): Topic,
    body: JsonBody<BTreeMap<String, String>>,
) -> AdminResult<NoContent> {
    let added = body.json()?;
    let Json(mut all) = properties(service.clone(), Topic(topic.clone())).await?;
    all.extend(added.clone());
    check_properties_size(&all)?;
    change_properties(&service, &topic, changes(added)).await
}

async fn change_properties(
    node: &Node,
    topic: &TopicName,
    changes: Vec<(String, Option<String>)>,
) -> AdminResult<NoContent> {
    if node.store.partitions(topic).await?.is_some() {
        node.store.change_partitioned_properties(topic, &changes).await?;
    } else {
        targets::load(node, topic).await?.change_properties(changes).await?;
    }
    Ok(NoContent)
}

async fn remove_property(service: Service, Topic(topic): Topic, params: Params) -> AdminResult<NoContent> {
    let key = params
        .get("key")
        .ok_or_else(|| AdminError::precondition("the query parameter key is required, as in ?key=NAME"))?;
    change_properties(&service, &topic, vec![(key.to_owned(), None)]).await
}

async fn timeline(service: Service, Topic(topic): Topic) -> AdminResult<Json<Timeline>> {
    Ok(Json(targets::load(&service, &topic).await?.timeline().await?))
}

async fn truncate(service: Service, Topic(topic): Topic) -> AdminResult<NoContent> {
    for name in targets::used(&service, &topic).await? {
        targets::load(&service, &name).await?.truncate().await?;
    }
    Ok(NoContent)
}

async fn trim(service: Service, Topic(topic): Topic) -> AdminResult<NoContent> {
    for name in targets::used(&service, &topic).await? {
        targets::load(&service, &name).await?.trim().await?;
    }
    Ok(NoContent)
}

/// Starts a compaction of a topic, or of each of its partitions. Returns 409 if one is already in progress.
async fn compact(service: Service, Topic(topic): Topic) -> AdminResult<NoContent> {
    for name in targets::used(&service, &topic).await? {
        targets::load(&service, &name).await?.compact().await?;
    }
    Ok(NoContent)
}

/// Returns a topic's compaction status. For a partitioned topic, returns the most significant one, such as
/// running or failed.
async fn compaction_status(service: Service, Topic(topic): Topic) -> AdminResult<Json<CompactionStatus>> {
    let mut most = CompactionStatus::default();
    for name in targets::used(&service, &topic).await? {
        let status = targets::load(&service, &name).await?.compaction_status().await?;
        if status.status > most.status {
            most = status;
        }
    }
    Ok(Json(most))
}

async fn remove(service: Service, Topic(topic): Topic, params: Params) -> AdminResult<NoContent> {
    if params.flag(MARKED) {
        service.deletions.delete_marked_log(&topic).await?;
        return Ok(NoContent);
    }
    if service.store.partitions(&topic).await?.is_some() {
        return Err(AdminError::precondition(format!(
            "topic {topic} is partitioned; use delete-partitioned-topic (…/partitions)"
        )));
    }
    service.deletions.delete_topic(&topic, params.flag("force")).await?;
    Ok(NoContent)
}

async fn stats(service: Service, Topic(topic): Topic, params: Params) -> AdminResult<JsonOf<TopicStats>> {
    if service.topics.get(&topic).is_none() && service.store.partitions(&topic).await?.is_some() {
        return Ok(JsonOf::new(partitions::stats(service, Topic(topic), params).await?.0));
    }
    let mut stats = targets::load(&service, &topic).await?.measured_stats().await?;
    if params.flag("excludePublishers") {
        stats.publishers.clear();
    }
    if params.flag("excludeConsumers") {
        for subscription in stats.subscriptions.values_mut() {
            subscription.consumers.clear();
        }
    }
    Ok(JsonOf::new(stats))
}

/// Returns a topic's ledgers and cursors. With `metadata=true`, also returns the bookies that store each
/// ledger.
async fn internal_stats(
    service: Service,
    Topic(topic): Topic,
    params: Params,
) -> AdminResult<JsonOf<InternalStats>> {
    let handle = targets::load(&service, &topic).await?;
    let mut stats = serde_json::to_value(handle.internal_stats().await?).map_err(AdminError::internal)?;
    let released = handle.released_ledgers().await?;
    for ledger in stats["ledgers"].as_array_mut().into_iter().flatten() {
        let Some(id) = ledger["ledgerId"].as_i64().and_then(LedgerId::from_wire) else { continue };
        if released.contains(&id) {
            // The id of a restored ledger may belong to another topic's ledger on the bookies, so it has no metadata.
            ledger["bookkeeperDeleted"] = true.into();
        } else if params.flag("metadata") {
            // The metadata is `null` for a ledger that was deleted in the meantime.
            let record = service.metadata.get(&ledger_path(id)).await.map_err(StoreError::from)?;
            let record = record.and_then(|record| LedgerMetadata::decode(&record.bytes).ok());
            ledger["metadata"] = record.map(|record| internal_info::shown(&record)).into();
        }
    }
    Ok(JsonOf::new(stats))
}

async fn last_message_id(service: Service, Topic(topic): Topic) -> AdminResult<Json<MessagePosition>> {
    let last = targets::load(&service, &topic).await?.last_position().await?;
    Ok(Json(MessagePosition::new(topic.partition(), last)))
}

/// Unloads a topic or its partitions. Succeeds if the topic exists but is not loaded.
async fn unload(service: Service, Topic(topic): Topic) -> AdminResult<NoContent> {
    let topics = targets::expand(&service, &topic).await?;
    let plain = topics.first() == Some(&topic);
    if plain && !service.store.topic_exists(&topic).await? {
        return Err(AdminError::not_found(format!("topic {topic}")));
    }
    targets::unload(&service, topics).await?;
    Ok(NoContent)
}

async fn terminate(service: Service, Topic(topic): Topic) -> AdminResult<Json<MessagePosition>> {
    let last = targets::load(&service, &topic).await?.terminate().await?;
    Ok(Json(MessagePosition::new(topic.partition(), last)))
}
