//! Draws a topic's entries as a timeline, with each subscription's progress below it on the same scale.

use magnetar_broker_topic::Timeline;
use magnetar_common::text::{age, count, size};
use maud::{Markup, html};

use super::parts::time;

/// Minimum width of a drawn range, so that one entry among millions is still visible.
const WIDTH_PERCENT_MIN: f64 = 0.3;

/// Renders the stored entries. The retention is left out for a topic of Kafka's, whose own settings say what it keeps.
pub(super) fn axis(line: &Timeline, shows_retention: bool) -> Markup {
    let retention = match (line.retention_seconds, line.retention_bytes) {
        (Some(0), _) | (_, Some(0)) => "are deleted".to_owned(),
        (seconds, bytes) => {
            let most = bytes.map(|bytes| format!(", up to {}", size(bytes))).unwrap_or_default();
            format!("are retained for {}{most}", seconds.map_or("ever".into(), age))
        }
    };
    html! {
        @if line.entries > 0 {
            svg.lane aria-hidden="true" { (span(line, "stored", 0, line.entries)) }
            div.axis {
                @for (name, at) in ["oldest stored", "middle", "newest"].iter().zip(&line.times) { span { (name) br; (time(at)) } }
            }
        }
        p.facts { span { (count(line.entries)) " entries" @if shows_retention { "; acknowledged entries " (retention) } } span { "times in UTC" } }
    }
}

pub(super) fn lane(line: &Timeline, subscription: &str) -> Markup {
    let Some(lane) = line.lanes.iter().find(|lane| lane.subscription == subscription && line.entries > 0)
    else {
        return html! {};
    };
    let read = lane.read.max(lane.cursor);
    let starts = [lane.cursor].into_iter().chain(lane.acknowledged.iter().map(|(_, end)| *end));
    html! {
        svg.lane role="img" aria-label={ "acknowledged up to entry " (lane.cursor) " of " (line.entries) } {
            (span(line, "acked", 0, lane.cursor))
            (span(line, "given", lane.cursor, read))
            (span(line, "waiting", read, line.entries))
            @for (from, to) in &lane.acknowledged { (span(line, "acked", *from, *to)) }
            @for (from, (to, _)) in starts.zip(&lane.acknowledged) { (span(line, "hole", from, *to)) }
        }
        p.facts.legend {
            span.acked { "acknowledged" }
            @if lane.holes > 0 {
                span.hole {
                    "holes: " (count(lane.holes))
                    @if lane.holes > lane.acknowledged.len() as u64 { ", the first " (lane.acknowledged.len()) " drawn" }
                }
            }
            @if read > lane.cursor {
                span.given {
                    "delivered, unacknowledged"
                    @if lane.delayed > 0 { ", or delayed: " (count(lane.delayed)) ", next at " (time(&lane.next_due)) }
                }
            }
            @if read < line.entries { span.waiting { "not delivered yet" } }
        }
    }
}

fn span(line: &Timeline, class: &str, from: u64, to: u64) -> Markup {
    let percent = |entries: u64| entries as f64 * 100.0 / line.entries as f64;
    let width = percent(to.saturating_sub(from)).max(WIDTH_PERCENT_MIN);
    let x = format!("{:.2}%", percent(from).min(100.0 - width));
    let width = format!("{width:.2}%");
    html! { @if to > from { rect class=(class) x=(x) width=(width) height="100%" {} } }
}
