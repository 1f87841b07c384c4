//! Renders AMQP's queues, exchanges and bindings, from RabbitMQ's management API.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use magnetar_common::text::count;
use magnetar_common::topic_name::encode;
use maud::{Markup, html};
use serde::Deserialize;
use serde_json::{Map, Value};

use super::action::{Action, in_path, json_object, select, text};
use super::layout::Content;
use super::parts::{field, more, table};
use super::visit::PageRequest;

const ROWS_MAX: usize = 100;
const BINDINGS_SHOWN: usize = 20;

#[derive(Deserialize)]
struct Queues {
    filtered_count: usize,
    items: Vec<Queue>,
}

/// The counts are missing if the queue does not respond.
#[derive(Deserialize)]
struct Queue {
    name: String,
    vhost: String,
    durable: bool,
    arguments: Map<String, Value>,
    topic: Option<String>,
    messages_ready: Option<u64>,
    messages_unacknowledged: Option<u64>,
    consumers: Option<u64>,
}

#[derive(Deserialize)]
struct Exchange {
    name: String,
    vhost: String,
    #[serde(rename = "type")]
    kind: String,
    arguments: Map<String, Value>,
}

#[derive(Deserialize)]
struct Binding {
    source: String,
    vhost: String,
    destination: String,
    destination_type: String,
    routing_key: String,
    arguments: Map<String, Value>,
}

pub(super) async fn all(visit: PageRequest) -> Content {
    let host = visit.parameter("vhost").map(|name| format!("/{}", encode(name))).unwrap_or_default();
    let text = visit.parameter("match").unwrap_or_default();
    let path = format!("/api/queues{host}?page=1&page_size={ROWS_MAX}&name={}", encode(text));
    let queues: Queues = match visit.get(&path).await {
        Err(error) if error.status == StatusCode::NOT_FOUND && host.is_empty() => {
            return Ok(
                html! { h1 { "Queues" } p.empty { "AMQP is off. Start the brokers with --amqp-port to serve RabbitMQ's clients." } },
            );
        }
        queues => queues?,
    };
    let exchanges: Vec<Exchange> = visit.get(&format!("/api/exchanges{host}")).await?;
    let bindings: Vec<Binding> = visit.get(&format!("/api/bindings{host}")).await?;
    Ok(html! {
        h1 { "Queues" }
        (declarations(&visit))
        form.fields role="search" action="/console/queues" {
            (field(&visit, "Name contains", "match", ""))
            (field(&visit, "Virtual host", "vhost", "all"))
            button { "Filter" }
        }
        div #fresh {
            @if queues.items.is_empty() { p.empty { "No matching queues." } } @else { (queue_table(&visit, &queues.items, false)) }
            (more(queues.filtered_count, ROWS_MAX))
            h2 { "Exchanges" }
            (exchange_table(&visit, &exchanges, &bindings, text))
        }
    })
}

/// Renders the queues that get the dead letters of other queues, if there are any.
pub(super) async fn of_dead_letters(visit: &PageRequest) -> Markup {
    let host = visit.parameter("in").filter(|scope| scope.contains('/'));
    let host = host.map(|namespace| format!("/{}", in_path(namespace))).unwrap_or_default();
    match visit
        .get::<Queues>(&format!("/api/queues{host}?page=1&page_size={ROWS_MAX}&dead_letters=true"))
        .await
    {
        Ok(queues) if queues.items.is_empty() => html! {},
        Ok(queues) => html! {
            h2 { "AMQP's dead-letter queues" }
            (queue_table(visit, &queues.items, true))
            (more(queues.filtered_count, ROWS_MAX))
        },
        // AMQP is off.
        Err(error) if error.status == StatusCode::NOT_FOUND => html! {},
        Err(error) => html! { p.alert { "AMQP's dead-letter queues are missing: " (error.reason) } },
    }
}

