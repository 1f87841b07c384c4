//! Plans the changes that can stop producers without deleting anything.

use std::sync::Arc;

use axum::{Extension, Json};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_maintenance::storage_quotas::QUOTA_FIELD;
use magnetar_broker_metadata::access::Caller;
use magnetar_broker_topic::policies::{Ceilings, TopicPolicies};
use magnetar_common::text::size;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use serde_json::Value;

use super::consequences::{Change, tightened};
use super::listed;
use super::unread::{self, Cut, Readers};
use super::{Assumed, Plan, Planned, replicas};
use crate::Service;
use crate::http::error::AdminResult;
use crate::http::extract::{InPath, JsonBody, Namespace, Params, Topic};
use crate::http::targets;
use crate::readers::{Connected, Start, Work, at_owner};
use crate::tenancy::resource_groups::check_replicas;

/// The limits on a partition's clients that a change tightens.
#[derive(Default, PartialEq, Eq)]
pub(super) struct ClientLimits {
    producers: Option<u32>,
    consumers: Option<u32>,
    consumers_of_one: Option<u32>,
    pub(super) message_bytes: Option<usize>,
    /// The subscription types that remain allowed.
    types: Option<Vec<String>>,
}

impl ClientLimits {
    pub(super) fn of(node: &Node, Change { before, after }: &Change) -> ClientLimits {
        let types = &after.subscription_types;
        ClientLimits {
            producers: tightened(before.producers_max, after.producers_max),
            consumers: tightened(before.consumers_max, after.consumers_max),
            consumers_of_one: tightened(
                before.consumers_per_subscription_max,
                after.consumers_per_subscription_max,
            ),
            message_bytes: tightened(before.message_bytes_max, after.message_bytes_max)
                .filter(|bytes| *bytes < node.config.max_message_bytes),
            types: (!types.is_empty() && *types != before.subscription_types).then(|| types.clone()),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        *self == ClientLimits::default()
    }

    /// Returns a warning if the limits lock out clients that are connected to a topic now.
    pub(super) async fn locked_out(
        &self,
        service: &Arc<BrokerService>,
        topic: &TopicName,
    ) -> AdminResult<Option<String>> {
        if self.is_empty() {
            return Ok(None);
        }
        for partition in targets::used(service, topic).await? {
            let connected = at_owner(service, &partition, Work::CountClients).await?;
            if let Some(warning) = self.warning(&partition, &connected) {
                return Ok(Some(warning));
            }
        }
        Ok(None)
    }

    fn warning(&self, partition: &TopicName, connected: &Connected) -> Option<String> {
        const LATER: &str = "locked out when the topic next moves or they reconnect";
        for (what, limit, number) in [
            ("producers", self.producers, connected.producers),
            ("consumers", self.consumers, connected.consumers),
            ("consumers of a subscription", self.consumers_of_one, connected.consumers_of_one),
        ] {
            if let Some(limit) = limit.filter(|limit| number > *limit as usize) {
                return Some(format!(
                    "The policy allows {limit} {what}, and {partition} has {number}. The others are {LATER}."
                ));
            }
        }
        if let Some(allowed) = &self.types
            && let Some(kind) = connected.types.iter().find(|kind| !allowed.contains(kind))
        {
            return Some(format!(
                "The policy forbids the {kind} consumers of {partition}. They are {LATER}."
            ));
        }
        let bytes = self.message_bytes.filter(|_| connected.producers > 0)?;
        Some(format!(
            "Producers are connected to {partition}, and may send messages above {}.",
            size(bytes as u64)
        ))
    }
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

/// Plans the limits of a tenant's resource group: its storage quota, and its ceilings on replicas and on clients.
pub(crate) async fn set_limits(
    service: Service,
    Extension(caller): Extension<Caller>,
    InPath(group): InPath<String>,
    params: Params,
    body: JsonBody<Value>,
) -> Planned {
    let limits = body.json()?;
    check_replicas(&group, &limits[Ceilings::REPLICAS_FIELD])?;
    let Some(tenant) = group.strip_prefix("tenant:") else { return Ok(Json(Plan::default())) };
    let ceilings = Ceilings::new(std::iter::once(&limits));
    let capped = ceilings.cap(TopicPolicies::default());
    let of_clients = &ClientLimits::of(&service, &Change { before: TopicPolicies::default(), after: capped });
    let quota_bytes = limits[QUOTA_FIELD].as_u64().filter(|bytes| *bytes > 0);
    let service: &Arc<BrokerService> = &service;
    let namespaces = if quota_bytes.is_none() && of_clients.is_empty() {
        Vec::new()
    } else {
        service.store.namespaces(tenant).await?
    };
    let mut plan = match quota_bytes {
        Some(bytes) => limit_storage(service, &caller, tenant, &namespaces, bytes).await?.0,
        None => Plan::default(),
    };
    if !of_clients.is_empty() {
        let topics = listed::topics_of(service, &namespaces).await?;
        let lockout_of =
            |topic| async move { Ok((Vec::new(), of_clients.locked_out(service, &topic).await?)) };
        unread::count_each(service, &caller, topics, lockout_of).await.report("", &mut plan);
        plan.mark_side_effects();
    }
    if let Some(max) = ceilings.replicas {
        replicas::cap(service, tenant, max, &mut plan).await?;
    }
    // A limit that the request leaves out keeps its value.
    if limits.get(Ceilings::REPLICAS_FIELD).is_some() {
        replicas::check_raise(service, tenant, ceilings.replicas, &Assumed::of(&params)?, &mut plan).await?;
    }
    Ok(Json(plan))
}

/// Plans the deletion of a resource group, which takes a tenant's cap on replicas with it.
pub(crate) async fn remove_limits(service: Service, InPath(group): InPath<String>) -> Planned {
    let mut plan = Plan::default();
    if let Some(tenant) = group.strip_prefix("tenant:") {
        replicas::check_raise(&service, tenant, None, &Assumed::default(), &mut plan).await?;
    }
    Ok(Json(plan))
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
            let topics = listed::topics_of(service, namespaces).await?;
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
