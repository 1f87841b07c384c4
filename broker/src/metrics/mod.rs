//! `/metrics`, in Prometheus's format, under Pulsar's names where the meaning is the same.
//!
//! Called by the HTTP router. Everything is gathered from the topics when it is asked for, so that counting costs the
//! hot path nothing; it must never load a topic or wait for a slow one. Of topics that are not in memory it tells the last
//! figures: a backlog matters most when no consumer is there.

mod families;
mod lines;

use crate::broker::BrokerService;
use crate::topic::{Handle, TopicStats};
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use families::Families;
use futures::stream::{self, StreamExt};
pub(crate) use lines::parse_line;
use magnetar_common::topic_name::TopicName;
use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

/// Topics asked at the same time.
const CONCURRENT: usize = 64;
/// A topic that does not answer by then is left out of this scrape.
const ANSWER_LIMIT: Duration = Duration::from_secs(1);
const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

pub(crate) async fn scrape(State(service): State<Arc<BrokerService>>) -> Response {
    match exposition(&service).await {
        Ok(text) => ([(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

/// The stats of these topics, without those that do not answer in time.
pub(crate) async fn stats_of(handles: Vec<Handle>) -> Vec<(TopicName, TopicStats)> {
    let answers = stream::iter(handles).map(|handle| async move {
        let stats = tokio::time::timeout(ANSWER_LIMIT, handle.stats()).await.ok()?.ok()?;
        Some((handle.name().parse::<TopicName>().ok()?, stats))
    });
    answers.buffer_unordered(CONCURRENT).filter_map(|answer| async move { answer }).collect().await
}

/// Every metric, as Prometheus reads it.
pub(crate) async fn exposition(service: &BrokerService) -> Result<String, std::fmt::Error> {
    let topics = stats_of(service.topics.loaded()).await;
    let mut registry = Registry::default();
    let families = Families::register(&mut registry);
    families.broker(service, topics.len());
    for (topic, stats) in &topics {
        families.topic(&service.config.cluster, topic, stats);
    }
    let loaded: HashSet<&TopicName> = topics.iter().map(|(topic, _)| topic).collect();
    for (topic, figures) in service.unloaded.figures() {
        if !loaded.contains(&topic) && service.ownership.is_owned(&topic) {
            families.unloaded(&service.config.cluster, &topic, &figures);
        }
    }
    let mut text = String::new();
    encode(&mut text, &registry)?;
    Ok(text)
}
