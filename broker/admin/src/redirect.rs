//! Redirects calls about a topic to its owner, as Pulsar's tools expect.

use std::sync::Arc;

use axum::Extension;
use axum::extract::{OriginalUri, Request, State};
use axum::http::{StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use magnetar_broker_core::namespace::{Asked, Located, Owner};
use magnetar_broker_core::service::BrokerService;
use magnetar_common::topic_name::{NamespaceName, TopicName, decode};

use super::error::AdminResult;
use super::extract::Scheme;
use super::fan_out;

/// Calls that any broker answers for a partitioned topic as a whole: what follows the topic's name in the path.
const OF_ALL: &[&str] =
    &["", "properties", "internal-info", "stats", "why", "timeline", "messages/page", "messages/copy"];
/// The same behind the name of a subscription.
const OF_SUBSCRIPTIONS: &[&str] = &["replicatedSubscriptionStatus", "why", "replayDeadLetters"];

/// Where an answer sends its caller. Among its extensions, for `forwarding`.
#[derive(Clone)]
pub(super) struct Redirect {
    pub(super) broker: Owner,
    /// With the query.
    pub(super) path: String,
}

impl Redirect {
    /// `base` is one of the broker's addresses.
    pub(super) fn at(self, base: &str) -> Response {
        let location = format!("{}{}", base.trim_end_matches('/'), self.path);
        (StatusCode::TEMPORARY_REDIRECT, [(header::LOCATION, location)], Extension(self)).into_response()
    }
}

/// 307 to the same path at another broker. With `authoritative` that one is to claim the bundle.
pub(super) fn redirect(broker: &Owner, uri: &Uri, authoritative: bool) -> Response {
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

/// Before any handler of a topic's path: sends the call to the topic's owner. A partitioned topic has none; its partitions have.
pub(super) async fn to_owner(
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
    let answer = match whose(&service, &topic, &rest, &uri).await {
        Ok(Whose::Ours) => return next.run(request).await,
        Ok(Whose::Other(response)) => Ok(response),
        Ok(Whose::Partitions) => fan_out::to_partitions(&service, &topic, &rest, request).await,
        Err(error) => Err(error),
    };
    answer.unwrap_or_else(IntoResponse::into_response)
}

/// Who answers a call.
enum Whose {
    Ours,
    /// With the redirect to its broker.
    Other(Response),
    /// Each partition's broker.
    Partitions,
}

async fn whose(service: &BrokerService, topic: &TopicName, rest: &str, uri: &Uri) -> AdminResult<Whose> {
    if service.store.namespace(topic.namespace()).await?.is_none() {
        return Ok(Whose::Ours);
    }
    if topic.partition().is_none() && service.store.partitions(topic).await?.is_some() {
        // Creating or deleting it as a plain topic is refused by the handler.
        let is_ours = OF_ALL.contains(&rest)
            || rest.split('/').nth(2).is_some_and(|call| OF_SUBSCRIPTIONS.contains(&call));
        return Ok(if is_ours { Whose::Ours } else { Whose::Partitions });
    }
    let authoritative =
        uri.query().is_some_and(|query| query.split('&').any(|pair| pair == "authoritative=true"));
    let asked = Asked { authoritative, listener: None };
    Ok(match service.ownership.locate(topic, asked).await? {
        Located::Serves(owner) if owner == service.advertised => Whose::Ours,
        Located::Serves(owner) => Whose::Other(redirect(&owner, uri, false)),
        Located::Ask { broker, authoritative } => Whose::Other(redirect(&broker, uri, authoritative)),
    })
}

/// `/{tenant}/{namespace}/{topic}[/rest]`; `None` for what is about a namespace.
fn topic_of(scheme: &str, path: &str) -> Option<(TopicName, String)> {
    let mut parts = path.strip_prefix('/')?.splitn(4, '/');
    let (tenant, namespace, topic) = (decode(parts.next()?)?, decode(parts.next()?)?, decode(parts.next()?)?);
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
    fn a_redirect_keeps_path_and_query_and_says_who_decided() {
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
