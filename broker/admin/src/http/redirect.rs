//! Redirects requests about a topic to the broker that owns it, as Pulsar's tools expect.

use std::sync::Arc;

use axum::Extension;
use axum::extract::{OriginalUri, Request, State};
use axum::http::{Method, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use magnetar_broker_cluster::lookup::{Located, LookupOptions, Owner};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::BrokerService;
use magnetar_common::topic_name::{NamespaceName, TopicName, decode};

use crate::http::error::AdminResult;
use crate::http::extract::Scheme;
use crate::http::fan_out;

/// Path suffixes after the topic name that any broker serves for a whole partitioned topic, without a fan-out
/// to the partitions.
const WHOLE_TOPIC_PATHS: &[&str] =
    &["", "properties", "internal-info", "stats", "why", "timeline", "messages/page", "messages/copy"];
/// Path suffixes after a subscription name that any broker serves for a whole partitioned topic.
const WHOLE_SUBSCRIPTION_PATHS: &[&str] = &["why", "replayDeadLetters"];

/// The target of a redirect response. It is stored in the response's extensions so that `forwarding` can
/// follow it.
#[derive(Clone)]
pub(crate) struct Redirect {
    pub(crate) broker: Owner,
    /// The path at the target broker, including the query string.
    pub(crate) path: String,
}

impl Redirect {
    /// Builds a 307 response that points to `path` under `base`, which is one of the broker's URLs.
    pub(crate) fn at(self, base: &str) -> Response {
        let location = format!("{}{}", base.trim_end_matches('/'), self.path);
        (StatusCode::TEMPORARY_REDIRECT, [(header::LOCATION, location)], Extension(self)).into_response()
    }
}

/// Builds a 307 redirect to the same path on another broker. `authoritative` instructs that broker to acquire
/// the bundle.
pub(crate) fn redirect(broker: &Owner, uri: &Uri, authoritative: bool) -> Response {
    let path = uri.path();
    let kept = uri
        .query()
        .unwrap_or_default()
        .split('&')
        .filter(|pair| !pair.is_empty() && !pair.starts_with("authoritative="));
    let query = kept.chain(authoritative.then_some("authoritative=true")).collect::<Vec<_>>().join("&");
    let mark = if query.is_empty() { "" } else { "?" };
    Redirect { broker: broker.clone(), path: format!("{path}{mark}{query}") }.at(&broker.http_url)
}

/// Routes a request about a topic before its handler runs: serves it locally, redirects it to the owner or,
/// for a partitioned topic, sends it to each partition's owner.
pub(crate) async fn to_owner(
    State(service): State<Arc<BrokerService>>,
    Scheme(scheme): Scheme,
    OriginalUri(uri): OriginalUri,
    request: Request,
    next: Next,
) -> Response {
    if !service.ownership.is_shared() {
        return next.run(request).await;
    }
    let Some((topic, rest)) = topic_of(scheme, request.uri().path()) else { return next.run(request).await };
    let answer = match destination(&service, &topic, &rest, request.method(), &uri).await {
        Ok(Destination::Local) => return next.run(request).await,
        Ok(Destination::Other(response)) => Ok(response),
        Ok(Destination::Partitions) => fan_out::to_partitions(&service, &topic, &rest, request).await,
        Err(error) => Err(error),
    };
    answer.unwrap_or_else(IntoResponse::into_response)
}

/// The broker that must serve a request about a topic.
enum Destination {
    Local,
    /// Another broker serves the request; the value is the redirect to that broker.
    Other(Response),
    /// The request must be sent to the owner of each partition.
    Partitions,
}

async fn destination(
    node: &Node,
    topic: &TopicName,
    rest: &str,
    method: &Method,
    uri: &Uri,
) -> AdminResult<Destination> {
    if node.store.namespace(topic.namespace()).await?.is_none() {
        return Ok(Destination::Local);
    }
    if topic.partition().is_none() && node.store.partitions(topic).await?.is_some() {
        // The empty suffix is handled locally, where the handler rejects creating or deleting a partitioned
        // topic as a plain one.
        let is_ours = WHOLE_TOPIC_PATHS.contains(&rest)
            || (method == Method::GET && rest.ends_with("/replicatedSubscriptionStatus"))
            || rest.split('/').nth(2).is_some_and(|call| WHOLE_SUBSCRIPTION_PATHS.contains(&call));
        return Ok(if is_ours { Destination::Local } else { Destination::Partitions });
    }
    let authoritative =
        uri.query().is_some_and(|query| query.split('&').any(|pair| pair == "authoritative=true"));
    let asked = LookupOptions { authoritative, listener: None };
    Ok(match node.ownership.locate(topic, asked).await? {
        Located::Serves(owner) if owner == node.advertised => Destination::Local,
        Located::Serves(owner) => Destination::Other(redirect(&owner, uri, false)),
        Located::Ask { broker, authoritative } => Destination::Other(redirect(&broker, uri, authoritative)),
    })
}

/// Parses `/{tenant}/{namespace}/{topic}[/rest]` into the topic and the rest. Returns `None` for a
/// namespace-level path.
fn topic_of(scheme: &str, path: &str) -> Option<(TopicName, String)> {
    let mut parts = path.strip_prefix('/')?.splitn(4, '/');
    let tenant = decode(parts.next()?)?;
    let namespace = decode(parts.next()?)?;
    let topic = decode(parts.next()?)?;
    let namespace = NamespaceName::new(&tenant, &namespace).ok()?;
    let topic = TopicName::of_scheme(scheme, namespace, &topic).ok()?;
    Some((topic, parts.next().unwrap_or_default().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn location(uri: &str, authoritative: bool) -> String {
        let broker = Owner {
            broker_url: "pulsar://b:6650".into(),
            http_url: "http://b:8080".into(),
            ..Owner::default()
        };
        let response = redirect(&broker, &uri.parse().expect("a URI"), authoritative);
        assert_eq!(response.status(), StatusCode::TEMPORARY_REDIRECT);
        response.headers()[header::LOCATION].to_str().expect("text").to_owned()
    }

    #[test]
    fn a_redirect_keeps_path_and_query_and_sets_authoritative() {
        let path = "/admin/v2/persistent/t/n/a%2Fb/stats";
        assert_eq!(location(path, false), format!("http://b:8080{path}"));
        let query = format!("{path}?force=true&authoritative=true");
        assert_eq!(location(&query, false), format!("http://b:8080{path}?force=true"));
        assert_eq!(location(&query, true), format!("http://b:8080{path}?force=true&authoritative=true"));
    }

    #[test]
    fn the_topic_is_found_in_the_path() {
        let (topic, rest) = topic_of("persistent", "/t/n/a%2Fb/subscription/s/skip/3").expect("a topic");
        assert_eq!((topic.as_str(), rest.as_str()), ("persistent://t/n/a/b", "subscription/s/skip/3"));
        assert!(topic_of("persistent", "/t/n").is_none());
    }
}
