//! Renders the readers of all protocols in one list, and the page on which one of them is reset, paused or deleted.

use axum::http::StatusCode;
use futures::stream::{self, StreamExt};
use magnetar_broker_admin::readers::{Listing, Reader, ReaderKind, Reset};
use magnetar_broker_cluster::calls::routes::topic_path;
use magnetar_common::text::{age, count};
use magnetar_common::topic_name::{TopicName, encode};
use maud::{Markup, html};

use super::action::{Action, checkbox, select};
use super::layout::Content;
use super::parts::{field, hidden_fields, more, table, tiles};
use super::topics::topics_with_readers;
use super::visit::{PageError, PageRequest};

pub(super) const CONCURRENT_TOPICS: usize = 8;
const ROWS_MAX: usize = 200;
const TARGET_PARAMETERS: [&str; 4] = ["to", "since", "offset", "partition"];

pub(super) async fn all(visit: PageRequest) -> Content {
    let (topics, remark) = topics_with_readers(&visit).await?;
    let listings = stream::iter(topics).map(|topic| listing(&visit, topic));
    let listings: Vec<_> = listings.buffered(CONCURRENT_TOPICS).collect().await;
    let mut readers = Vec::new();
    for (topic, listing) in &listings {
        readers.extend(listing.iter().flat_map(|listing| &listing.readers).map(|reader| (topic, reader)));
    }
    readers.sort_by_key(|(_, reader)| std::cmp::Reverse(reader.lag.messages));
    let rows = html! {
        @for (topic, reader) in readers.iter().take(ROWS_MAX) {
            tr {
                th scope="row" { a href=(link(&visit, topic, reader)) { bdi { (reader.name) } } }
                td { (reader.lag) }
                td { (oldest(reader)) }
                td { (count(reader.member_count)) }
                td { (reader.kind.name()) @if let Some(pause) = reader.pause_state() { ", " strong { (pause) } } }
                td { a href=(visit.link("topic", &[("topic", topic.as_str())])) { (topic.namespace()) "/" (topic.local()) } }
            }
        }
    };
    Ok(html! {
        h1 { "Readers" }
        form.fields role="search" action="/console/readers" {
            (field(&visit, "Topic contains", "match", ""))
            (field(&visit, "Tenant or namespace", "in", "all"))
            button { "Filter" }
        }
        @for (topic, listing) in &listings {
            @if let Err(error) = listing { p.alert { "The readers of " (topic) " are missing: " (error.reason) } }
            @for problem in listing.iter().flat_map(|listing| &listing.problems) { p.alert { "In " (topic) ", " (problem) } }
        }
        @if readers.is_empty() { p.empty { "No readers were found. After a start, and for a new Kafka group, the list takes some seconds to fill." } }
        @else { (table("Readers", &["Reader", "Lag", "Oldest", "Members", "Kind", "Topic"], rows)) }
        (more(readers.len(), ROWS_MAX))
        p.muted { "A lag is a number of messages." }
        (remark)
    })
}

pub(super) async fn listing(
    visit: &PageRequest,
    topic: TopicName,
) -> (TopicName, Result<Listing, PageError>) {
    let readers = visit.get(&format!("{}/readers", topic_path(&topic))).await;
    (topic, readers)
}

pub(super) fn link(visit: &PageRequest, topic: &TopicName, reader: &Reader) -> String {
    let namespace = reader.group_namespace.as_deref().unwrap_or_default();
    visit.link("reader", &[("topic", topic.as_str()), ("name", &reader.name), ("group", namespace)])
}

fn oldest(reader: &Reader) -> String {
    match reader.age_seconds {
        Some(seconds) => age(seconds),
        None if reader.lag.messages == 0 => "–".into(),
        None => "unknown".into(),
    }
}

