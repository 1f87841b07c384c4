//! Represents a request for a console page: its query parameters, and access to the REST API with the
//! visitor's credentials.

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, header};
use bytes::Bytes;
use magnetar_broker_admin::HINTS;
use magnetar_broker_admin::browse::{Line, Message, Progress, Query};
use magnetar_broker_cluster::calls::http::ORIGINAL_PRINCIPAL;
use magnetar_broker_cluster::calls::routes::topic_path;
use magnetar_broker_metadata::access::ORIGINAL_DETAILS;
use magnetar_common::net::Link;
use magnetar_common::topic_name::{NamespaceName, TopicName, encode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tower::ServiceExt;

const RESPONSE_BYTES_MAX: usize = 16 << 20;

#[derive(Clone)]
pub(super) struct PageRequest {
    rest: Router,
    credentials: HeaderMap,
    pub(super) link: Link,
    pub(super) parameters: Vec<(String, String)>,
}

/// The HTTP status and reason for a page, or part of a page, that cannot be shown.
pub(super) struct PageError {
    pub(super) status: StatusCode,
    pub(super) reason: String,
}

impl PageError {
    pub(super) fn bad_request(reason: impl ToString) -> Self {
        PageError { status: StatusCode::BAD_REQUEST, reason: reason.to_string() }
    }

    pub(super) fn bad_gateway(reason: impl ToString) -> Self {
        PageError { status: StatusCode::BAD_GATEWAY, reason: reason.to_string() }
    }
}

impl PageRequest {
    pub(super) fn new(rest: Router, request: &Request) -> PageRequest {
        let credentials = request.headers().iter().filter(|(name, _)| {
            *name == header::AUTHORIZATION || *name == ORIGINAL_PRINCIPAL || *name == ORIGINAL_DETAILS
        });
        PageRequest {
            rest,
            credentials: credentials.map(|(name, value)| (name.clone(), value.clone())).collect(),
            link: request.extensions().get().cloned().unwrap_or_default(),
            parameters: axum::extract::Query::try_from_uri(request.uri()).unwrap_or_default().0,
        }
    }

    /// Returns a query parameter's value, or `None` if it is absent or empty.
    pub(super) fn parameter(&self, name: &str) -> Option<&str> {
        self.parameters
            .iter()
            .find(|(known, value)| known == name && !value.is_empty())
            .map(|(_, value)| value.as_str())
    }

    pub(super) fn topic(&self) -> Result<TopicName, PageError> {
        self.parameter("topic").unwrap_or_default().parse().map_err(PageError::bad_request)
    }

    /// Returns the namespace that the visitor has entered or selected, or else the default one.
    pub(super) fn namespace(&self) -> Result<NamespaceName, PageError> {
        let name = self.parameter("namespace").or(self.parameter("in").filter(|scope| scope.contains('/')));
        name.map_or(Ok(NamespaceName::default_namespace()), |name| {
            name.parse().map_err(PageError::bad_request)
        })
    }

    /// Builds a link to a console page that preserves the visitor's selected tenant or namespace.
    pub(super) fn link(&self, page: &str, parameters: &[(&str, &str)]) -> String {
        let has_scope = parameters.iter().any(|(name, value)| *name == "in" && !value.is_empty());
        let scope = self.parameter("in").filter(|_| !has_scope);
        let all = parameters.iter().copied().chain(scope.map(|scope| ("in", scope)));
        let pairs: Vec<_> = all
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| format!("{name}={}", encode(value)))
            .collect();
        format!("/console/{page}{}{}", if pairs.is_empty() { "" } else { "?" }, pairs.join("&"))
    }

    /// Returns the named parameters that the visitor has filled in, as the query of a REST call.
    pub(super) fn query(&self, names: &[&str]) -> String {
        let pair = |name: &&str| Some(format!("{name}={}", encode(self.parameter(name)?)));
        Vec::from_iter(names.iter().filter_map(pair)).join("&")
    }

    pub(super) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, PageError> {
        let body = self.call(path).await?;
        serde_json::from_slice(if body.is_empty() { b"null" } else { &body }).map_err(PageError::bad_gateway)
    }

    pub(super) async fn partitions(&self, topic: &TopicName) -> Result<u32, PageError> {
        let record: Value = self.get(&format!("{}/partitions", topic_path(topic))).await?;
        Ok(record["partitions"].as_u64().unwrap_or(0) as u32)
    }

    pub(super) async fn browse(
        &self,
        topic: &TopicName,
        query: &Query,
    ) -> Result<(Vec<Message>, Progress), PageError> {
        self.browse_from(topic, query, None).await
    }

    /// Searches like [`Self::browse`], from the offset that the visitor has entered.
    pub(super) async fn browse_from(
        &self,
        topic: &TopicName,
        query: &Query,
        offset: Option<&str>,
    ) -> Result<(Vec<Message>, Progress), PageError> {
        let offset = offset.map(|offset| format!("&offset={}", encode(offset))).unwrap_or_default();
        let lines = self.call(&format!("{}/messages?{query}{offset}", topic_path(topic))).await?;
        let mut messages = Vec::new();
        for line in serde_json::Deserializer::from_slice(&lines).into_iter() {
            match line.map_err(PageError::bad_gateway)? {
                Line::Message(message) => messages.push(message),
                Line::Progress(_) => {}
                Line::End(end) => return Ok((messages, end)),
                Line::Error(reason) => return Err(PageError::bad_gateway(reason)),
            }
        }
        Err(PageError::bad_gateway("the search ended unexpectedly; try again"))
    }

    /// Sends an in-process GET request to the REST API. The request has no Host header, so the API follows
    /// redirects to other brokers itself.
    async fn call(&self, path: &str) -> Result<Bytes, PageError> {
        let request = Request::get(path).header(HINTS, "true").extension(self.link.clone());
        let mut request = request.body(Body::empty()).map_err(PageError::bad_request)?;
        request.headers_mut().extend(self.credentials.clone());
        let Ok(response) = self.rest.clone().oneshot(request).await;
        let status = response.status();
        let body = to_bytes(response.into_body(), RESPONSE_BYTES_MAX).await;
        let body =
            body.map_err(|error| PageError::bad_gateway(format!("{error}; use the command line instead")))?;
        if status.is_success() {
            return Ok(body);
        }
        let error_body: Value = serde_json::from_slice(&body).unwrap_or_default();
        Err(PageError {
            status,
            reason: error_body["reason"]
                .as_str()
                .or(error_body["message"].as_str())
                .map_or_else(|| status.to_string(), str::to_owned),
        })
    }
}
