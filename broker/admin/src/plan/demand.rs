//! Compares the bookies that new ledgers need after a change with those that they may use.
//!
//! Every plan that changes a pool, an ensemble, a cap on replicas or a bookie affinity uses this one comparison.

use magnetar_broker_cluster::node::Node;
use magnetar_broker_maintenance::bookie_pools::count_writable;
use magnetar_broker_metadata::namespace::{Policies, StoreError, TOPIC_POLICIES};
use magnetar_broker_topic::policies::TopicPolicies;
use magnetar_common::pools::ServerSet;
use magnetar_common::topic_name::NamespaceName;
use serde_json::{Map, Value};

use super::{Assumed, Plan};
use crate::http::error::{AdminError, AdminResult};

const PAGE_RECORDS: usize = 500;

/// The needs of the widest new ledger of a namespace.
pub(super) struct Demand {
    /// The owner of the ledger, as a sentence names it.
    pub(super) user: String,
    pub(super) servers: ServerSet,
    pub(super) ensemble: u32,
}

impl Demand {
    /// Returns the demand of a namespace and of its topics with policies of their own. The namespace need not exist.
    pub(super) async fn of(node: &Node, namespace: &NamespaceName, assumed: &Assumed) -> AdminResult<Demand> {
        let shared = match assumed.ensemble {
            Some(ensemble) => ensemble,
            None => ensemble_of(node, node.store.policies_in_force(namespace).await?.unwrap_or_default())?,
        };
        let largest = shared.max(largest_of_topics(node, namespace).await?);
        Demand::with_ensemble(node, namespace, largest, assumed).await
    }

    /// Returns the demand of a ledger whose policy asks for this ensemble.
    pub(super) async fn with_ensemble(
        node: &Node,
        namespace: &NamespaceName,
        ensemble: u32,
        assumed: &Assumed,
    ) -> AdminResult<Demand> {
        let mut servers = node.policies.placement(namespace).await?.bookies;
        if let Some(pool) = &assumed.bookie_pool {
            servers.pool = pool.clone();
        }
        let ensemble = capped(node, namespace.tenant(), ensemble, assumed).await?;
        Ok(Demand { user: format!("namespace {namespace}"), servers, ensemble })
    }
}

/// Lowers an ensemble to the tenant's cap on replicas.
pub(super) async fn capped(node: &Node, tenant: &str, ensemble: u32, assumed: &Assumed) -> AdminResult<u32> {
    let cap = match assumed.replicas_max {
        Some(max) => (max > 0).then_some(max),
        None => node.store.ceilings(tenant, None).await?.replicas,
    };
    Ok(ensemble.min(cap.unwrap_or(u32::MAX)))
}

/// Returns the demand that has the fewest bookies to spare, with the number of writable bookies that it may use.
pub(super) async fn tightest(node: &Node, demands: Vec<Demand>) -> AdminResult<Option<(Demand, usize)>> {
    let mut counted = Vec::new();
    for demand in demands {
        let usable = count_writable(node, &demand.servers).await?;
        counted.push((demand, usable));
    }
    Ok(counted.into_iter().min_by_key(|(demand, usable)| *usable as i64 - i64::from(demand.ensemble)))
}

/// Warns if a demand has too few writable bookies. The stop is a side effect, so it needs consent.
pub(super) async fn check(node: &Node, demands: Vec<Demand>, plan: &mut Plan) -> AdminResult<()> {
    let Some((Demand { user, servers, ensemble }, usable)) = tightest(node, demands).await? else {
        return Ok(());
    };
    if usable < ensemble as usize {
        plan.stop_writes(format!(
            "A new ledger of {user} needs {ensemble} writable bookies, and the pool {} has {usable} that it may use, \
             so producers stop.",
            servers.pool
        ));
        plan.needs_consent = true;
    }
    Ok(())
}

/// Returns the ensemble that a namespace's policies ask for.
pub(super) fn ensemble_of(node: &Node, policies: Policies) -> AdminResult<u32> {
    let record: Map<String, Value> =
        serde_json::to_value(policies).and_then(serde_json::from_value).map_err(AdminError::internal)?;
    let quorums = TopicPolicies::new(&record, &Map::new()).quorums;
    Ok(quorums.map_or(node.config.ensemble, |quorums| quorums.ensemble))
}

/// Returns the largest ensemble that a topic of the namespace asks for itself, or 0.
async fn largest_of_topics(node: &Node, namespace: &NamespaceName) -> AdminResult<u32> {
    let prefix = format!("{TOPIC_POLICIES}/{namespace}/");
    let mut largest = 0;
    let mut last: Option<String> = None;
    loop {
        let page =
            node.metadata.scan(&prefix, last.as_deref(), PAGE_RECORDS).await.map_err(StoreError::from)?;
        for (_, record) in &page {
            // A topic with a damaged record cannot be loaded in any pool.
            let Ok(own) = serde_json::from_slice::<Map<String, Value>>(&record.bytes) else { continue };
            if let Some(quorums) = TopicPolicies::new(&Map::new(), &own).quorums {
                largest = quorums.ensemble.max(largest);
            }
        }
        if page.len() < PAGE_RECORDS {
            return Ok(largest);
        }
        last = page.last().map(|(key, _)| key.clone());
    }
}
