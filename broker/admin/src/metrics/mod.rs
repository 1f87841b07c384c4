//! Serves `/metrics` in the Prometheus format, using Pulsar's metric names where the meaning is the same.
//!
//! All values are collected from the topics at scrape time, so metrics add no cost to the hot path. A scrape
//! must never load a topic or wait for a slow one. Unloaded topics are reported with their last known values,
//! because a backlog matters most when no consumer is connected. The size of every scrape is bounded.

mod accounts;
mod families;
mod health;
mod jobs;
mod kafka;
mod lines;
mod object_stores;
mod protocols;
mod series;
mod storage;
mod summary;
pub(crate) mod tenant;
mod topics;
mod traffic;
mod transactions;

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::stream::{self, StreamExt};
pub(crate) use lines::parse_line;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::protocol::Metric;
use magnetar_broker_maintenance::inventory::Census;
use magnetar_broker_topic::{Handle, TopicStats};
use magnetar_common::runtime::spawn_blocking;
use magnetar_common::telemetry::process;
use magnetar_common::topic_name::TopicName;
use prometheus_client::registry::Registry;

use crate::cluster::broker_pools;
use crate::http::error::{AdminError, AdminResult};
use crate::http::responses::MetricsText;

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
    metrics.extend(accounts::metrics(&service.accounts, service.config.metrics_objects_max));
    metrics.extend(accounts::storage_metrics(service, service.config.metrics_objects_max));
    metrics.push(health::register_unread(registry, service));
    health::register(registry, service, probe);
    if let Some(tier) = &service.tier {
        object_stores::register(registry, tier);
    }
    metrics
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

/// Renders the metrics in the Prometheus text format, with at most `--metrics-objects-max` objects of each kind.
pub(crate) async fn exposition(service: &Arc<BrokerService>) -> Result<String, std::fmt::Error> {
    let census = service.inventory.census().await.ok_or(std::fmt::Error)?;
    let mut registry = Registry::default();
    let (recorded, mut metrics) = tokio::join!(
        topics::record(service, &census, None),
        register_broker(&mut registry, service, &census, service.config.metrics_objects_max)
    );
    let mut recorded = recorded.ok_or(std::fmt::Error)?;
    metrics.push(Metric::omitted("topics", recorded.omitted_topics + census.unmeasured.len()));
    metrics.push(Metric::omitted("subscriptions", recorded.omitted_subscriptions));
    if service.serves(crate::readers::kafka_groups::PROTOCOL) {
        let loaded = &recorded.statistics.loaded;
        metrics.extend(
            kafka::register_all(&mut registry, service, &census, loaded, None).await.metrics(&census),
        );
    }
    let service = Arc::clone(service);
    let render = move || {
        recorded.families.broker(&service, recorded.loaded, &census.total(service.clock.unix_ms()));
        protocols::register(&mut registry, metrics);
        process::register(&mut registry);
        recorded.families.render(&registry)
    };
    spawn_blocking(render).await.map_err(|_| std::fmt::Error)?
}
