//! Serves `/scalable`, the API for scalable topics that Pulsar 5's tools use. Any broker accepts these
//! requests and forwards them to the topic's controller when necessary.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::Query;
use axum::response::NoContent;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::scalable::{Properties, Record, Step};
use magnetar_broker_scalable as controller;
use magnetar_broker_scalable::{Request, Start};
use magnetar_broker_topic::policies::AUTO_SCALE;
use magnetar_common::topic_name::TopicName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{InPath, Last, Namespace, OptionalBody, Params, Subscription, Topic};
use crate::http::routes::Requirement::{Consume, List, Lookup, TenantAdmin};
use crate::http::routes::{get, post, put};
use crate::http::targets;
use crate::topics::scalable_stats;
use crate::{Routes, Service, plan};

pub(crate) fn routes() -> Routes {
    let topic_routes = Routes::new()
        .route(
            "/",
            get(Lookup, read)
                .put(TenantAdmin, create)
                .query(&["numInitialSegments"])
                .delete(TenantAdmin, remove)
                .planned(plan::deletions::delete_topic)
                .query(&["force"]),
        )
        .route("/migrate", post(TenantAdmin, migrate).warning("The migration cannot be undone, and the topic then needs clients that know scalable topics.").query(&["force"]))
        .route("/split/{segment}", post(TenantAdmin, split))
        .route("/merge/{segment}/{other}", post(TenantAdmin, merge))
        .route("/rebucket/{segment}", post(TenantAdmin, rebucket).query(&["bucketCount"]))
        .route("/stats", get(Lookup, scalable_stats::topic_stats))
        .route("/segments/{segment}/stats", get(Lookup, scalable_stats::segment_stats))
        .route("/subscriptions", get(Consume, subscriptions))
        .route(
            "/subscriptions/{subscription}",
            put(Consume, subscribe)
                .delete(Consume, unsubscribe)
                .planned(plan::deletions::unsubscribe)
                .query(&["force"]),
        )
        .route(
            "/subscriptions/{subscription}/seek",
            post(Consume, seek).planned(plan::deletions::seek).query(&["timestamp"]),
        )
        .route(
            "/subscriptions/{subscription}/skip-all",
            post(Consume, skip_all).planned(plan::deletions::skip_all),
        );
    Routes::new()
        .route("/{tenant}/{namespace}", get(List, list).query(&["property"]))
        .nest("/{tenant}/{namespace}/{topic}", topic_routes)
}

/// Returns a scalable topic's record, or 404.
pub(crate) async fn record(node: &Node, topic: &TopicName) -> AdminResult<Record> {
    let found = node.store.scalable_in_use(topic).await?;
    found.ok_or_else(|| AdminError::not_found(format!("scalable topic {topic}")))
}

async fn send_to_controller(
    service: &Arc<BrokerService>,
    topic: &TopicName,
    request: Request,
) -> AdminResult<NoContent> {
    // The namespace is checked first; otherwise a bundle would be acquired for a namespace that does not
    // exist.
    targets::policies(service, topic.namespace()).await?;
    controller::request(service, topic, request).await?;
    Ok(NoContent)
}

fn number<T: std::str::FromStr>(params: &Params, name: &str) -> AdminResult<Option<T>> {
    let wrong = |text| {
        AdminError::precondition(format!(
            "invalid {name} {text:?}; expected a whole number in the allowed range"
        ))
    };
    params.get(name).map(|text| text.parse().map_err(|_| wrong(text))).transpose()
}

fn required<T: std::str::FromStr>(params: &Params, name: &str) -> AdminResult<T> {
    number(params, name)?.ok_or_else(|| {
        AdminError::precondition(format!("the query parameter {name} is required, as in ?{name}=NUMBER"))
    })
}

/// Lists a namespace's scalable topics. Each `property=KEY=VALUE` in the query narrows the list.
async fn list(
    service: Service,
    Namespace(name): Namespace,
    Query(query): Query<Vec<(String, String)>>,
) -> AdminResult<Json<Vec<String>>> {
    targets::policies(&service, &name).await?;
    let pair = |(_, text): &(String, String)| {
        let wrong = || AdminError::precondition(format!("{text:?} is not a property; expected KEY=VALUE"));
        text.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned())).ok_or_else(wrong)
    };
    let wanted: Vec<_> =
        query.iter().filter(|(name, _)| name == "property").map(pair).collect::<AdminResult<_>>()?;
    let topics = service.store.scalable_topics_with(&name, &wanted).await?;
    Ok(Json(topics.iter().map(ToString::to_string).collect()))
}