pub(super) async fn show(visit: PageRequest) -> Content {
    let topic = visit.topic()?;
    let name = visit.parameter("name").unwrap_or_default();
    let path = topic_path(&topic);
    let Listing { readers, problems } = visit.get(&format!("{path}/readers?name={}", encode(name))).await?;
    let Some(reader) =
        readers.into_iter().find(|reader| reader.group_namespace.as_deref() == visit.parameter("group"))
    else {
        if let Some(problem) = problems.first() {
            return Err(PageError { status: StatusCode::SERVICE_UNAVAILABLE, reason: problem.clone() });
        }
        return Err(PageError {
            status: StatusCode::NOT_FOUND,
            reason: format!("{topic} has no reader {name:?}"),
        });
    };
    let why = super::topic::why(&visit, &format!("{path}/subscription/{}", encode(name))).await;
    let path = format!("{path}/reader/{}", encode(name));
    let selector = format!("groupNamespace={}", encode(reader.group_namespace.as_deref().unwrap_or("none")));
    let figures = [
        ("Lag in messages", reader.lag.to_string()),
        ("Oldest", oldest(&reader)),
        ("Members", count(reader.member_count)),
    ];
    let delete = Action::new(
        "Delete",
        "DELETE",
        format!("{path}?{selector}&force={{force}}"),
        "The reader was deleted.",
    )
    .destructive(format!("Delete the position of {name} in this topic? This cannot be undone."))
    .then(visit.link("topic", &[("topic", topic.as_str())]));
    Ok(html! {
        h1 { small { (reader.kind.name()) " " } bdi { (name) } }
        p.facts {
            a href=(visit.link("topic", &[("topic", topic.as_str())])) { (topic) }
            @if let Some(state) = &reader.state { span { (state) } }
            @if let Some(pause) = reader.pause_state() { strong { (pause) } }
        }
        @for problem in &problems { p.alert { (problem) } }
        (tiles(&figures))
        (why)
        (pausing(&reader, format!("{path}/pause?{selector}")))
        (members(&reader))
        (partitions(&reader))
        h2 { "Reset" }
        (reset(&visit, &format!("{path}/reset?{selector}"), link(&visit, &topic, &reader), name).await)
        @if reader.kind != ReaderKind::Queue && topic.partition().is_none() {
            div.actions { (delete.folded("Delete the reader", checkbox("Disconnect a subscription's consumers", "force", false))) }
        }
    })
}

fn pausing(reader: &Reader, url: String) -> Markup {
    let pause = Action::new("Pause", "POST", url.clone(), "The reader was paused.");
    let resume = Action::new("Resume", "DELETE", url, "The reader was resumed.");
    html! {
        @if reader.kind != ReaderKind::KafkaGroup && !reader.is_paused { (pause.form("Pause delivery", html! {})) }
        @if reader.pause_state().is_some() { (resume.form("Resume delivery", html! {})) }
    }
}

fn members(reader: &Reader) -> Markup {
    let rows = html! {
        @for member in &reader.members {
            tr {
                th scope="row" { bdi { (member.name) } }
                td { (member.address) }
                td.wraps { (Vec::from_iter(member.partitions.iter().map(u32::to_string)).join(", ")) }
                td.wraps { bdi { (member.filter.as_deref().unwrap_or_default()) } }
            }
        }
    };
    html! {
        @if !reader.members.is_empty() {
            h2 { "Members" }
            (table("Members", &["Member", "Address", "Partitions", "Filter"], rows))
            (more(reader.member_count as usize, reader.members.len()))
        }
    }
}

fn offset(offset: Option<u64>) -> String {
    offset.map_or_else(|| "–".into(), |offset| offset.to_string())
}

fn partitions(reader: &Reader) -> Markup {
    let rows = html! {
        @for lag in &reader.partitions { tr { th scope="row" { (lag.partition) } td { (offset(lag.offset)) } td { (lag.lag) } } }
    };
    html! {
        @if reader.partitions.len() > 1 || reader.kind == ReaderKind::KafkaGroup {
            h2 { "Partitions" }
            (table("Partitions", &["Partition", "Committed offset", "Lag"], rows))
        }
    }
}

/// Renders the form that asks for a preview and, once it has a target, the preview with the button that applies it.
async fn reset(visit: &PageRequest, url: &str, own_page: String, name: &str) -> Markup {
    let target = visit.query(&TARGET_PARAMETERS);
    let url = format!("{url}&{target}");
    let mut preview = None;
    if !target.is_empty() {
        preview = Some(visit.get::<Reset>(&url).await);
    }
    let apply = Action::new("Apply the reset", "POST", url, "The reader was reset.")
        .destructive(format!(
            "Move {name}? It receives later messages again, and never receives earlier ones."
        ))
        .then(own_page);
    let ends = [
        ("", "the time or the offset"),
        ("earliest", "the oldest stored message"),
        ("latest", "the next message"),
    ];
    html! {
        form.fields aria-label="Preview a reset" action="/console/reader" {
            (hidden_fields(visit, &["topic", "name", "group", "in"]))
            (select("Move to", "to", &ends, visit.parameter("to").unwrap_or_default()))
            (field(visit, "Time", "since", "2h or 2026-01-31"))
            (field(visit, "Offset", "offset", ""))
            (field(visit, "Partition", "partition", "all"))
            button { "Preview" }
        }
        @match preview {
            None => {},
            Some(Err(error)) => p.alert { (error.reason) },
            Some(Ok(preview)) => {
                (table("Preview", &["Partition", "New offset", "Lag now", "Lag afterwards"], html! {
                    @for plan in &preview.partitions {
                        tr {
                            th scope="row" { (plan.partition) }
                            td { (offset(plan.offset)) } td { (plan.lag_before) } td { (plan.lag_after) }
                        }
                    }
                }))
                @if let Some(warning) = &preview.warning { p.alert { (warning) } }
                (apply.form("Reset", html! {}))
            },
        }
    }
}