fn declarations(visit: &PageRequest) -> Markup {
    let place = html! {
        label { "Virtual host" input name="vhost" value=(visit.parameter("vhost").unwrap_or("/")) required; }
        (text("Name", "name", "orders"))
    };
    let queue =
        Action::new("Declare a queue", "PUT", "/api/queues/{vhost}/{name}".into(), "The queue was declared.");
    let of_queue = html! {
        (place)
        (select("Type", ".type", &["classic", "quorum", "stream"].map(|kind| (kind, kind)), ""))
        (json_object("Arguments as JSON", ".arguments", r#"{"x-max-length": 1000}"#))
    };
    let exchange = Action::new(
        "Declare an exchange",
        "PUT",
        "/api/exchanges/{vhost}/{name}".into(),
        "The exchange was declared.",
    );
    let of_exchange = html! {
        (place)
        (select("Type", ".type", &["direct", "topic", "fanout", "headers"].map(|kind| (kind, kind)), ""))
        (json_object("Arguments as JSON", ".arguments", r#"{"alternate-exchange": "unrouted"}"#))
    };
    html! { div.actions { (queue.folded("Declare", of_queue)) (exchange.folded("Declare", of_exchange)) } }
}

/// Renders a table of queues. Each name links to the queue's dead letters if `shows_letters` is set.
fn queue_table(visit: &PageRequest, queues: &[Queue], shows_letters: bool) -> Markup {
    let rows = html! {
        @for queue in queues {
            tr {
                th scope="row" {
                    @let link = match queue.topic.as_deref().filter(|_| shows_letters) {
                        Some(topic) => visit.link("letters", &[("topic", topic)]),
                        None => visit.link("queue", &[("vhost", &queue.vhost), ("name", &queue.name)]),
                    };
                    a href=(link) { (queue.name) }
                    @if !queue.durable { " " span.chip.muted { "not durable" } }
                    (arguments(&queue.arguments))
                }
                td { (queue.vhost) }
                @for number in [queue.messages_ready, queue.messages_unacknowledged, queue.consumers] {
                    td { (number.map_or_else(|| "unknown".to_owned(), count)) }
                }
            }
        }
    };
    table("Queues", &["Queue", "Virtual host", "Ready", "Unacknowledged", "Consumers"], rows)
}

/// Lists the exchanges whose name, or the name of one of whose destinations, contains `text`. Unused predeclared
/// exchanges are left out.
fn exchange_table(visit: &PageRequest, exchanges: &[Exchange], bindings: &[Binding], text: &str) -> Markup {
    let mut by_source: BTreeMap<(&str, &str), Vec<&Binding>> = BTreeMap::new();
    for binding in bindings {
        by_source.entry((&binding.vhost, &binding.source)).or_default().push(binding);
    }
    let matches = |name: &str| name.to_lowercase().contains(&text.to_lowercase());
    let listed = Vec::from_iter(exchanges.iter().filter(|exchange| !exchange.name.is_empty()).filter_map(
        |exchange| {
            let mut own = by_source.remove(&(&exchange.vhost, &exchange.name)).unwrap_or_default();
            own.retain(|binding| matches(&exchange.name) || matches(&binding.destination));
            (!own.is_empty() || (matches(&exchange.name) && !exchange.name.starts_with("amq.")))
                .then_some((exchange, own))
        },
    ));
    let rows = html! {
        @for (exchange, own) in listed.iter().take(ROWS_MAX) {
            tr {
                th scope="row" {
                    a href=(visit.link("exchange", &[("vhost", &exchange.vhost), ("name", &exchange.name)])) { (exchange.name) }
                    (arguments(&exchange.arguments)) }
                td { (exchange.vhost) }
                td { (exchange.kind) }
                td {
                    @if own.is_empty() { span.muted { "none" } }
                    @for binding in own.iter().take(BINDINGS_SHOWN) {
                        div { code { (binding.routing_key) } (arguments(&binding.arguments)) " → " (binding.destination_type) " " (binding.destination) }
                    }
                    (more(own.len(), BINDINGS_SHOWN))
                }
            }
        }
    };
    html! {
        @if listed.is_empty() { p.empty { "No matching exchanges." } } @else { (table("Exchanges", &["Exchange", "Virtual host", "Type", "Bindings"], rows)) }
        (more(listed.len(), ROWS_MAX))
    }
}

fn arguments(arguments: &Map<String, Value>) -> Markup {
    html! { @for (name, value) in arguments { " " span.chip.muted { (name) "=" (value) } } }
}
