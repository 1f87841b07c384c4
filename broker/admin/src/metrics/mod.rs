//! Serves `/metrics` in the Prometheus format, using Pulsar's metric names where the meaning is the same.
//!
//! All values are collected from the topics at scrape time, so metrics add no cost to the hot path. A scrape
//! must never load a topic or wait for a slow one. Unloaded topics are reported with their last known values,
//! because a backlog matters most when no consumer is connected.

mod accounts;
mod families;
mod health;
mod jobs;
mod kafka;
mod lines;
mod object_stores;
mod protocols;
mod storage;
mod summary;
pub(crate) mod tenant;
mod traffic;
mod transactions;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use families::Families;
use futures::stream::{self, StreamExt};
pub(crate) use lines::parse_line;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::protocol::Metric;
use magnetar_broker_maintenance::inventory::Census;
use magnetar_broker_topic::{Handle, TopicStats};
use magnetar_common::telemetry::process;
use magnetar_common::topic_name::TopicName;
use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;

use crate::cluster::broker_pools;
use crate::http::error::{AdminError, AdminResult};
use crate::http::responses::MetricsText;
use crate::survey::Usage;

/// Number of topics whose stats are requested concurrently.
const CONCURRENT_TOPICS: usize = 64;
/// Timeout for one topic's stats. A slower topic is omitted from the scrape.
const STATS_TIMEOUT: Duration = Duration::from_secs(1);
const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

pub(crate) async fn scrape(State(service): State<Arc<BrokerService>>) -> MetricsText {
    MetricsText(response(exposition(&service).await))
}

/// Serves `/metrics/summary`: the totals and the largest topics. Its size does not grow with the number of
/// topics.
pub(crate) async fn scrape_summary(State(service): State<Arc<BrokerService>>) -> AdminResult<MetricsText> {
    match summary::exposition(&service).await {
        Some(text) => Ok(MetricsText(response(text))),
        None => Err(AdminError::new(StatusCode::SERVICE_UNAVAILABLE, "the broker is stopping")),
    }
}

/// Registers the metrics that both endpoints have, with at most `objects_max` objects of each kind. Returns those that
/// the caller passes to [`protocols::register`] together with its own.
async fn register_broker(
    registry: &mut Registry,
    service: &Arc<BrokerService>,
    census: &Arc<Census>,
    objects_max: usize,
) -> Vec<Metric> {
    let (probe, mut metrics, storage, backups, unserved, ()) = tokio::join!(
        health::probe(service),
        protocols::metrics(service, census, objects_max),
        storage::metrics(service),
        object_stores::backup_metrics(service),
        broker_pools::metric(service),
        transactions::register(registry, service)
    );
    metrics.extend(storage);
    metrics.extend(backups);
    metrics.extend(unserved);
    metrics.extend(traffic::metrics(&service.meters, objects_max));
    metrics.extend(jobs::metrics(service));
    metrics.extend(accounts::metrics(&service.accounts));
    metrics.extend(accounts::storage_metrics(service));
    health::register(registry, service, probe);
    if let Some(tier) = &service.tier {
        object_stores::register(registry, tier);
    }
    metrics
}

fn total(census: &Census, now_ms: u64) -> Usage {
    let mut total = Usage::default();
    for (_, gauges) in &census.topics {
        total.add(&Usage::of(gauges, now_ms));
    }
    total
}

fn response(text: Result<String, std::fmt::Error>) -> Response {
    match text {
        Ok(text) => ([(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

async fn stats_in_time(handle: Handle) -> Option<(TopicName, TopicStats)> {
    let stats = tokio::time::timeout(STATS_TIMEOUT, handle.stats()).await.ok()?.ok()?;
    Some((handle.name().parse::<TopicName>().ok()?, stats))
}

/// Returns the stats of the given topics, omitting those that fail or time out.
pub(crate) async fn stats_of(handles: Vec<Handle>) -> Vec<(TopicName, TopicStats)> {
    let responses = stream::iter(handles).map(stats_in_time);
    responses
        .buffer_unordered(CONCURRENT_TOPICS)
        .filter_map(|response| async move { response })
        .collect()
        .await
}

/// Records the metrics of the topics that pass a test. `topics` has the stats of those that are loaded.
fn record_topics(
    families: &Families,
    service: &BrokerService,
    census: &Census,
    topics: &[(TopicName, TopicStats)],
    is_wanted: &dyn Fn(&TopicName) -> bool,
) {
    let cluster = &service.config.cluster;
    let now_ms = service.clock.unix_ms();
    for (topic, stats) in topics {
        families.topic(cluster, topic, stats);
    }
    let loaded: HashSet<&TopicName> = topics.iter().map(|(topic, _)| topic).collect();
    for (topic, figures) in service.inventory.unloaded.figures(is_wanted) {
        if !loaded.contains(&topic) && service.ownership.is_held(&topic) {
            families.unloaded(cluster, &topic, &figures);
        }
    }
    for (topic, gauges) in census.topics.iter().filter(|(topic, _)| is_wanted(topic)) {
        if gauges.backlog > 0 {
            families.age(cluster, topic, &Usage::of(gauges, now_ms));
        }
        // Only the census includes the lag of consumer groups.
        if gauges.indexes.1 > 0 {
            families.backlog(cluster, topic, gauges.backlog);
        }
    }
}

/// Renders all metrics in the Prometheus text format.
pub(crate) async fn exposition(service: &Arc<BrokerService>) -> Result<String, std::fmt::Error> {
    let handles = service.topics.loaded();
    let asked = handles.len();
    let topics = stats_of(handles).await;
    let mut registry = Registry::default();
    let families = Families::register(&mut registry);
    let census = service.inventory.census().await.ok_or(std::fmt::Error)?;
    let now_ms = service.clock.unix_ms();
    families.broker(service, topics.len(), &total(&census, now_ms));
    record_topics(&families, service, &census, &topics, &|_| true);
    let mut metrics = register_broker(&mut registry, service, &census, usize::MAX).await;
    metrics.push(Metric::omitted("topics", asked - topics.len() + census.unmeasured.len()));
    if service.serves(crate::readers::kafka_groups::PROTOCOL) {
        metrics.extend(kafka::register_all(&mut registry, service, &census, &topics, None).await);
    }
    protocols::register(&mut registry, metrics);
    process::register(&mut registry);
    let mut text = String::new();
    encode(&mut text, &registry)?;
    Ok(text)
}
