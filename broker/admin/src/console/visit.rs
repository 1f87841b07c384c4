//! One request for a page: its parameters, and the REST with the visitor's credentials.

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, header};
use bytes::Bytes;
use magnetar_broker_core::service::peers::{ORIGINAL_PRINCIPAL, topic_path};
use magnetar_common::net::Link;
use magnetar_common::topic_name::{TopicName, encode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tower::ServiceExt;

use crate::HINTS;
use crate::browse::{Line, Message, Progress, Query};

const ANSWER_BYTES_MAX: usize = 16 << 20;

#[derive(Clone)]
pub(super) struct Visit {
    rest: Router,
    credentials: HeaderMap,
    pub(super) link: Link,
    pub(super) parameters: Vec<(String, String)>,
}

/// Why a page, or a part of it, cannot be shown.
pub(super) struct Refusal {
    pub(super) status: StatusCode,
    pub(super) reason: String,
}

impl Refusal {
    pub(super) fn of_input(reason: impl ToString) -> Self {
        Refusal { status: StatusCode::BAD_REQUEST, reason: reason.to_string() }
    }

    fn of_answer(reason: impl ToString) -> Self {
        Refusal { status: StatusCode::BAD_GATEWAY, reason: reason.to_string() }
    }
}

impl Visit {
    pub(super) fn new(rest: Router, request: &Request) -> Visit {
        let credentials = request
            .headers()
            .iter()
            .filter(|(name, _)| *name == header::AUTHORIZATION || *name == ORIGINAL_PRINCIPAL);
        Visit {
            rest,
            credentials: credentials.map(|(name, value)| (name.clone(), value.clone())).collect(),
            link: request.extensions().get().cloned().unwrap_or_default(),
            parameters: axum::extract::Query::try_from_uri(request.uri()).unwrap_or_default().0,
        }
    }

    /// `None` also for a field that was left empty.
    pub(super) fn parameter(&self, name: &str) -> Option<&str> {
        self.parameters
            .iter()
            .find(|(known, value)| known == name && !value.is_empty())
            .map(|(_, value)| value.as_str())
    }

    pub(super) fn topic(&self) -> Result<TopicName, Refusal> {
        self.parameter("topic").unwrap_or_default().parse().map_err(Refusal::of_input)
    }

    /// A link to a page. It keeps the tenant or namespace that the visitor has chosen.
    pub(super) fn link(&self, page: &str, parameters: &[(&str, &str)]) -> String {
        let all = parameters.iter().copied().chain(self.parameter("in").map(|scope| ("in", scope)));
        let pairs: Vec<_> = all
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| format!("{name}={}", encode(value)))
            .collect();
        format!("/console/{page}{}{}", if pairs.is_empty() { "" } else { "?" }, pairs.join("&"))
    }

    pub(super) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Refusal> {
        serde_json::from_slice(&self.call(path).await?).map_err(Refusal::of_answer)
    }

    pub(super) async fn partitions(&self, topic: &TopicName) -> Result<u32, Refusal> {
        let record: Value = self.get(&format!("{}/partitions", topic_path(topic))).await?;
        Ok(record["partitions"].as_u64().unwrap_or(0) as u32)
    }

    pub(super) async fn browse(
        &self,
        topic: &TopicName,
        query: &Query,
    ) -> Result<(Vec<Message>, Progress), Refusal> {
        let (lines, mut messages) =
            (self.call(&format!("{}/messages?{query}", topic_path(topic))).await?, Vec::new());
        for line in serde_json::Deserializer::from_slice(&lines).into_iter() {
            match line.map_err(Refusal::of_answer)? {
                Line::Message(message) => messages.push(message),
                Line::Progress(_) => {}
                Line::End(end) => return Ok((messages, end)),
                Line::Error(reason) => return Err(Refusal::of_answer(reason)),
            }
        }
        Err(Refusal::of_answer("the search was cut off; try again"))
    }

    /// It names no host, so the REST follows its own redirects.
    async fn call(&self, path: &str) -> Result<Bytes, Refusal> {
        let request = Request::get(path).header(HINTS, "true").extension(self.link.clone());
        let mut request = request.body(Body::empty()).map_err(Refusal::of_input)?;
        request.headers_mut().extend(self.credentials.clone());
        let Ok(answer) = self.rest.clone().oneshot(request).await;
        let status = answer.status();
        let body = to_bytes(answer.into_body(), ANSWER_BYTES_MAX).await;
        let body =
            body.map_err(|error| Refusal::of_answer(format!("{error}; use the command line for this")))?;
        if status.is_success() {
            return Ok(body);
        }
        let said: Value = serde_json::from_slice(&body).unwrap_or_default();
        Err(Refusal {
            status,
            reason: said["reason"].as_str().map_or_else(|| status.to_string(), str::to_owned),
        })
    }
}
