//! Draws the rates, the backlog and the publish latency of the last hour.

use magnetar_broker_admin::survey::history::Sum;
use magnetar_broker_maintenance::inventory::history::{Point, STEP_SECONDS};
use magnetar_broker_topic::timestamp::iso8601;
use magnetar_common::text::{age, count};
use maud::{Markup, html};

use super::parts::rate;
use super::visit::PageRequest;

const WIDTH: f64 = 360.0;
const HEIGHT: f64 = 100.0;

/// Minimum time that a graph spans, so that the first points of a broker do not fill it.
const SPAN_SECONDS_MIN: u64 = 300;

/// Maximum number of places in a graph that show their values under the pointer.
const HINTS_MAX: usize = 40;

/// One line of a graph: its CSS class, its name and its value at a point.
type Line = (&'static str, &'static str, fn(&Point) -> f64);

/// Renders the graphs of the history at a REST path, or nothing if the visitor may not read it.
pub(super) async fn of(visit: &PageRequest, path: &str) -> Markup {
    let Ok(sums) = visit.get::<Vec<Sum>>(&format!("{path}/history")).await else { return html! {} };
    draw(&sums)
}

pub(super) fn draw(sums: &[Sum]) -> Markup {
    let is_incomplete = sums.iter().any(|sum| sum.unknown_brokers > 0);
    let points = Vec::from_iter(sums.iter().map(|sum| sum.point));
    if points.len() < 2 {
        return html! { p.empty { "The graphs appear within " (2 * STEP_SECONDS) " seconds." } };
    }
    let rates: [Line; 2] = [
        ("first", "in", |point| point.msg_rate_in.into()),
        ("second", "out", |point| point.msg_rate_out.into()),
    ];
    html! {
        @if is_incomplete { p.empty { "A broker has not responded, so the graphs lack its part." } }
        div.graphs {
            (graph("Messages per second", &points, &rates, rate))
            (graph("Backlog", &points, &[("first", "entries", |point| point.msg_backlog as f64)], |value| count(value as u64)))
            (graph("Publish latency", &points, &[("first", "mean", |point| point.publish_latency_ms.into())], |ms| format!("{} ms", rate(ms))))
        }
    }
}

/// Returns the lowest of 1, 2, 5, 10, 20 and so on that is at least `value`.
fn round_up(value: f64) -> f64 {
    let power = 10_f64.powf(value.max(1.0).log10().floor());
    [1.0, 2.0, 5.0].into_iter().map(|digit| digit * power).find(|top| *top >= value).unwrap_or(10.0 * power)
}

fn graph(title: &str, points: &[Point], lines: &[Line], show: fn(f64) -> String) -> Markup {
    let newest = &points[points.len() - 1];
    let span = (newest.time - points[0].time).max(SPAN_SECONDS_MIN);
    let top = round_up(lines.iter().flat_map(|(_, _, value)| points.iter().map(value)).fold(0.0, f64::max));
    let x = |point: &Point| WIDTH * (1.0 - (newest.time - point.time) as f64 / span as f64);
    let path = |value: fn(&Point) -> f64| {
        String::from_iter(
            points.iter().map(|point| format!("{:.1},{:.1} ", x(point), HEIGHT * (1.0 - value(point) / top))),
        )
    };
    let values = |point: &Point| {
        Vec::from_iter(lines.iter().map(|(_, name, value)| format!("{name} {}", show(value(point)))))
    };
    let step = points.len().div_ceil(HINTS_MAX);
    let hint_width = WIDTH * (step as u64 * STEP_SECONDS) as f64 / span as f64;
    html! {
        figure {
            figcaption {
                strong { (title) }
                span.legend { @for ((class, ..), text) in lines.iter().zip(values(newest)) { span class=(class) { (text) } } }
            }
            span.scale { (show(top)) }
            svg viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } preserveAspectRatio="none" role="img" aria-label={ (title) " in the last " (age(span)) } {
                @for (class, _, value) in lines {
                    polygon class=(class) points={ (format!("{:.1}", x(&points[0]))) "," (HEIGHT) " " (path(*value)) (WIDTH) "," (HEIGHT) } {}
                    polyline class=(class) points=(path(*value)) {}
                }
                @for point in points.iter().rev().step_by(step) {
                    rect x=(format!("{:.1}", x(point) - hint_width)) width=(format!("{hint_width:.1}")) height=(HEIGHT) {
                        title { (iso8601(point.time * 1_000).get(11..19).unwrap_or_default()) " UTC: " (values(point).join(", ")) }
                    }
                }
            }
            div.axis { span { (age(span)) " ago" } span { "now" } }
        }
    }
}
