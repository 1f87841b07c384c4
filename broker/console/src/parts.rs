//! Provides the HTML components that several console pages share.

use std::time::{Duration, UNIX_EPOCH};

use magnetar_broker_admin::survey::{Row, Summary, Usage};
use magnetar_common::text::{age, count, size};
use magnetar_common::topic_name::TopicName;
use maud::{Markup, html};
use serde_json::Value;

use super::visit::PageRequest;

/// Renders a labelled text input, prefilled with the request's parameter of the same name.
pub(super) fn field(visit: &PageRequest, label: &str, name: &str, example: &str) -> Markup {
    html! { label { (label) input name=(name) value=[visit.parameter(name)] placeholder=(example); } }
}

/// Renders hidden inputs that carry the named request parameters through a form submission.
pub(super) fn hidden_fields(visit: &PageRequest, names: &[&str]) -> Markup {
    html! { @for name in names { input type="hidden" name=(name) value=[visit.parameter(name)]; } }
}

pub(super) fn rate(per_second: f64) -> String {
    if (0.05..10.0).contains(&per_second) {
        format!("{per_second:.1}")
    } else {
        count(per_second.round() as u64)
    }
}

/// Renders an ISO 8601 timestamp from the REST API as `2026-01-31 08:15:00`.
pub(super) fn time(iso: &str) -> Markup {
    html! { time datetime=(iso) title=(iso) { (iso.get(..19).unwrap_or(iso).replace('T', " ")) } }
}

pub(super) fn tiles(figures: &[(&str, String)]) -> Markup {
    html! { dl.tiles { @for (name, value) in figures { div { dt { (name) } dd { (value) } } } } }
}

/// Renders a table that scrolls horizontally on narrow screens and can be scrolled with the keyboard.
pub(super) fn table(label: &str, columns: &[&str], rows: Markup) -> Markup {
    html! {
        div.scroll role="region" aria-label=(label) tabindex="0" {
            table {
                thead { tr { @for column in columns { th scope="col" { (column) } } } }
                tbody { (rows) }
            }
        }
    }
}

pub(super) fn more(all: usize, shown_max: usize) -> Markup {
    html! { @if all > shown_max { p.muted { (count((all - shown_max) as u64)) " more are not shown. Use the filter to find them." } } }
}

/// Renders a warning for each broker whose part of a list is missing.
pub(super) fn unreachable(brokers: &[String]) -> Markup {
    html! { @for broker in brokers { p.alert { "The broker " (broker) " does not respond, so this list may be incomplete." } } }
}

/// Renders a time in ms since the Unix epoch like [`time`].
pub(super) fn unix_time(unix_ms: u64) -> Markup {
    time(&humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(unix_ms)).to_string())
}

/// Renders the heading and the tabs of the pages about the cluster.
pub(super) fn cluster_head(visit: &PageRequest, current: &str) -> Markup {
    let pages = [
        ("cluster", "Servers"),
        ("transactions", "Transactions"),
        ("backups", "Backups"),
        ("replication", "Replication"),
        ("mirror", "Kafka mirror"),
    ];
    html! {
        h1 { "Cluster" }
        nav.tabs aria-label="Cluster" {
            @for (page, name) in pages {
                a href=(visit.link(page, &[])) aria-current=[(page == current).then_some("page")] { (name) }
            }
        }
    }
}

/// Renders the members of a JSON object as labels.
pub(super) fn chips(object: &Value) -> Markup {
    html! {
        @for (name, value) in object.as_object().into_iter().flatten() {
            " " bdi.chip.muted { (name) "=" (plain(value)) }
        }
    }
}

/// Returns a JSON string without its quotation marks, nothing for null, and any other value as JSON.
pub(super) fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}

/// Formats a number of a response, in which it may be missing.
pub(super) fn figure(value: &Value) -> String {
    value.as_u64().map_or_else(|| "unknown".to_owned(), count)
}

/// Returns the items of a JSON array, or none for any other value.
pub(super) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

pub(super) const USAGE: [&str; 4] = ["Backlog", "Size", "In/s", "Out/s"];

pub(super) fn usage_cells(usage: &Usage) -> Markup {
    html! {
        td { (usage.backlog_text()) } td { (size(usage.storage_size)) }
        td { (rate(usage.msg_rate_in)) } td { (rate(usage.msg_rate_out)) }
    }
}

/// Renders a topic's name as a link to the console page `page`.
pub(super) fn topic_link(visit: &PageRequest, name: &str, page: &str) -> Markup {
    html! {
        a href=(visit.link(page, &[("topic", name)])) {
            @for part in name.trim_start_matches("persistent://").split_inclusive('/') { (part) wbr; }
        }
    }
}

pub(super) fn topic_table(visit: &PageRequest, summary: &Summary) -> Markup {
    let rows = html! {
        @for Row { name, usage } in &summary.topics {
            tr {
                th scope="row" {
                    (topic_link(visit, name, "topic"))
                    @if usage.topics > 1 { " " span.chip.muted { (count(usage.topics)) " partitions" } }
                    @if summary.unused.contains(name) { " " span.chip.muted { "never used" } }
                }
                (usage_cells(usage))
                td { @if usage.msg_backlog > 0 { "≈ " (age(usage.backlog_age_seconds)) } @else { "–" } }
                td { (count(usage.consumers)) }
            }
        }
    };
    table("Topics", &[&["Topic"][..], &USAGE, &["Oldest", "Consumers"]].concat(), rows)
}

/// Renders a topic's heading and the tabs for its views.
pub(super) fn topic_head(visit: &PageRequest, topic: &TopicName, current: &str) -> Markup {
    let pages = [
        ("topic", "Subscriptions"),
        ("messages", "Messages"),
        ("live", "Live"),
        ("schema", "Schema"),
        ("settings", "Settings"),
    ];
    let whole = topic.without_partition();
    let letters =
        (current == "letters" || topic.local().contains("-DLQ")).then_some(("letters", "Dead letters"));
    html! {
        h1 {
            small { (topic.namespace()) "/" } wbr;
            @if let Some(number) = topic.partition() {
                a href=(visit.link(current, &[("topic", whole.as_str())])) { (whole.local()) } small { " partition " (number) }
            } @else {
                (topic.local())
            }
        }
        nav.tabs aria-label="This topic" {
            @for (page, name) in pages.into_iter().chain(letters) {
                a href=(visit.link(page, &[("topic", topic.as_str())]))
                    aria-current=[(page == current).then_some("page")] { (name) }
            }
        }
    }
}
