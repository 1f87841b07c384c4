//! Serves operations on all topics of a namespace: listing them, clearing backlogs and deleting
//! subscriptions.

use std::sync::Arc;

use axum::http::Method;
use axum::response::NoContent;
use futures::stream::{self, StreamExt, TryStreamExt};
use magnetar_broker_core::controller;
use magnetar_broker_core::controller::Request;
use magnetar_broker_core::namespace::internal_topics::is_internal;
use magnetar_broker_core::namespace::{Owner, topic_list};
use magnetar_broker_core::service::peers::topic_path;
use magnetar_broker_core::service::{BrokerService, THIS_BROKER, partitions};
use magnetar_broker_topic::Handle;
use magnetar_common::bundles::BundleRange;
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName, encode};

use super::error::{AdminError, AdminResult};
use super::extract::{Namespace, Params, Subscription};
use super::responses::JsonOf;
use super::routes::Requirement::{Consume, ConsumeAll, Lookup};
use super::routes::{get, post};
use super::subscription_changes::{self, Selection};
use super::targets::TOPICS_AT_A_TIME;
use super::{Routes, Service, targets};

pub(super) fn routes() -> Routes {
    Routes::new()
        .route(
            "/namespaces/{tenant}/{namespace}/topics",
            get(Lookup, list).query(&["mode", "includeSystemTopic"]),
        )
        .route("/namespaces/{tenant}/{namespace}/clearBacklog", post(ConsumeAll, clear_backlogs))
        .route("/namespaces/{tenant}/{namespace}/clearBacklog/{subscription}", post(Consume, clear_backlog))
        .route("/namespaces/{tenant}/{namespace}/unsubscribe/{subscription}", post(Consume, unsubscribe))
}

async fn list(
    service: Service,
    Namespace(name): Namespace,
    params: Params,
) -> AdminResult<JsonOf<Vec<String>>> {
    let domains: &[Domain] = match params.get("mode") {
        Some("NON_PERSISTENT") => &[Domain::NonPersistent],
        Some("ALL") => &[Domain::Persistent, Domain::NonPersistent],
        _ => &[Domain::Persistent],
    };
    listed(&service, &name, domains, &params, None).await
}

/// Lists the names of a namespace's topics in the given domains, restricted to one bundle if `range` is set.
pub(super) async fn listed(
    service: &BrokerService,
    name: &NamespaceName,
    domains: &[Domain],
    params: &Params,
    range: Option<BundleRange>,
) -> AdminResult<JsonOf<Vec<String>>> {
    targets::policies(service, name).await?;
    let non_persistent = match domains.contains(&Domain::NonPersistent) {
        true if params.flag(THIS_BROKER) => service.own_non_persistent_topics(name),
        true => service.non_persistent_topics(name).await?,
        false => Vec::new(),
    };
    let with_system = params.flag("includeSystemTopic");
    let encode = move |stored: &[TopicName]| {
        let topics =
            stored.iter().filter(|topic| with_system || !topic_list::is_system(topic)).chain(&non_persistent);
        let topics = topics.filter(|topic| range.is_none_or(|range| range.contains(topic.bundle_hash())));
        serde_json::to_vec(&topics.map(TopicName::as_str).collect::<Vec<_>>())
            .expect("a list of strings always serializes to JSON")
    };
    let body = if domains.contains(&Domain::Persistent) {
        service.list_topics(name, encode).await?
    } else {
        encode(&[]).into()
    };
    Ok(JsonOf::encoded(body))
}

/// The operation to apply to subscriptions across a namespace: clear the backlog or delete the subscription.
#[derive(Clone, Copy)]
enum Removal {
    Backlog,
    Subscription,
}

async fn clear_backlogs(service: Service, Namespace(name): Namespace) -> AdminResult<NoContent> {
    on_each(&service, &name, None, Removal::Backlog).await
}

