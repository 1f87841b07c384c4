//! Adds "did you mean" hints to 404 responses. A hint includes only names that the caller is allowed to list.
//!
//! A hint costs a listing, so callers must opt in; programs routinely use 404s to test whether something
//! exists.

use std::time::Duration;

use axum::RequestPartsExt;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use magnetar_broker_cluster::jobs::within;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::access::{Caller, Permission, Scope};
use magnetar_common::text::did_you_mean;
use magnetar_common::topic_name::{Form, NamespaceName, TopicName};

use crate::http::error::AdminError;
use crate::http::extract::{Namespace, Subscription, Tenant, Topic};
use crate::plan::Planning;

/// The request header with which the command line and the console opt in to hints.
pub const HINTS: &str = "x-magnetar-hints";
/// Time after which a 404 is sent without a hint.
const HINT_TIMEOUT: Duration = Duration::from_secs(10);

/// Adds a hint to the response if it is a 404. `head` belongs to a request with the header [`HINTS`].
pub(crate) async fn suggest(service: &BrokerService, mut head: Parts, response: Response) -> Response {
    let Some(error) = response.extensions().get::<AdminError>().filter(|error| error.is_not_found()).cloned()
    else {
        return response;
    };
    let timeout = service.inventory.timeout(HINT_TIMEOUT);
    let found = within(&service.clock, timeout, hint(service, &mut head)).await;
    match found.flatten() {
        Some(hint) => {
            let mut hinted = error.with_hint(hint).into_response();
            if let Some(planning) = response.extensions().get::<Planning>() {
                hinted.extensions_mut().insert(*planning);
            }
            hinted
        }
        None => response,
    }
}

/// Returns a hint for the first missing resource in the path, checking from the tenant down to the
/// subscription.
async fn hint(service: &BrokerService, head: &mut Parts) -> Option<String> {
    let caller = &head.extensions.get::<Caller>()?.clone();
    let store = &service.store;
    let may = |permission| async move { service.access.check(caller, &permission).await.ok() };

    let Tenant(tenant) = head.extract().await.ok()?;
    if store.tenant(&tenant).await.ok()?.is_none() {
        may(Permission::Superuser).await?;
        return Some(nearest(
            &tenant,
            store.tenants().await.ok()?.iter().map(String::as_str),
            "tenants list",
        ));
    }
    let Namespace(namespace) = head.extract().await.ok()?;
    if store.namespace(&namespace).await.ok()?.is_none() {
        may(Permission::Administer(tenant.clone())).await?;
        let known = store.namespaces(&tenant).await.ok()?;
        return Some(nearest(
            namespace.local(),
            known.iter().map(NamespaceName::local),
            &format!("namespaces list {tenant}"),
        ));
    }
    let Topic(topic) = head.extract().await.ok()?;
    if topic.form() != Form::Regular {
        may(Permission::Lookup(Scope::Namespace(namespace.clone()))).await?;
        let topic = topic.scalable();
        let known = store.scalable_topics(&namespace).await.ok()?;
        let list = format!("scalable-topics list {namespace}");
        return (!known.contains(&topic))
            .then(|| nearest(topic.local(), known.iter().map(TopicName::local), &list));
    }
    if !store.topic_exists(&topic).await.ok()? && store.partitions(&topic).await.ok()?.is_none() {
        may(Permission::Lookup(Scope::Namespace(namespace.clone()))).await?;
        let compare = move |known: &[TopicName]| {
            let known: Vec<_> = known.iter().map(TopicName::without_partition).collect();
            nearest(
                topic.local(),
                known.iter().map(TopicName::local),
                &format!("topics list {}", topic.namespace()),
            )
            .into()
        };
        return String::from_utf8(service.listings.list_topics(&namespace, compare).await.ok()?.into()).ok();
    }
    let Subscription(name) = head.extract().await.ok()?;
    let handle = service.topics.get(&topic).or_else(|| service.topics.get(&topic.with_partition(0)))?;
    let known = handle.subscriptions().await.ok().filter(|known| !known.contains(&name))?;
    Some(nearest(&name, known.iter().map(String::as_str), &format!("topics subscriptions {topic}")))
}

fn nearest<'a>(typed: &str, known: impl Iterator<Item = &'a str>, list: &str) -> String {
    did_you_mean(typed, known).unwrap_or_else(|| format!("`magnetar admin {list}` lists the existing names"))
}
