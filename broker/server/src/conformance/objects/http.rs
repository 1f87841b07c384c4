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