async fn clear_backlog(
    service: Service,
    Namespace(name): Namespace,
    Subscription(subscription): Subscription,
) -> AdminResult<NoContent> {
    on_each(&service, &name, Some(subscription), Removal::Backlog).await
}

async fn unsubscribe(
    service: Service,
    Namespace(name): Namespace,
    Subscription(subscription): Subscription,
) -> AdminResult<NoContent> {
    on_each(&service, &name, Some(subscription), Removal::Subscription).await
}

/// Applies an operation to the named subscription (`None` means all) of every topic in a namespace. Requests
/// for topics on other brokers are sent to their owners.
async fn on_each(
    service: &Arc<BrokerService>,
    name: &NamespaceName,
    subscription: Option<String>,
    what: Removal,
) -> AdminResult<NoContent> {
    targets::policies(service, name).await?;
    for topic in service.store.scalable_topics(name).await? {
        let request = match (what, subscription.clone()) {
            (Removal::Subscription, Some(name)) => Request::Unsubscribe { name, force: false },
            (_, name) => Request::SkipAll { name },
        };
        // A missing topic or subscription is not an error.
        match controller::request(service, &topic, request).await.map_err(AdminError::from) {
            Err(error) if !error.is_not_found() => return Err(error),
            _ => {}
        }
    }
    let mut topics = targets::stored(service, name).await?;
    topics.retain(|topic| !is_internal(topic));
    if let (Removal::Subscription, Some(subscription)) = (what, &subscription) {
        partitions::check_no_consumers(service, topics.clone(), subscription).await?;
    }
    let located = stream::iter(topics).map(|topic| async move {
        let owner = service.remote_owner(&topic).await?;
        Ok::<_, AdminError>((topic, owner))
    });
    let located: Vec<_> = located.buffered(TOPICS_AT_A_TIME).try_collect().await?;
    let (theirs, ours): (Vec<_>, Vec<_>) = located.into_iter().partition(|(_, owner)| owner.is_some());
    let theirs = theirs.into_iter().filter_map(|(topic, owner)| Some((topic, owner?)));
    stream::iter(theirs)
        .map(|(topic, owner)| at_owner(service, topic, owner, subscription.as_deref(), what))
        .buffer_unordered(TOPICS_AT_A_TIME)
        .try_collect::<()>()
        .await?;
    let ours = ours.into_iter().map(|(topic, _)| topic).collect();
    let which = subscription.map_or(Selection::All, Selection::NamedIfPresent);
    let drop = move |topic: Handle, name: String| async move {
        match what {
            Removal::Backlog => topic.skip_all(&name).await,
            Removal::Subscription => topic.delete_subscription(&name, false).await,
        }
    };
    subscription_changes::apply(service, ours, which, false, drop).await?;
    Ok(NoContent)
}

async fn at_owner(
    service: &BrokerService,
    topic: TopicName,
    owner: Owner,
    subscription: Option<&str>,
    what: Removal,
) -> AdminResult<()> {
    let path = topic_path(&topic);
    let names = match subscription {
        Some(name) => vec![name.to_owned()],
        None => {
            let response =
                service.call_broker(&owner, Method::GET, &format!("{path}/subscriptions"), "").await?;
            match response.status {
                200..300 => serde_json::from_slice(&response.body).map_err(AdminError::internal)?,
                404 => return Ok(()),
                _ => return Err(response.into()),
            }
        }
    };
    for name in names {
        let path = format!("{path}/subscription/{}", encode(&name));
        let response = match what {
            Removal::Backlog => {
                service.call_broker(&owner, Method::POST, &format!("{path}/skip_all"), "").await?
            }
            Removal::Subscription => service.call_broker(&owner, Method::DELETE, &path, "").await?,
        };
        // A missing topic or subscription (404) is not an error.
        if !matches!(response.status, 200..300 | 404) {
            return Err(response.into());
        }
    }
    Ok(())
}
