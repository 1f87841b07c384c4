//! Creates the objects of the REST API, the WebSocket API and RabbitMQ's management API.

use serde_json::{Value, json};

use super::{SUBSCRIPTIONS_PER_TOPIC, name, topic_name};
use crate::conformance::driver::{Driver, Outcome};
use crate::conformance::http::Http;
use crate::conformance::management::{Management, virtual_host};
use crate::conformance::site::ACME;
use crate::conformance::websocket::WebSocket;

/// Returns arguments that take far more memory than their JSON. The cases of AMQP create objects without any.
fn large_arguments() -> Value {
    Value::from_iter((0..100).map(|number| (number.to_string(), number)))
}

pub(super) async fn topic(client: &mut Http, number: usize) -> Outcome {
    client.call("PUT", &format!("/admin/v2/persistent/{}", topic_name(number)), Value::Null).await.map(drop)
}

pub(super) async fn subscription(client: &mut Http, number: usize) -> Outcome {
    let topic = topic_name(number / SUBSCRIPTIONS_PER_TOPIC);
    let path = format!("/admin/v2/persistent/{topic}/subscription/{}", name(number));
    client.call("PUT", &path, Value::Null).await.map(drop)
}

pub(super) async fn websocket_consumer(client: &mut WebSocket, number: usize) -> Outcome {
    let topic = topic_name(number / SUBSCRIPTIONS_PER_TOPIC);
    client.upgrade(&format!("/ws/v2/consumer/persistent/{topic}/{}", name(number))).await
}

pub(super) async fn queue(client: &mut Management, number: usize) -> Outcome {
    client.open_producer(&topic_name(number)).await
}

pub(super) async fn exchange(client: &mut Management, number: usize) -> Outcome {
    let path = format!("/api/exchanges/{}/{}", virtual_host(ACME), name(number));
    client.http.call("PUT", &path, json!({ "arguments": large_arguments() })).await.map(drop)
}

pub(super) async fn binding(client: &mut Management, number: usize) -> Outcome {
    let path = format!("/api/bindings/{}/e/amq.direct/q/orders", virtual_host(ACME));
    client
        .http
        .call("POST", &path, json!({ "routing_key": name(number), "arguments": large_arguments() }))
        .await
        .map(drop)
}

pub(in crate::conformance) async fn user(client: &mut Http, number: usize) -> Outcome {
    client
        .call("PUT", &format!("/admin/v2/users/{}", name(number)), json!({ "home": "acme/shop" }))
        .await
        .map(drop)
}

pub(in crate::conformance) async fn rule(client: &mut Http, number: usize) -> Outcome {
    let rule = json!({ "principal": name(number), "resource": "topic", "name": "x".repeat(1_000), "operation": "read" });
    client.call("POST", "/admin/v2/namespaces/acme/shop/rules", rule).await.map(drop)
}

/// Returns a pattern that takes far more memory than its text.
fn costly_pattern(number: usize) -> String {
    format!("^({number}|[a-z]{{1,400}})$")
}

pub(in crate::conformance) async fn permission(client: &mut Management, number: usize) -> Outcome {
    let name = format!("rabbit-{number}");
    client.http.call("PUT", &format!("/admin/v2/users/{name}"), json!({ "home": "acme/shop" })).await?;
    let pattern = costly_pattern(number);
    let patterns = json!({ "configure": pattern, "write": pattern, "read": pattern });
    client
        .http
        .call("PUT", &format!("/api/permissions/{}/{name}", virtual_host(ACME)), patterns)
        .await
        .map(drop)
}

pub(in crate::conformance) async fn policy(client: &mut Management, number: usize) -> Outcome {
    let policy = json!({ "pattern": costly_pattern(number), "definition": { "max-length": 1_000_000 } });
    client
        .http
        .call("PUT", &format!("/api/policies/{}/{}", virtual_host(ACME), name(number)), policy)
        .await
        .map(drop)
}

pub(in crate::conformance) async fn subject(client: &mut Http, number: usize) -> Outcome {
    let schema = json!({ "type": "fixed", "name": "F", "size": number, "doc": "x".repeat(10_000) });
    let path = format!("/schema-registry/acme/shop/subjects/{}/versions", name(number));
    client.call("POST", &path, json!({ "schema": schema.to_string() })).await.map(drop)
}
