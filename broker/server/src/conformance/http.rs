//! Implements the conformance driver for HTTP. It publishes with the REST producer, and consumes by following
//! a topic's messages.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

use super::driver::{Driver, Failure, Login, Outcome, SECRET, Transport, USER, Wire, text};
use crate::Broker;

pub(super) struct Http {
    wire: Wire,
    /// The header line with the credentials, which is sent with every request.
    login_header: String,
    /// The bytes of a streamed response that were received but not yet parsed.
    streamed: Vec<u8>,
}

impl Http {
    /// Sends a request and reads its response, which must have a content length.
    pub(super) async fn call(&mut self, method: &str, path: &str, body: Value) -> Outcome<Value> {
        self.wire.send(&self.encode(method, path, &body));
        self.response().await
    }

    /// Asks for a WebSocket. After a success, the connection carries its frames.
    pub(super) async fn upgrade(&mut self, path: &str) -> Outcome {
        let headers = "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
                       sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n";
        let login = &self.login_header;
        self.wire.send(format!("GET {path} HTTP/1.1\r\nhost: broker\r\n{login}{headers}\r\n").as_bytes());
        self.response().await.map(drop)
    }

    pub(super) fn encode(&self, method: &str, path: &str, body: &Value) -> Vec<u8> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let headers = format!("host: broker\r\n{}content-length: {}", self.login_header, body.len());
        format!("{method} {path} HTTP/1.1\r\n{headers}\r\n\r\n{body}").into()
    }

    async fn line(&mut self) -> Outcome<String> {
        loop {
            if let Some(end) = self.wire.buffer.iter().position(|byte| *byte == b'\n') {
                return Ok(text(&self.wire.read(end + 1).await?).trim_end().to_ascii_lowercase());
            }
            self.wire.fill().await?;
        }
    }

    /// Reads a response's headers, and its body unless the body is streamed.
    pub(super) async fn response(&mut self) -> Outcome<Value> {
        let status_line = self.line().await?;
        let mut body_bytes = 0;
        loop {
            let header = self.line().await?;
            if header.is_empty() {
                break;
            }
            if let Some(length) = header.strip_prefix("content-length: ") {
                body_bytes = length.parse().expect("a number");
            }
        }
        let body = self.wire.read(body_bytes).await?;
        let failure = match status_line.split(' ').nth(1).expect("a status") {
            "101" | "200" | "201" | "204" => return Ok(serde_json::from_slice(&body).unwrap_or_default()),
            "401" => Failure::Unauthenticated,
            "403" => Failure::Forbidden,
            "503" => Failure::Retriable,
            status => Failure::Other(format!("{status} {}", text(&body))),
        };
        Err(failure.unless_exhausted(&text(&body)))
    }

    async fn streamed_line(&mut self) -> Outcome<Value> {
        loop {
            if let Some(end) = self.streamed.iter().position(|byte| *byte == b'\n') {
                let line = Vec::from_iter(self.streamed.drain(..=end));
                return Ok(serde_json::from_slice(&line).expect("a line of JSON"));
            }
            let chunk_bytes = usize::from_str_radix(&self.line().await?, 16).expect("a chunk's size");
            if chunk_bytes == 0 {
                return Err(Failure::Closed);
            }
            let chunk = self.wire.read(chunk_bytes + 2).await?;
            self.streamed.extend_from_slice(&chunk[..chunk_bytes]);
        }
    }
}

impl Driver for Http {
    type Wire = Wire;

    fn address(broker: &Broker) -> String {
        broker.http_addr().to_string()
    }

    fn new(wire: Wire) -> Self {
        Self { wire, login_header: String::new(), streamed: Vec::new() }
    }

    fn wire(&mut self) -> &mut Wire {
        &mut self.wire
    }

    async fn login(&mut self, login: Login<'_>) -> Outcome {
        self.login_header = match login {
            Login::Token(token) => format!("authorization: Bearer {token}\r\n"),
            Login::Secret => {
                format!("authorization: Basic {}\r\n", BASE64_STANDARD.encode(format!("{USER}:{SECRET}")))
            }
            Login::Certificate => String::new(),
        };
        self.call("GET", "/admin/v2/clusters", Value::Null).await.map(drop)
    }

    fn encode_publish(&mut self, topic: &str, payload: &str) -> Vec<u8> {
        self.encode(
            "POST",
            &format!("/topics/persistent/{topic}"),
            &json!({ "messages": [{ "payload": payload }] }),
        )
    }

    async fn receipt(&mut self) -> Outcome {
        let response = self.response().await?;
        let result = &response["messagePublishResults"][0];
        if result["errorCode"] == 0 { Ok(()) } else { Err(Failure::Other(result.to_string())) }
    }

    async fn subscribe(&mut self, topic: &str) -> Outcome {
        let path = format!("/admin/v2/persistent/{topic}/messages?follow=true");
        self.call("GET", &path, Value::Null).await.map(drop)
    }

    async fn receive(&mut self) -> Outcome<String> {
        loop {
            if let Some(payload) = self.streamed_line().await?["message"]["payload"].as_str() {
                return Ok(payload.to_owned());
            }
        }
    }

    /// Waits for the end of the stream, whose last line states the reason.
    async fn ended(&mut self) {
        while !self.streamed_line().await.expect("a line with the reason")["error"].is_string() {}
        assert_eq!(self.streamed_line().await, Err(Failure::Closed));
    }
}
