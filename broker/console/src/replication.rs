//! Renders the two ways of copying between clusters: geo-replication, and the mirror of a Kafka cluster.

use axum::http::StatusCode;
use futures::stream::{self, StreamExt};
use magnetar_broker_cluster::calls::routes::topic_path;
use magnetar_common::text::age;
use magnetar_common::topic_name::TopicName;
use maud::{Markup, html};
use serde_json::Value;

use super::layout::Content;
use super::parts::{cluster_head, field, figure, items, more, plain, rate, table};
use super::readers::CONCURRENT_TOPICS;
use super::topics::topics_with_readers;
use super::visit::{PageError, PageRequest};

const ROWS_MAX: usize = 200;

pub(super) async fn links(visit: PageRequest) -> Content {
    let (topics, remark) = topics_with_readers(&visit).await?;
    let mut rows = Vec::new();
    let mut failures = Vec::new();
    let responses = stream::iter(topics).map(|topic| stats_of(&visit, topic));
    let responses: Vec<_> = responses.buffered(CONCURRENT_TOPICS).collect().await;
    for (topic, response) in responses {
        match response {
            Ok(stats) => {
                for (cluster, link) in stats["replication"].as_object().into_iter().flatten() {
                    rows.push(link_row(&visit, topic.as_str(), cluster, link));
                }
            }
            Err(error) => failures.push(format!("The links of {topic} are missing: {}", error.reason)),
        }
    }
    let columns = ["Topic", "To", "State", "Backlog in entries", "Delay", "Out/s"];
    Ok(html! {
        (cluster_head(&visit, "replication"))
        form.fields role="search" action="/console/replication" {
            (field(&visit, "Topic contains", "match", ""))
            (field(&visit, "Tenant or namespace", "in", "all"))
            button { "Filter" }
        }
        @for failure in &failures { p.alert { (failure) } }
        @if rows.is_empty() { p.empty { "No matching topic is replicated to another cluster." } }
        @else { (table("Links", &columns, html! { @for row in &rows { (row) } })) }
        (remark)
    })
}

async fn stats_of(visit: &PageRequest, topic: TopicName) -> (TopicName, Result<Value, PageError>) {
    let query = "perPartition=false&excludePublishers=true&excludeConsumers=true";
    let stats = visit.get(&format!("{}/stats?{query}", topic_path(&topic))).await;
    (topic, stats)
}

fn link_row(visit: &PageRequest, topic: &str, cluster: &str, link: &Value) -> Markup {
    let problem = link["stalledBecause"].as_str().or((link["connected"] != true).then_some("not connected"));
    html! {
        tr {
            th scope="row" { a href=(visit.link("topic", &[("topic", topic)])) { (topic.trim_start_matches("persistent://")) } }
            td { (cluster) }
            td.wraps { span.state.good[problem.is_none()] { (problem.unwrap_or("connected")) } }
            td { (figure(&link["replicationBacklog"])) }
            td { (age(link["replicationDelayInSeconds"].as_u64().unwrap_or(0))) }
            td { (rate(link["msgRateOut"].as_f64().unwrap_or(0.0))) }
        }
    }
}

pub(super) async fn mirror(visit: PageRequest) -> Content {
    let namespace = visit.namespace()?;
    let status = match visit.get::<Value>(&format!("/admin/v2/mirrors/{namespace}/status")).await {
        Ok(status) => mirror_status(&status),
        Err(error) if matches!(error.status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => {
            return Err(error);
        }
        Err(error) if error.status.is_client_error() => html! { p.empty { (error.reason) } },
        Err(error) => html! { p.alert { "The state of the mirror is unknown: " (error.reason) } },
    };
    Ok(html! {
        (cluster_head(&visit, "mirror"))
        form.fields role="search" action="/console/mirror" {
            (field(&visit, "Namespace", "namespace", namespace.as_str()))
            button { "Show its mirror" }
        }
        (status)
    })
}

fn mirror_status(status: &Value) -> Markup {
    let topics = items(&status["topics"]);
    let mut ordered = Vec::from_iter(topics);
    ordered.sort_by_key(|topic| (topic["problem"].is_null(), std::cmp::Reverse(topic["lag"].as_u64())));
    let rows = html! {
        @for topic in ordered.iter().take(ROWS_MAX) {
            @let problem = topic["problem"].as_str();
            tr {
                th scope="row" { bdi { (plain(&topic["topic"])) } }
                td { (figure(&topic["partitions"])) }
                td { (figure(&topic["lag"])) }
                td.wraps {
                    span.state.good[problem.is_none()] { (problem.unwrap_or("copying")) }
                    @for note in items(&topic["notes"]) { div.muted { (plain(note)) } }
                }
            }
        }
    };
    html! {
        @for problem in items(&status["problems"]) { p.alert { (plain(problem)) } }
        (table("Mirrored topics", &["Topic", "Partitions", "Offsets behind", "State"], rows))
        (more(topics.len(), ROWS_MAX))
    }
}
