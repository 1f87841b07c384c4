//! Sends HTTP requests to the broker, with shortcuts for the admin API.

use serde_json::{Value, json};

use crate::{Port, TestBroker};

/// An HTTP response. A body that is not JSON is a string, and an empty one is null.
#[derive(Debug, PartialEq)]
pub struct Response {
    pub status: u16,
    pub body: Value,
}

impl Response {
    /// Checks that the request has failed, and returns the text of the body.
    #[track_caller]
    pub fn refusal(&self) -> String {
        assert!(self.status >= 400, "the request was accepted: {self:?}");
        self.body.to_string()
    }
}

impl TestBroker {
    /// Sends a request. A null body is left out.
    #[track_caller]
    pub fn http(&self, method: &str, path: &str, body: Value) -> Response {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        // A response in this version of HTTP has no chunks, and ends with its connection.
        let request = format!(
            "{method} {path} HTTP/1.0\r\nhost: 127.0.0.1\r\ncontent-type: application/json\r\n\
             content-length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut wire = self.connect(Port::Http);
        wire.send(request.as_bytes());
        let response = wire.receive_to_end();
        let response = String::from_utf8_lossy(&response);
        let (head, body) = response.split_once("\r\n\r\n").expect("the response has a head");
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
        let body = if body.is_empty() {
            Value::Null
        } else {
            serde_json::from_str(body).unwrap_or_else(|_| body.into())
        };
        Response { status: status.expect("the response has a status"), body }
    }

    /// Calls a path below `/admin/v2/`, checks that it succeeds, and returns the body.
    #[track_caller]
    pub fn admin(&self, method: &str, path: &str, body: Value) -> Value {
        let response = self.http(method, &format!("/admin/v2/{path}"), body);
        assert!(response.status < 300, "{method} {path}: {response:?}");
        response.body
    }

    /// Calls the admin API without a body. The path begins with a topic of `public/default`.
    #[track_caller]
    pub fn on_topic(&self, method: &str, path: &str) -> Value {
        self.admin(method, &format!("persistent/public/default/{path}"), Value::Null)
    }

    /// Sets a policy of a topic in `public/default`.
    #[track_caller]
    pub fn set_topic_policy(&self, topic: &str, policy: &str, value: Value) {
        self.admin("POST", &format!("persistent/public/default/{topic}/{policy}"), value);
    }

    /// Sets a policy of `public/default`.
    #[track_caller]
    pub fn set_namespace_policy(&self, policy: &str, value: Value) {
        self.admin("POST", &format!("namespaces/public/default/{policy}"), value);
    }

    /// Creates a subscription at the start of a topic in `public/default`.
    #[track_caller]
    pub fn subscribe(&self, topic: &str, subscription: &str) {
        let path = format!("persistent/public/default/{topic}/subscription/{subscription}");
        self.admin("PUT", &path, json!({ "ledgerId": -1, "entryId": -1 }));
    }

    /// Closes a topic of `public/default`, as a move would. The next request loads it again.
    #[track_caller]
    pub fn unload(&self, topic: &str) {
        self.on_topic("PUT", &format!("{topic}/unload"));
    }

    /// Returns the number of entries in a subscription's backlog, or `None` if it or its topic does not exist.
    #[track_caller]
    pub fn backlog(&self, topic: &str, subscription: &str) -> Option<u64> {
        let stats =
            self.http("GET", &format!("/admin/v2/persistent/public/default/{topic}/stats"), Value::Null);
        assert!(matches!(stats.status, 200 | 404), "{stats:?}");
        stats.body["subscriptions"][subscription]["msgBacklog"].as_u64()
    }
}
