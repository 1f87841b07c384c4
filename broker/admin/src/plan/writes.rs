//! Plans the changes that can stop producers without deleting anything.

use std::sync::Arc;

use axum::{Extension, Json};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_maintenance::storage_quotas::QUOTA_FIELD;
use magnetar_broker_metadata::access::Caller;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_common::bookies::Bookies;
use magnetar_common::text::size;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use serde_json::Value;

use super::consequences::{Change, tightened};
use super::unread::{self, Cut, Readers};
use super::{Plan, Planned};
use crate::Service;
use crate::http::error::AdminResult;
use crate::http::extract::{InPath, JsonBody, Namespace, Topic};
use crate::http::targets;
use crate::readers::{Connected, Start, Work, at_owner};

/// Warns if too few bookies are writable now for a ledger with this ensemble size.
pub(super) async fn check_writable(node: &Node, ensemble: u32, plan: &mut Plan) -> AdminResult<()> {
    let writable = Bookies::read(&node.metadata).await.map_err(StoreError::from)?.writable().count();
    if writable < ensemble as usize {
        plan.stop_writes(format!(
            "A new ledger needs {ensemble} writable bookies, and there are {writable}, so producers stop."
        ));
    }
    Ok(())
}

/// The limits on a partition's clients that a change lowers, with their names.
pub(super) fn client_limits(Change { before, after }: &Change) -> [(&'static str, Option<u32>); 3] {
    [
        ("producers", tightened(before.producers_max, after.producers_max)),
        ("consumers", tightened(before.consumers_max, after.consumers_max)),
        (
            "consumers of a subscription",
            tightened(before.consumers_per_subscription_max, after.consumers_per_subscription_max),
        ),
    ]
}

/// Returns a warning if a topic has more clients than its new limits allow. They stay only until they next connect.
pub(super) async fn locked_out(
    service: &Arc<BrokerService>,
    topic: &TopicName,
    change: &Change,
) -> AdminResult<Option<String>> {
    let limits = client_limits(change);
    if limits.iter().all(|(_, limit)| limit.is_none()) {
        return Ok(None);
    }
    for partition in targets::used(service, topic).await? {
        let Connected { producers, consumers, consumers_of_one } =
            at_owner(service, &partition, Work::CountClients).await?;
        for ((what, limit), connected) in limits.into_iter().zip([producers, consumers, consumers_of_one]) {
            if let Some(limit) = limit.filter(|limit| connected > *limit as usize) {
                return Ok(Some(format!(
                    "The policy allows {limit} {what}, and {partition} has {connected}. The others are locked out when \
                     the topic next moves or they reconnect."
                )));
            }
        }
    }
    Ok(None)
}

pub(crate) async fn terminate(service: Service, Topic(topic): Topic) -> Planned {
    unread::parts_of(&service, &topic).await?;
    let mut plan = Plan::default();
    plan.stop_writes(format!("The topic {topic} never accepts a message again."));
    Ok(Json(plan))
}

pub(crate) async fn shut_down(service: Service) -> Planned {
    let mut plan = Plan::with_effect(format!("The broker {} stops.", service.advertised.http_url));
    if service.calls.other_brokers().is_empty() {
        plan.stop_writes("No other broker can take its topics, so all clients stop.".to_owned());
    }
    Ok(Json(plan))
}

pub(crate) async fn set_storage_quota(
    service: Service,
    Extension(caller): Extension<Caller>,
    Namespace(name): Namespace,
    body: JsonBody<u64>,
) -> Planned {
    targets::policies(&service, &name).await?;
    limit_storage(&service, &caller, name.as_str(), std::slice::from_ref(&name), body.json()?).await
}

/// Plans the limits of a resource group, among which only a tenant's storage quota can stop producers.
pub(crate) async fn set_limits(
    service: Service,
    Extension(caller): Extension<Caller>,
    InPath(group): InPath<String>,
    body: JsonBody<Value>,
) -> Planned {
    let bytes = body.json()?[QUOTA_FIELD].as_u64().filter(|bytes| *bytes > 0);
    let Some((tenant, bytes)) = group.strip_prefix("tenant:").zip(bytes) else {
        return Ok(Json(Plan::default()));
    };
    limit_storage(&service, &caller, tenant, &service.store.namespaces(tenant).await?, bytes).await
}

async fn limit_storage(
    service: &Arc<BrokerService>,
    caller: &Caller,
    account: &str,
    namespaces: &[NamespaceName],
    quota_bytes: u64,
) -> Planned {
    let mut plan = Plan::with_effect(format!(
        "The storage quota of {account} becomes {} for all copies.",
        size(quota_bytes)
    ));
    let used_bytes = match service.storage.quotas.usage().get(account).and_then(|usage| usage.used_bytes) {
        Some(used_bytes) => used_bytes,
        // The brokers measure only the accounts that have a quota.
        None => {
            let topics = unread::topics_of(service, namespaces).await?;
            let keeps_all = [Cut::deleting(Readers::Nobody, Start::First)];
            let tally = unread::count_alike(service, caller, topics, &keeps_all).await;
            let used_bytes = tally.stored.bytes.saturating_mul(service.config.write_quorum.into());
            tally.report("", &mut plan);
            used_bytes
        }
    };
    if used_bytes >= quota_bytes {
        plan.stop_writes(format!(
            "The topics of {account} store about {}, so their producers are held.",
            size(used_bytes)
        ));
    }
    plan.mark_side_effects();
    Ok(Json(plan))
}
