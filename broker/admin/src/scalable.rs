//! Serves `/scalable`, the API for scalable topics that Pulsar 5's tools use. Any broker accepts these
//! requests and forwards them to the topic's controller when necessary.

use std::sync::Arc;

use axum::Json;
use axum::extract::Query;
use axum::response::NoContent;
use magnetar_broker_core::controller;
use magnetar_broker_core::controller::{Order, Request, Start};
use magnetar_broker_core::scalable::{Properties, Record, Segment, Step};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_topic::policies::AUTO_SCALE;
use magnetar_common::topic_name::TopicName;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::error::{AdminError, AdminResult};
use super::extract::{Body, InPath, Last, Namespace, Params, Subscription, Topic};
use super::routes::Requirement::{Broker, Consume, List, Lookup, TenantAdmin};
use super::routes::{get, post, put};
use super::{Routes, Service, scalable_stats, targets};

pub(super) fn routes() -> Routes {
    let topic_routes = Routes::new()
        .route("/", get(Lookup, read).put(TenantAdmin, create).delete(TenantAdmin, remove).query(&["force"]))
        .route("/migrate", post(TenantAdmin, migrate).query(&["force"]))
        .route("/split/{segment}", post(TenantAdmin, split))
        .route("/merge/{segment}/{other}", post(TenantAdmin, merge))
        .route("/rebucket/{segment}", post(TenantAdmin, rebucket))
        .route("/stats", get(Lookup, scalable_stats::topic_stats))
        .route("/segments/{segment}/stats", get(Lookup, scalable_stats::segment_stats))
        .route("/subscriptions", get(Consume, subscriptions))
        .route(
            "/subscriptions/{subscription}",
            put(Consume, subscribe).delete(Consume, unsubscribe).query(&["force"]),
        )
        .route("/subscriptions/{subscription}/seek", post(Consume, seek))
        .route("/subscriptions/{subscription}/skip-all", post(Consume, skip_all));
    Routes::new()
        .route("/orders", post(Broker, carry_out))
        .route("/requests", post(Broker, serve))
        .route("/{tenant}/{namespace}", get(List, list))
        .nest("/{tenant}/{namespace}/{topic}", topic_routes)
}

/// Returns a scalable topic's record, or 404.
pub(super) async fn record(service: &BrokerService, topic: &TopicName) -> AdminResult<Record> {
    let found = service.store.scalable_in_use(topic).await?;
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

/// Returns a scalable topic's metadata in Pulsar's JSON format.
async fn read(service: Service, Topic(topic): Topic) -> AdminResult<Json<Value>> {
    let Record { layout, properties, .. } = record(&service, &topic).await?;
    let mut children = layout.children();
    let shown = |segment: &Segment| {
        let fields = json!({
            "segmentId": segment.id,
            "hashRange": { "start": segment.first, "end": segment.last },
            "state": scalable_stats::state(segment),
            "parentIds": segment.parents,
            "childIds": children.remove(&segment.id).unwrap_or_default(),
            "createdAtEpoch": segment.created.epoch,
            "sealedAtEpoch": segment.sealed.map_or(json!(-1), |sealed| json!(sealed.epoch)),
            "legacyTopicName": layout.is_legacy(segment).then(|| layout.name_of(&topic, segment).to_string()),
            "entryBucketSplits": Vec::from_iter(segment.bucket_ranges().skip(1).map(|(first, _)| first)),
        });
        (segment.id.to_string(), fields)
    };
    Ok(Json(json!({
        "epoch": layout.epoch,
        "nextSegmentId": layout.next_id,
        "segments": Map::from_iter(layout.segments.iter().map(shown)),
        "properties": properties,
        "autoScalePolicy": service.policies.own(&topic).await?.get(AUTO_SCALE),
    })))
}

/// Creates a scalable topic. The body may contain the topic's properties.
async fn create(service: Service, Topic(topic): Topic, params: Params, body: Body) -> AdminResult<NoContent> {
    let segments = number(&params, "numInitialSegments")?.unwrap_or(1);
    controller::create(&service, &topic, segments, body.optional_json()?.unwrap_or_default()).await?;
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

/// Executes a controller's command on a segment that this broker serves.
async fn carry_out(service: Service, body: Body) -> AdminResult<Json<Value>> {
    let (segment, order): (String, Order) = body.json()?;
    Ok(Json(controller::carry_out(&service, &segment.parse()?, &order).await?))
}

/// Handles another broker's request for a topic whose controller runs on this broker.
async fn serve(service: Service, body: Body) -> AdminResult<Json<()>> {
    let (topic, request): (String, Request) = body.json()?;
    Ok(Json(controller::serve(&service, &topic.parse::<TopicName>()?.scalable(), request).await?))
}
