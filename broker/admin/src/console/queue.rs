//! Renders the page of one AMQP queue, from RabbitMQ's management API.

use maud::{Markup, html};
use serde_json::Value;

use super::action::{Action, in_path, json_object, optional_text, text};
use super::layout::Content;
use super::parts::{chips, figure, more, plain, table, tiles};
use super::visit::PageRequest;

const BINDINGS_MAX: usize = 200;

pub(super) async fn show(visit: PageRequest) -> Content {
    let host = visit.parameter("vhost").unwrap_or("/");
    let name = visit.parameter("name").unwrap_or_default();
    let path = format!("/api/queues/{}/{}", in_path(host), in_path(name));
    let queue: Value = visit.get(&path).await?;
    let bindings = visit.get::<Vec<Value>>(&format!("{path}/bindings")).await;
    let figures = [
        ("Ready", figure(&queue["messages_ready"])),
        ("Unacknowledged", figure(&queue["messages_unacknowledged"])),
        ("Consumers", figure(&queue["consumers"])),
    ];
    Ok(html! {
        h1 { small { "Queue " } bdi { (name) } }
        p.facts {
            span { (plain(&queue["type"])) " in the virtual host " (host) }
            @if let Some(topic) = queue["topic"].as_str() {
                a href=(visit.link("messages", &[("topic", topic), ("subscription", "amqp")])) { "Messages" }
                a href=(visit.link("topic", &[("topic", topic)])) { "Its topic" }
            }
            (chips(&queue["arguments"]))
            (chips(&queue["effective_policy_definition"]))
        }
        (actions(&visit, host, name, &path))
        div #fresh { (tiles(&figures)) }
        h2 { "Bindings" }
        @match &bindings {
            Ok(bindings) => (binding_table(&visit, bindings)),
            Err(error) => p.muted { (error.reason) },
        }
    })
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
