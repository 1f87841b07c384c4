//! Renders the page of one AMQP queue, from RabbitMQ's management API.

use magnetar_broker_cluster::calls::routes::topic_path;
use maud::{Markup, html};
use serde_json::Value;

use super::action::{Action, in_path, json_object, optional_text, text};
use super::graphs;
use super::layout::Content;
use super::parts::{chips, figure, items, more, plain, rate, table, tiles, time};
use super::visit::PageRequest;

const BINDINGS_MAX: usize = 200;
const CONSUMERS_MAX: usize = 200;
/// The subscription through which a queue reads its topic.
const SUBSCRIPTION: &str = "amqp";

pub(super) async fn show(visit: PageRequest) -> Content {
    let host = visit.parameter("vhost").unwrap_or("/");
    let name = visit.parameter("name").unwrap_or_default();
    let path = format!("/api/queues/{}/{}", in_path(host), in_path(name));
    let queue: Value = visit.get(&path).await?;
    let bindings = visit.get::<Vec<Value>>(&format!("{path}/bindings")).await;
    let topic = queue["topic"].as_str().and_then(|topic| topic.parse().ok()).map(|topic| topic_path(&topic));
    let mut stats = None;
    if let Some(topic) = &topic {
        stats = Some(visit.get::<Value>(&format!("{topic}/stats")).await);
    }
    let known = stats.as_ref().and_then(|stats| stats.as_ref().ok()).unwrap_or(&Value::Null);
    // The topic's rate includes the messages of other protocols, but a queue that is not durable has no topic.
    let rate_in = known.get("msgRateIn").unwrap_or(&queue["message_stats"]["publish_details"]["rate"]);
    let subscription = &known["subscriptions"][SUBSCRIPTION];
    let mut figures = vec![
        ("Ready", figure(&queue["messages_ready"])),
        ("Unacknowledged", figure(&queue["messages_unacknowledged"])),
        ("Consumers", figure(&queue["consumers"])),
        ("Messages in/s", per_second(rate_in)),
    ];
    if topic.is_some() {
        figures.push(("Messages out/s", per_second(&known["msgRateOut"])));
    }
    if topic.is_some() && queue["type"] != "stream" {
        figures.push(("Acknowledged/s", per_second(&subscription["messageAckRate"])));
    }
    Ok(html! {
        h1 { small { "Queue " } bdi { (name) } }
        p.facts {
            span { (plain(&queue["type"])) " in the virtual host " (host) }
            @if let Some(topic) = queue["topic"].as_str() {
                a href=(visit.link("messages", &[("topic", topic), ("subscription", SUBSCRIPTION)])) { "Messages" }
                a href=(visit.link("topic", &[("topic", topic)])) { "Its topic" }
            }
            (chips(&queue["arguments"]))
            (chips(&queue["effective_policy_definition"]))
        }
        (actions(&visit, host, name, &path))
        div #fresh {
            (tiles(&figures))
            @if let Some(Err(error)) = &stats { p.alert { "The rates and the consumers could not be read: " (error.reason) } }
            @if let Some(topic) = &topic { (graphs::of(&visit, topic).await) }
            h2 { "Consumers" }
            (consumers(&queue["consumers"], items(&subscription["consumers"])))
        }
        h2 { "Bindings" }
        @match &bindings {
            Ok(bindings) => (binding_table(&visit, bindings)),
            Err(error) => p.muted { (error.reason) },
        }
    })
}

fn per_second(value: &Value) -> String {
    value.as_f64().map_or_else(|| "unknown".to_owned(), rate)
}

fn consumers(number: &Value, listed: &[Value]) -> Markup {
    let rows = html! {
        @for consumer in listed.iter().take(CONSUMERS_MAX) {
            tr {
                th scope="row" { bdi { (plain(&consumer["consumerName"])) } (chips(&consumer["metadata"])) }
                td { (figure(&consumer["unackedMessages"])) }
                td { (per_second(&consumer["msgRateOut"])) }
                td { (per_second(&consumer["messageAckRate"])) }
                td { (figure(&consumer["msgOutCounter"])) }
                td { (time(&plain(&consumer["connectedSince"]))) }
            }
        }
    };
    let columns = ["Consumer", "Unacknowledged", "Out/s", "Acknowledged/s", "Delivered", "Since (UTC)"];
    html! {
        @if !listed.is_empty() { (table("Consumers", &columns, rows)) }
        @else if number == 0 { p.empty { "No consumers." } }
        @else { p.empty { "The consumers of a stream, or of a queue that is not durable, are only counted." } }
        @if listed.len() > CONSUMERS_MAX { p.muted { (listed.len() - CONSUMERS_MAX) " more are not shown." } }
    }
}

