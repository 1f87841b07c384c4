//! Renders what the clients of Kafka and AMQP see of a topic.

use maud::{Markup, html};
use serde_json::Value;

use super::parts::{chips, figure, items, more, plain, table};
use super::visit::PageRequest;

const PARTITIONS_SHOWN: usize = 50;

pub(super) fn cards(visit: &PageRequest, views: &Value) -> Markup {
    html! {
        @if let Some(queue) = views.get("amqp") { (queue_card(visit, queue)) }
        @if views.get("kafka").is_some() || views.get("offsets").is_some() {
            section.card aria-label="Offsets" {
                h2 { @if views.get("kafka").is_some() { "Kafka topic" } @else { "Offsets" } }
                p.facts { (chips(&views["kafka"]["settings"])) }
                (offsets(items(&views["offsets"])))
            }
        }
    }
}

fn offsets(partitions: &[Value]) -> Markup {
    let rows = html! {
        @for partition in partitions.iter().take(PARTITIONS_SHOWN) {
            tr {
                th scope="row" { (plain(&partition["partition"])) }
                @if let Some(error) = partition["error"].as_str() { td.wraps colspan="2" { (error) } }
                @else { td { (plain(&partition["start"])) } td { (plain(&partition["end"])) } }
            }
        }
    };
    html! {
        @if !partitions.is_empty() { (table("Offsets by partition", &["Partition", "First offset", "Next offset"], rows)) }
        (more(partitions.len(), PARTITIONS_SHOWN))
    }
}

fn queue_card(visit: &PageRequest, queue: &Value) -> Markup {
    let name = plain(&queue["queue"]);
    let link = visit.link("queue", &[("vhost", &plain(&queue["virtualHost"])), ("name", &name)]);
    html! {
        section.card aria-label="AMQP queue" {
            h2 { "AMQP queue " a href=(link) { bdi { (name) } } }
            p.facts {
                span { (plain(&queue["type"])) }
                span { "ready " (figure(&queue["ready"])) }
                span { "unacknowledged " (figure(&queue["unacknowledged"])) }
                span { "consumers " (figure(&queue["consumers"])) }
                (chips(&queue["arguments"]))
                (chips(&queue["policy"]))
            }
            p.facts {
                @for binding in items(&queue["bindings"]) {
                    span { "from " bdi { (plain(&binding["exchange"])) } " " code { (plain(&binding["routingKey"])) } }
                }
            }
        }
    }
}
