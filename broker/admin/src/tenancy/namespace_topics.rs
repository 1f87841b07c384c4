//! Serves operations on all topics of a namespace: listing them, clearing backlogs and deleting
//! subscriptions.

use std::sync::Arc;

use axum::response::NoContent;
use futures::stream::{self, StreamExt, TryStreamExt};
use magnetar_broker_cluster::calls::routes::{self, THIS_BROKER, TopicRead};
use magnetar_broker_cluster::node::{Node, partitions};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::namespace::internal_topics::is_protected;
use magnetar_broker_metadata::namespace::topic_list;
use magnetar_broker_scalable as controller;
use magnetar_broker_scalable::Request;
use magnetar_common::bundles::BundleRange;
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName};

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{Namespace, Params, Subscription};
use crate::http::responses::JsonOf;
use crate::http::routes::Requirement::{Consume, ConsumeAll, Lookup};
use crate::http::routes::{get, post};
use crate::http::targets::{self, TOPICS_AT_A_TIME};
use crate::{Routes, Service, plan};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route(
            "/namespaces/{tenant}/{namespace}/topics",
            get(Lookup, list).query(&["mode", "includeSystemTopic"]),
        )
        .route(
            "/namespaces/{tenant}/{namespace}/clearBacklog",
            post(ConsumeAll, clear_backlogs).planned(plan::deletions::skip_all_in_namespace),
        )
        .route(
            "/namespaces/{tenant}/{namespace}/clearBacklog/{subscription}",
            post(Consume, clear_backlog).planned(plan::deletions::skip_in_namespace),
        )
        .route(
            "/namespaces/{tenant}/{namespace}/unsubscribe/{subscription}",
            post(Consume, unsubscribe).planned(plan::deletions::skip_in_namespace),
        )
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
pub(crate) async fn listed(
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
        service.listings.list_topics(name, encode).await?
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
    topics.retain(|topic| !is_protected(topic));
    if let (Removal::Subscription, Some(subscription)) = (what, &subscription) {
        partitions::check_no_consumers(service, topics.clone(), subscription).await?;
    }
    stream::iter(topics)
        .map(|topic| remove_in(service, topic, subscription.as_deref(), what))
        .buffer_unordered(TOPICS_AT_A_TIME)
        .try_collect::<()>()
        .await?;
    Ok(NoContent)
}

/// A missing topic or subscription is not an error.
async fn remove_in(
    node: &Node,
    topic: TopicName,
    subscription: Option<&str>,
    what: Removal,
) -> AdminResult<()> {
    let load = || targets::load(node, &topic);
    let names = match subscription {
        Some(name) => vec![name.to_owned()],
        None => {
            let call = routes::read_topic(&topic, TopicRead::Subscriptions);
            let here = || async { AdminResult::Ok(load().await?.subscriptions().await?) };
            node.calls.call_owner(&topic, &call, here).await.optional()?.unwrap_or_default()
        }
    };
    for name in &names {
        let call = match what {
            Removal::Backlog => routes::skip_all(&topic, name),
            Removal::Subscription => routes::delete_subscription(&topic, name),
        };
        let here = || async {
            let handle = load().await?;
            match what {
                Removal::Backlog => handle.skip_all(name).await?,
                Removal::Subscription => handle.delete_subscription(name, false).await?,
            }
            AdminResult::Ok(())
        };
        node.calls.call_owner(&topic, &call, here).await.optional()?;
    }
    Ok(())
}
