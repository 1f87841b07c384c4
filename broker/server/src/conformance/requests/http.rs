//! Builds a request for each route of the REST API, the console, the WebSocket API and RabbitMQ's management API.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Router;
use magnetar_broker_amqp::management_routes;
use serde_json::{Value, json};

use super::Requests;
use crate::conformance::belongings::OBJECT;
use crate::conformance::driver::{Failure, split_topic};
use crate::conformance::http::Http;
use crate::conformance::management::{Management, virtual_host};
use crate::conformance::site::TestBroker;
use crate::conformance::websocket::WebSocket;

const WEBSOCKET_PREFIX: &str = "/ws/";

/// Returns the pattern of every route. Only a router's debug output lists them all; the OpenAPI description omits
/// some, and serves as a check of that output.
async fn patterns(site: &TestBroker) -> BTreeSet<String> {
    let rest = magnetar_broker_admin::router(Arc::clone(site.broker.service()));
    let printed = format!("{rest:?} {:?}", magnetar_broker_console::beside(Router::new()));
    let is_pattern = |part: &&str| part.starts_with('/') && !part.contains("__private__");
    let patterns = BTreeSet::from_iter(printed.split('"').filter(is_pattern).map(str::to_owned));
    let description = site.admin("GET", "openapi.json", Value::Null).await;
    for path in description["paths"].as_object().expect("the paths").keys() {
        assert!(patterns.contains(path), "the router does not list {path}");
    }
    patterns
}

/// Replaces the parameters of a pattern with the names of acme's objects.
fn path(pattern: &str, topic: &str) -> String {
    let host = virtual_host(topic);
    let segment = format!("{}%2F0000-ffff-0", split_topic(topic).1);
    let parts = pattern.split('/').map(|part| match part {
        "{tenant}" => "acme",
        "{namespace}" => "shop",
        "{vhost}" => &host,
        "{topic}" if pattern.contains("/segment/") && !pattern.contains("{segment}") => &segment,
        "{topic}" | "{queue}" => split_topic(topic).1,
        "{subscription}" | "{group}" | "{exchange}" | "{destination}" | "{key}" | "{user}" => OBJECT,
        "{role}" => "nobody",
        "{cluster}" => "standalone",
        "{domain}" => "persistent",
        "{policy}" => "retention",
        "{bundle}" => "0x00000000_0x40000000",
        "{segment}" => "0000-ffff-0",
        _ if part.starts_with('{') => "0",
        _ => part,
    });
    Vec::from_iter(parts).join("/")
}

impl Requests for Http {
    type Type = (&'static str, String);

    async fn types(site: &TestBroker) -> Vec<Self::Type> {
        let mut types = Vec::new();
        for pattern in patterns(site).await {
            types.extend(["GET", "PUT", "POST", "DELETE"].map(|method| (method, pattern.clone())));
            if pattern.contains("{tenant}") {
                types.push(("DELETE", format!("{}{pattern}", magnetar_broker_admin::plan::PATH)));
            }
        }
        types
    }

    async fn send_without_permission(&mut self, (method, pattern): &Self::Type, topic: &str) {
        let mut path = path(pattern, topic);
        if path.starts_with("/console/") {
            path += &format!("?tenant=acme&namespace=acme/shop&topic=persistent://{topic}");
        }
        let body = match (*method, pattern.as_str()) {
            ("GET", _) => Value::Null,
            ("PUT", "/admin/v2/users/{user}") => json!({ "home": "acme/shop" }),
            (_, "/admin/v2/users/{user}") => json!({ "administrator": true }),
            _ if pattern.contains("/access-keys/") => json!({ "secret": "an intruder's" }),
            _ => json!({}),
        };
        let outcome = self.call(method, &path, body).await;
        if pattern.contains("{user}") {
            assert!(outcome.is_err(), "{method} {path}");
        }
        if pattern.contains("{tenant}") {
            assert_eq!(outcome, Err(Failure::Forbidden), "{method} {path}");
        }
    }
}

impl Requests for WebSocket {
    type Type = String;

    async fn types(site: &TestBroker) -> Vec<String> {
        patterns(site).await.into_iter().filter(|pattern| pattern.starts_with(WEBSOCKET_PREFIX)).collect()
    }

    async fn send_without_permission(&mut self, pattern: &String, topic: &str) {
        assert_eq!(self.upgrade(&path(pattern, topic)).await, Err(Failure::Forbidden), "{pattern}");
    }
}

impl Requests for Management {
    type Type = (&'static str, &'static str);

    async fn types(_: &TestBroker) -> Vec<Self::Type> {
        management_routes()
    }

    /// A handler ignores the fields that it does not know, so one body with all of them fits every route.
    async fn send_without_permission(&mut self, (method, pattern): &Self::Type, topic: &str) {
        let (host, name) = split_topic(topic);
        let body = json!({
            "routing_key": name, "payload": "intrusion", "count": 1, "ackmode": "ack_requeue_false",
            "tags": "administrator", "configure": ".*", "write": ".*", "read": ".*", "value": 0,
            "pattern": ".*", "definition": { "max-length": 0 },
            "vhosts": [{ "name": host }], "queues": [{ "vhost": host, "name": name }],
        });
        let outcome = self.http.call(method, &format!("/api/{}", path(pattern, topic)), body).await;
        if pattern.contains("{connection}") {
            assert!(outcome.is_err(), "{method} {pattern}");
        } else if pattern.contains("-listener/") {
            assert!(outcome.is_err(), "{pattern} has found a listener that does not exist");
        } else if *method == "GET" && !pattern.contains('{') {
            let listed = outcome.expect(pattern).to_string();
            assert!(!listed.contains("acme"), "{pattern} shows {listed}");
        } else {
            assert_eq!(outcome, Err(Failure::Forbidden), "{method} {pattern}");
        }
    }
}
