//! Defines the extractors that parse a request's path, query and body into handler arguments.

use std::collections::HashMap;
use std::marker::PhantomData;
use std::str::FromStr;

use axum::extract::{
    FromRequest, FromRequestParts, MatchedPath, OriginalUri, Path, Query, RawPathParams, Request,
};
use axum::http::StatusCode;
use axum::http::request::Parts;
use bytes::Bytes;
use magnetar_broker_topic::check_subscription_name;
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName, check_part, decode};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::http::error::{AdminError, AdminResult};

/// The validated `{tenant}` path parameter.
pub(crate) struct Tenant(pub(crate) String);

/// The topic domain of the matched route; persistent if the route names none.
pub(crate) struct RouteDomain(pub(crate) Domain);

/// The topic name scheme of the matched route, such as `persistent` or `segment`.
pub(crate) struct Scheme(pub(crate) &'static str);

/// The namespace named by the `{tenant}/{namespace}` path parameters.
pub(crate) struct Namespace(pub(crate) NamespaceName);

/// The topic named by `{tenant}/{namespace}/{topic}` in the path, with the route's scheme. The local name is
/// percent-decoded exactly once. The request keeps the result, so that the guard and the handler parse its path once.
#[derive(Clone)]
pub(crate) struct Topic(pub(crate) TopicName);

/// The parameters that become one part of a metadata key. With a slash, a tenant's name would be a namespace's key.
const KEY_PARTS: [&str; 3] = ["tenant", "cluster", "domain"];

/// The path parameters deserialized as `T`, for names that have no dedicated extractor.
pub(crate) struct InPath<T>(pub(crate) T);

/// The last path parameter, parsed as `T`.
pub(crate) struct Last<T>(pub(crate) T);

/// The `{subscription}` path parameter. Any non-empty name is accepted, so that every stored subscription can
/// be inspected and deleted.
pub(crate) struct Subscription(pub(crate) String);

/// The query parameters of a request.
pub(crate) struct Params(HashMap<String, String>);

/// The body of a request between brokers. Like the other bodies, it may have any content type, because tools send JSON
/// under several.
pub(crate) struct Body(Bytes);

/// A body with JSON of type `T`. The handler parses it, so that it can report a missing topic first.
pub(crate) struct JsonBody<T>(Body, PhantomData<fn() -> T>);

/// A body that is empty, `null`, or JSON of type `T`.
pub(crate) struct OptionalBody<T>(Body, PhantomData<fn() -> T>);

/// A body with a text, which may lack the quotation marks of JSON.
pub(crate) struct TextBody(Body);

#[derive(Deserialize)]
struct NamespacePath {
    tenant: String,
    namespace: String,
}

async fn path<T, S>(parts: &mut Parts, state: &S) -> AdminResult<T>
where
    T: DeserializeOwned + Send,
    S: Send + Sync,
{
    match Path::from_request_parts(parts, state).await {
        Ok(Path(value)) => Ok(value),
        Err(rejection) => Err(AdminError::bad_request(rejection.body_text())),
    }
}

/// Decodes a user-chosen name from the path parameter `which`. Java clients encode a space as `+` and a plus
/// as `%2B`. The router's decoded parameters cannot distinguish the two, so the raw path is read.
fn free_name(parts: &Parts, which: &str) -> AdminResult<String> {
    let route = parts.extensions.get::<MatchedPath>().map_or("", MatchedPath::as_str).split('/');
    let path = parts.extensions.get::<OriginalUri>().map_or(&parts.uri, |OriginalUri(uri)| uri).path();
    let found = route.zip(path.split('/')).find(|(name, _)| *name == which);
    found
        .and_then(|(_, text)| decode(text))
        .ok_or_else(|| AdminError::bad_request(format!("the {which} in the path is not UTF-8")))
}

impl<T, S> FromRequestParts<S> for InPath<T>
where
    T: DeserializeOwned + Send,
    S: Send + Sync,
{
    type Rejection = AdminError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> AdminResult<Self> {
        if let Ok(params) = RawPathParams::from_request_parts(parts, state).await {
            for (name, text) in &params {
                if KEY_PARTS.contains(&name) && text.contains('/') {
                    return Err(AdminError::bad_request(format!(
                        "the {name} name {text:?} must not contain a slash"
                    )));
                }
            }
        }
        Ok(Self(path(parts, state).await?))
    }
}

impl<T: FromStr, S: Send + Sync> FromRequestParts<S> for Last<T> {
    type Rejection = AdminError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> AdminResult<Self> {
        let params = RawPathParams::from_request_parts(parts, state).await;
        let params = params.map_err(|rejection| AdminError::bad_request(rejection.body_text()))?;
        let (name, text) =
            params.iter().last().ok_or_else(|| AdminError::internal("the route has no path parameters"))?;
        text.parse()
            .map(Self)
            .map_err(|_| AdminError::bad_request(format!("invalid {name} {text:?}; expected a whole number")))
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Tenant {
    type Rejection = AdminError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> AdminResult<Self> {
        let tenant = free_name(parts, "{tenant}")?;
        check_part(&tenant, "tenant name")?;
        Ok(Self(tenant))
    }
}

impl<S: Send + Sync> FromRequestParts<S> for RouteDomain {
    type Rejection = AdminError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> AdminResult<Self> {
        let route = parts.extensions.get::<MatchedPath>().map_or("", MatchedPath::as_str);
        Ok(Self(if route.contains("/non-persistent/") { Domain::NonPersistent } else { Domain::Persistent }))
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Scheme {
    type Rejection = AdminError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> AdminResult<Self> {
        let route = parts.extensions.get::<MatchedPath>().map_or("", MatchedPath::as_str);
        Ok(Self(match route.split_once("/{tenant}").and_then(|(before, _)| before.rsplit('/').next()) {
            Some("non-persistent") => "non-persistent",
            Some("scalable" | "topic") => "topic",
            Some("segment") => "segment",
            _ => "persistent",
        }))
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Namespace {
    type Rejection = AdminError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> AdminResult<Self> {
        let NamespacePath { tenant, namespace } = path(parts, state).await?;
        Ok(Self(NamespaceName::new(&tenant, &namespace)?))
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Topic {
    type Rejection = AdminError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> AdminResult<Self> {
        if let Some(known) = parts.extensions.get::<Self>() {
            return Ok(known.clone());
        }
        let Namespace(namespace) = Namespace::from_request_parts(parts, state).await?;
        let topic = free_name(parts, "{topic}")?;
        let Scheme(scheme) = Scheme::from_request_parts(parts, state).await?;
        let parsed = Self(TopicName::of_scheme(scheme, namespace, &topic)?);
        parts.extensions.insert(parsed.clone());
        Ok(parsed)
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Subscription {
    type Rejection = AdminError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> AdminResult<Self> {
        let subscription = free_name(parts, "{subscription}")?;
        if subscription.is_empty() {
            return Err(AdminError::precondition("the subscription name must not be empty"));
        }
        Ok(Self(subscription))
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Params {
    type Rejection = AdminError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> AdminResult<Self> {
        match Query::from_request_parts(parts, state).await {
            Ok(Query(values)) => Ok(Self(values)),
            Err(rejection) => Err(AdminError::bad_request(rejection.body_text())),
        }
    }
}

/// Returns 412 unless `name` is valid for a new subscription.
pub(crate) fn check_new_subscription(name: &str) -> AdminResult<()> {
    check_subscription_name(name).map_err(|error| AdminError::precondition(error.to_string()))
}

impl Params {
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Returns whether the query parameter `name` is `true`, ignoring case.
    pub(crate) fn flag(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }
}

impl<S: Send + Sync> FromRequest<S> for Body {
    type Rejection = AdminError;

    async fn from_request(request: Request, state: &S) -> AdminResult<Self> {
        let bytes_max = crate::body_bytes_max(request.uri().path());
        match Bytes::from_request(request, state).await {
            Ok(bytes) => Ok(Self(bytes)),
            Err(rejection) if rejection.status() == StatusCode::PAYLOAD_TOO_LARGE => {
                let reason = format!("the body is larger than {bytes_max} bytes");
                Err(AdminError::new(StatusCode::PAYLOAD_TOO_LARGE, reason))
            }
            Err(rejection) => Err(AdminError::bad_request(rejection.body_text())),
        }
    }
}

impl<T, S: Send + Sync> FromRequest<S> for JsonBody<T> {
    type Rejection = AdminError;

    async fn from_request(request: Request, state: &S) -> AdminResult<Self> {
        Ok(Self(Body::from_request(request, state).await?, PhantomData))
    }
}

impl<T, S: Send + Sync> FromRequest<S> for OptionalBody<T> {
    type Rejection = AdminError;

    async fn from_request(request: Request, state: &S) -> AdminResult<Self> {
        Ok(Self(Body::from_request(request, state).await?, PhantomData))
    }
}

impl<S: Send + Sync> FromRequest<S> for TextBody {
    type Rejection = AdminError;

    async fn from_request(request: Request, state: &S) -> AdminResult<Self> {
        Ok(Self(Body::from_request(request, state).await?))
    }
}

impl Body {
    /// Parses the body as JSON of type `T`. Returns 400 on failure.
    pub(crate) fn json<T: DeserializeOwned>(&self) -> AdminResult<T> {
        serde_json::from_slice(&self.0)
            .map_err(|error| AdminError::bad_request(format!("invalid request body: {error}")))
    }
}

impl<T: DeserializeOwned> JsonBody<T> {
    pub(crate) fn json(&self) -> AdminResult<T> {
        self.0.json()
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        let Body(bytes) = &self.0;
        bytes
    }

    /// Works like [`Self::json`], for a body with a secret. The parser's own error could quote it.
    pub(crate) fn secret_json(&self, expected: &str) -> AdminResult<T> {
        let Body(bytes) = &self.0;
        serde_json::from_slice(bytes).map_err(|error| {
            AdminError::bad_request(format!(
                "invalid request body at line {}, column {}; expected {expected}",
                error.line(),
                error.column()
            ))
        })
    }
}

impl<T: DeserializeOwned> OptionalBody<T> {
    pub(crate) fn json(&self) -> AdminResult<Option<T>> {
        let Body(bytes) = &self.0;
        if bytes.iter().all(u8::is_ascii_whitespace) {
            return Ok(None);
        }
        self.0.json()
    }
}

impl TextBody {
    pub(crate) fn text(&self) -> AdminResult<String> {
        let Body(bytes) = &self.0;
        let text = str::from_utf8(bytes)
            .map_err(|_| AdminError::bad_request("the request body is not valid UTF-8"))?;
        Ok(serde_json::from_str(text).unwrap_or_else(|_| text.trim().to_owned()))
    }
}