/// A scalable topic's metadata in Pulsar's format.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct ScalableTopic {
    epoch: u64,
    next_segment_id: u64,
    segments: BTreeMap<String, SegmentInfo>,
    properties: Properties,
    auto_scale_policy: Option<Value>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct SegmentInfo {
    segment_id: u64,
    hash_range: HashRange,
    /// Either ACTIVE or SEALED.
    state: &'static str,
    parent_ids: Vec<u64>,
    child_ids: Vec<u64>,
    created_at_epoch: u64,
    /// The epoch is −1 while the segment is active.
    sealed_at_epoch: i64,
    legacy_topic_name: Option<String>,
    entry_bucket_splits: Vec<u16>,
}

#[derive(Serialize, JsonSchema)]
struct HashRange {
    start: u16,
    end: u16,
}

async fn read(service: Service, Topic(topic): Topic) -> AdminResult<Json<ScalableTopic>> {
    let Record { layout, properties, .. } = record(&service, &topic).await?;
    let mut children = layout.children();
    let mut segments = BTreeMap::new();
    for segment in &layout.segments {
        let info = SegmentInfo {
            segment_id: segment.id,
            hash_range: HashRange { start: segment.first, end: segment.last },
            state: scalable_stats::state(segment),
            parent_ids: segment.parents.clone(),
            child_ids: children.remove(&segment.id).unwrap_or_default(),
            created_at_epoch: segment.created.epoch,
            sealed_at_epoch: segment.sealed.map_or(-1, |sealed| sealed.epoch.cast_signed()),
            legacy_topic_name: layout.is_legacy(segment).then(|| layout.name_of(&topic, segment).to_string()),
            entry_bucket_splits: segment.bucket_ranges().skip(1).map(|(first, _)| first).collect(),
        };
        segments.insert(segment.id.to_string(), info);
    }
    let auto_scale_policy = service.policies.own(&topic).await?.get(AUTO_SCALE).cloned();
    Ok(Json(ScalableTopic {
        epoch: layout.epoch,
        next_segment_id: layout.next_id,
        segments,
        properties,
        auto_scale_policy,
    }))
}

/// Creates a scalable topic. The body may contain the topic's properties.
async fn create(
    service: Service,
    Topic(topic): Topic,
    params: Params,
    body: OptionalBody<Properties>,
) -> AdminResult<NoContent> {
    let segments = number(&params, "numInitialSegments")?.unwrap_or(1);
    controller::create(&service, &topic, segments, body.json()?.unwrap_or_default()).await?;
    Ok(NoContent)
}

async fn remove(service: Service, Topic(topic): Topic, params: Params) -> AdminResult<NoContent> {
    send_to_controller(&service, &topic, Request::Delete { force: params.flag("force") }).await
}

async fn migrate(service: Service, Topic(topic): Topic, params: Params) -> AdminResult<NoContent> {
    send_to_controller(&service, &topic, Request::Migrate { force: params.flag("force") }).await
}

async fn split(service: Service, Topic(topic): Topic, Last(segment): Last<u64>) -> AdminResult<NoContent> {
    send_to_controller(&service, &topic, Request::Change(Step::Split(segment))).await
}

#[derive(Deserialize)]
struct Pair {
    segment: u64,
    other: u64,
}

async fn merge(service: Service, Topic(topic): Topic, InPath(pair): InPath<Pair>) -> AdminResult<NoContent> {
    send_to_controller(&service, &topic, Request::Change(Step::Merge(pair.segment, pair.other))).await
}

async fn rebucket(
    service: Service,
    Topic(topic): Topic,
    Last(segment): Last<u64>,
    params: Params,
) -> AdminResult<NoContent> {
    send_to_controller(
        &service,
        &topic,
        Request::Change(Step::Rebucket(segment, required(&params, "bucketCount")?)),
    )
    .await
}

async fn subscriptions(service: Service, Topic(topic): Topic) -> AdminResult<Json<Vec<String>>> {
    Ok(Json(record(&service, &topic).await?.subscriptions.into_keys().collect()))
}

/// Creates a subscription at the earliest stored message, as Pulsar does. The consumers that later connect
/// determine its type.
async fn subscribe(
    service: Service,
    Topic(topic): Topic,
    Subscription(name): Subscription,
) -> AdminResult<NoContent> {
    send_to_controller(
        &service,
        &topic,
        Request::Subscribe { name, start: Start::Earliest, properties: Properties::new() },
    )
    .await
}

async fn unsubscribe(
    service: Service,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    params: Params,
) -> AdminResult<NoContent> {
    send_to_controller(&service, &topic, Request::Unsubscribe { name, force: params.flag("force") }).await
}

async fn seek(
    service: Service,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    params: Params,
) -> AdminResult<NoContent> {
    send_to_controller(&service, &topic, Request::Seek { name, unix_ms: required(&params, "timestamp")? })
        .await
}

async fn skip_all(
    service: Service,
    Topic(topic): Topic,
    Subscription(name): Subscription,
) -> AdminResult<NoContent> {
    send_to_controller(&service, &topic, Request::SkipAll { name: Some(name) }).await
}
