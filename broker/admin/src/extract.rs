//! The parts of a request, parsed once: names in the path, the query, the body. Handlers take them as arguments.

use std::collections::HashMap;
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

use super::error::{AdminError, AdminResult};

/// `{tenant}` of the path.
pub(super) struct Tenant(pub(super) String);

/// The domain that the route names; persistent where it names none.
pub(super) struct OfDomain(pub(super) Domain);

/// The scheme of the topics that the route names.
pub(super) struct Scheme(pub(super) &'static str);

/// `{tenant}/{namespace}` of the path.
pub(super) struct Namespace(pub(super) NamespaceName);

/// `{tenant}/{namespace}/{topic}` of the path, in the scheme of the route. The topic's local
/// name is decoded exactly once.
pub(super) struct Topic(pub(super) TopicName);

/// Other parameters of the path.
pub(super) struct InPath<T>(pub(super) T);

/// The last parameter of the path.
pub(super) struct Last<T>(pub(super) T);

/// `{subscription}` of the path. Any name is accepted, so that every stored subscription can be inspected and deleted.
pub(super) struct Subscription(pub(super) String);

/// The query.
pub(super) struct Params(HashMap<String, String>);

/// The body. Its content type does not count: tools send JSON under several.
pub(super) struct Body(Bytes);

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

/// A name that users choose freely. Java's clients write a space in it as a plus, and a plus as `%2B`.
/// Read from the undecoded path: the router's parameters no longer tell the two apart.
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
        Ok(Self(path(parts, state).await?))
    }
}

impl<T: FromStr, S: Send + Sync> FromRequestParts<S> for Last<T> {
    type Rejection = AdminError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> AdminResult<Self> {
        let params = RawPathParams::from_request_parts(parts, state).await;
        let params = params.map_err(|rejection| AdminError::bad_request(rejection.body_text()))?;
        let (name, text) =
            params.iter().last().ok_or_else(|| AdminError::internal("a path without parameters"))?;
        text.parse()
            .map(Self)
            .map_err(|_| AdminError::bad_request(format!("{text:?} is no {name}; write a whole number")))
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

impl<S: Send + Sync> FromRequestParts<S> for OfDomain {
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
        let Namespace(namespace) = Namespace::from_request_parts(parts, state).await?;
        let topic = free_name(parts, "{topic}")?;
        let Scheme(scheme) = Scheme::from_request_parts(parts, state).await?;
        Ok(Self(TopicName::of_scheme(scheme, namespace, &topic)?))
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Subscription {
    type Rejection = AdminError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> AdminResult<Self> {
        let subscription = free_name(parts, "{subscription}")?;
        if subscription.is_empty() {
            return Err(AdminError::precondition("the subscription's name must not be empty"));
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

/// Returns 412 unless a new subscription may have this name.
pub(super) fn check_new_subscription(name: &str) -> AdminResult<()> {
    check_subscription_name(name).map_err(|error| AdminError::precondition(error.to_string()))
}

impl Params {
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// False unless it says `true`.
    pub(super) fn flag(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }
}

impl<S: Send + Sync> FromRequest<S> for Body {
    type Rejection = AdminError;

    async fn from_request(request: Request, state: &S) -> AdminResult<Self> {
        match Bytes::from_request(request, state).await {
            Ok(bytes) => Ok(Self(bytes)),
            Err(rejection) if rejection.status() == StatusCode::PAYLOAD_TOO_LARGE => {
                let reason = format!("the body is larger than {} bytes", super::BODY_BYTES_MAX);
                Err(AdminError::new(StatusCode::PAYLOAD_TOO_LARGE, reason))
            }
            Err(rejection) => Err(AdminError::bad_request(rejection.body_text())),
        }
    }
}

impl Body {
    pub(super) fn text(&self) -> AdminResult<&str> {
        std::str::from_utf8(&self.0).map_err(|_| AdminError::bad_request("the body is no text"))
    }

    /// The body as JSON of type `T`.
    pub(super) fn json<T: DeserializeOwned>(&self) -> AdminResult<T> {
        serde_json::from_slice(&self.0)
            .map_err(|error| AdminError::bad_request(format!("the body is not as expected: {error}")))
    }

    /// `None` for no body and for `null`.
    pub(super) fn optional_json<T: DeserializeOwned>(&self) -> AdminResult<Option<T>> {
        if self.0.iter().all(u8::is_ascii_whitespace) {
            return Ok(None);
        }
        self.json()
    }
}
