//! Renders the page of one AMQP exchange, which also shows where a routing key would go.

use maud::{Markup, html};
use serde_json::Value;

use super::action::{Action, in_path, optional_text};
use super::layout::Content;
use super::parts::{chips, field, hidden_fields, items, plain};
use super::queue::{binding_table, publish};
use super::visit::PageRequest;

pub(super) async fn show(visit: PageRequest) -> Content {
    let host = visit.parameter("vhost").unwrap_or("/");
    let name = visit.parameter("name").unwrap_or("amq.default");
    let path = format!("/api/exchanges/{}/{}", in_path(host), in_path(name));
    let exchange: Value = visit.get(&path).await?;
    let bindings: Vec<Value> = visit.get(&format!("{path}/bindings/source")).await?;
    let delete = Action::new("Delete", "DELETE", path.clone(), "The exchange was deleted.")
        .destructive(format!("Delete the exchange {name} with its bindings?"))
        .then(visit.link("queues", &[("vhost", host)]));
    Ok(html! {
        h1 { small { "Exchange " } bdi { (name) } }
        p.facts { span { (plain(&exchange["type"])) " in the virtual host " (host) } (chips(&exchange["arguments"])) }
        div.actions {
            (publish(host, name, optional_text("Routing key", ".routing_key", "orders.eu")))
            (delete.folded("Delete the exchange", html! { p { "Its queues keep their messages." } }))
        }
        h2 { "Test a routing key" }
        form.fields aria-label="Test a routing key" action="/console/exchange" {
            (hidden_fields(&visit, &["vhost", "name", "in"]))
            input type="hidden" name="test" value="true";
            (field(&visit, "Routing key", "routing_key", "orders.eu"))
            (field(&visit, "Headers as JSON", "headers", r#"{"region": "eu"}"#))
            button { "Test" }
        }
        @if visit.parameter("test").is_some() { (route(&visit, host, &path).await) }
        h2 { "Bindings" }
        (binding_table(&visit, &bindings))
    })
}

async fn route(visit: &PageRequest, host: &str, path: &str) -> Markup {
    let route =
        visit.get::<Value>(&format!("{path}/route?{}", visit.query(&["routing_key", "headers"]))).await;
    html! {
        @match &route {
            Err(error) => p.alert { (error.reason) },
            Ok(route) => @if items(&route["queues"]).is_empty() {
                p #route .state { "The message would reach no queue." }
            } @else {
                p #route .state.good {
                    "The message would reach"
                    @for queue in items(&route["queues"]).iter().map(plain) {
                        " " a.chip href=(visit.link("queue", &[("vhost", host), ("name", &queue)])) { bdi { (queue) } }
                    }
                }
            },
        }
    }
}
