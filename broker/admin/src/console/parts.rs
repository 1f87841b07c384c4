//! What several pages are made of.

use magnetar_common::text::{age, count, size};
use magnetar_common::topic_name::TopicName;
use maud::{Markup, html};

use super::visit::Visit;
use crate::survey::{Row, Usage};

/// With the value that the page was asked for with.
pub(super) fn field(visit: &Visit, label: &str, name: &str, example: &str) -> Markup {
    html! { label { (label) input name=(name) value=[visit.parameter(name)] placeholder=(example); } }
}

/// Parameters that a form passes on.
pub(super) fn kept(visit: &Visit, names: &[&str]) -> Markup {
    html! { @for name in names { input type="hidden" name=(name) value=[visit.parameter(name)]; } }
}

pub(super) fn rate(per_second: f64) -> String {
    if (0.05..10.0).contains(&per_second) {
        format!("{per_second:.1}")
    } else {
        count(per_second.round() as u64)
    }
}

/// `2026-01-31 08:15:00` of what the REST prints.
pub(super) fn time(iso: &str) -> Markup {
    html! { time datetime=(iso) title=(iso) { (iso.get(..19).unwrap_or(iso).replace('T', " ")) } }
}

pub(super) fn tiles(figures: &[(&str, String)]) -> Markup {
    html! { dl.tiles { @for (name, value) in figures { div { dt { (name) } dd { (value) } } } } }
}

/// On a narrow screen it scrolls by itself, also by keyboard.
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

pub(super) const USAGE: [&str; 4] = ["Backlog", "Size", "In/s", "Out/s"];

pub(super) fn usage_cells(usage: &Usage) -> Markup {
    html! {
        td { (count(usage.msg_backlog)) } td { (size(usage.storage_size)) }
        td { (rate(usage.msg_rate_in)) } td { (rate(usage.msg_rate_out)) }
    }
}

/// Each leads to `page`.
pub(super) fn topic_table(visit: &Visit, rows: &[Row], page: &str) -> Markup {
    let rows = html! {
        @for Row { name, usage } in rows {
            tr {
                th scope="row" {
                    a href=(visit.link(page, &[("topic", name)])) {
                        @for part in name.trim_start_matches("persistent://").split_inclusive('/') { (part) wbr; }
                    }
                }
                (usage_cells(usage))
                td { @if usage.msg_backlog > 0 { "≈ " (age(usage.backlog_age_seconds)) } @else { "–" } }
                td { (count(usage.consumers)) }
            }
        }
    };
    table("Topics", &[&["Topic"][..], &USAGE, &["Oldest", "Consumers"]].concat(), rows)
}

/// A topic's name, and the ways to look at it.
pub(super) fn topic_head(visit: &Visit, topic: &TopicName, current: &str) -> Markup {
    let pages = [("topic", "Subscriptions"), ("messages", "Messages"), ("live", "Live")];
    let letters =
        (current == "letters" || topic.local().contains("-DLQ")).then_some(("letters", "Dead letters"));
    html! {
        h1 { small { (topic.namespace()) "/" } wbr; (topic.local()) }
        nav.tabs aria-label="This topic" {
            @for (page, name) in pages.into_iter().chain(letters) {
                a href=(visit.link(page, &[("topic", topic.as_str())]))
                    aria-current=[(page == current).then_some("page")] { (name) }
            }
        }
    }
}