fn actions(visit: &PageRequest, host: &str, name: &str, path: &str) -> Markup {
    let url = format!("/api/bindings/{}/e/{{exchange}}/q/{}", in_path(host), in_path(name));
    let bind = Action::new("Bind", "POST", url, "The queue was bound.");
    let binding = html! {
        (text("Exchange", "exchange", "amq.topic"))
        (optional_text("Routing key", ".routing_key", "orders.*"))
        (json_object("Arguments as JSON", ".arguments", r#"{"x-match": "all", "region": "eu"}"#))
    };
    let moving = Action::new("Move messages", "POST", format!("{path}/move"), "The messages were moved.")
        .destructive(format!("Move these messages out of {name}?"));
    let destination = html! {
        (text("To the queue", ".destination", "orders"))
        label { "Number of messages" input name=".count" type="number" min="1" placeholder="all"; }
    };
    let purge = Action::new("Purge", "DELETE", format!("{path}/contents"), "The queue was purged.")
        .destructive(format!("Delete the ready messages of {name}? This cannot be undone."));
    let delete = Action::new("Delete", "DELETE", path.to_owned(), "The queue was deleted.")
        .destructive(format!("Delete {name} with all its messages? This cannot be undone."))
        .then(visit.link("queues", &[("vhost", host)]));
    html! {
        div.actions {
            (publish(host, "amq.default", html! { input type="hidden" name=".routing_key" value=(name); }))
            (bind.folded("Bind", binding))
            (moving.folded("Move", destination))
            (purge.folded("Purge the queue", html! { p { "This deletes the ready messages, and keeps the queue." } }))
            (delete.folded("Delete the queue", html! { p { "This also cancels its consumers." } }))
        }
    }
}

/// Renders the form that publishes to an exchange. `routing_key` is the field of that name.
pub(super) fn publish(host: &str, exchange: &str, routing_key: Markup) -> Markup {
    let url = format!("/api/exchanges/{}/{}/publish", in_path(host), in_path(exchange));
    let fields = html! {
        (routing_key)
        (json_object("Properties as JSON", ".properties", r#"{"correlation_id": "7", "headers": {"region": "eu"}}"#))
        label.wide { "Payload" textarea name=".payload" rows="5" spellcheck="false" {} }
    };
    Action::new("Publish", "POST", url, "The message was published.").folded("Publish the message", fields)
}

/// Renders bindings, without those to the default exchange, which every queue has.
pub(super) fn binding_table(visit: &PageRequest, bindings: &[Value]) -> Markup {
    let declared = Vec::from_iter(bindings.iter().filter(|binding| binding["source"] != ""));
    let rows = html! { @for binding in declared.iter().take(BINDINGS_MAX) { (binding_row(visit, binding)) } };
    html! {
        @if declared.is_empty() { p.empty { "No bindings." } }
        @else { (table("Bindings", &["Exchange", "Routing key", "Destination", "Action"], rows)) }
        (more(declared.len(), BINDINGS_MAX))
    }
}

fn binding_row(visit: &PageRequest, binding: &Value) -> Markup {
    let [host, source, destination, kind, key] =
        ["vhost", "source", "destination", "destination_type", "properties_key"]
            .map(|name| plain(&binding[name]));
    let letter = if kind == "queue" { "q" } else { "e" };
    let parts = [host.as_str(), "e", &source, letter, &destination, &key].map(in_path);
    let url = format!("/api/bindings/{}", parts.join("/"));
    let unbind = Action::new(format!("Unbind: {source}"), "DELETE", url, "The binding was removed.")
        .destructive(format!("Stop routing these messages from {source} to {destination}?"));
    html! {
        tr {
            th scope="row" { a href=(visit.link("exchange", &[("vhost", &host), ("name", &source)])) { bdi { (source) } } }
            td { code { (plain(&binding["routing_key"])) } (chips(&binding["arguments"])) }
            td { (kind) " " a href=(visit.link(&kind, &[("vhost", &host), ("name", &destination)])) { bdi { (destination) } } }
            td { (unbind.form("Unbind", html! {})) }
        }
    }
}
