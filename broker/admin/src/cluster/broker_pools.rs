//! Reports the namespaces that no broker may serve, and the bundles that are not where they belong.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::try_join;
use magnetar_broker_cluster::balance::Unserved;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::protocol::Metric;
use magnetar_broker_metadata::cancellation::within;
use magnetar_broker_metadata::namespace::PoolChoices;
use magnetar_common::pools::{Layer, PoolName};

use super::pools::ListedPool;
use crate::survey::Alert;

const READ_TIMEOUT: Duration = Duration::from_millis(1_500);
const ALERTS_MAX: usize = 10;

/// Sets each pool's number of misplaced bundles, unless the owners cannot be read.
pub(super) async fn count_misplaced(
    node: &Node,
    choices: &PoolChoices,
    pools: &mut BTreeMap<PoolName, ListedPool>,
) {
    let Some(cluster) = &node.cluster else { return };
    let Ok((eligibility, owners)) = try_join(cluster.eligibility(), cluster.owner_ids()).await else {
        return;
    };
    let misplaced = eligibility.misplaced(&owners, choices);
    for (name, pool) in pools {
        pool.brokers.elsewhere = Some(misplaced.iter().filter(|bundle| bundle.pool == *name).count() as u64);
    }
}

/// Returns a failure for each reason for which namespaces have no broker, or a warning if that is unknown.
pub(crate) async fn alerts(node: &Node) -> Vec<Alert> {
    match find_unserved(node).await {
        Ok(all) => {
            let all = all.unwrap_or_default();
            all.iter().take(ALERTS_MAX).map(|(reason, namespaces)| alert(reason, namespaces)).collect()
        }
        Err(reason) => vec![Alert {
            what: "It is unknown whether every namespace has a broker".to_owned(),
            advice: format!("{reason}; `magnetar admin topics why TOPIC` checks one topic"),
            topic: None,
            is_failure: false,
        }],
    }
}

/// Returns the leader's gauge of the namespaces without a broker in each pool. It is absent while they are unknown.
pub(crate) async fn metric(node: &Node) -> Option<Metric> {
    if !node.is_leader() {
        return None;
    }
    let all = find_unserved(node).await.ok()??;
    let mut counts = BTreeMap::from([(PoolName::default(), 0_u64)]);
    for (reason, namespaces) in all {
        let (Unserved::EmptyPool(pool) | Unserved::Isolated(pool)) = reason;
        *counts.entry(pool).or_default() += namespaces.len() as u64;
    }
    Some(Metric {
        name: "magnetar_unserved_namespaces",
        help: "Namespaces of a pool that no running broker may serve",
        values: counts.into_iter().map(|(pool, count)| (vec![("pool", pool.to_string())], count)).collect(),
    })
}

/// Returns the namespaces that have no broker, by the reason. Returns `None` if no broker is in any pool, as in a
/// standalone. An error says why they are unknown.
async fn find_unserved(node: &Node) -> Result<Option<BTreeMap<Unserved, Vec<String>>>, String> {
    let Some(cluster) = &node.cluster else { return Ok(None) };
    let read = try_join(cluster.eligibility(), cluster.pool_choices(&node.store));
    let Some(outcome) = within(&node.clock, READ_TIMEOUT, read).await else {
        return Err(format!("the pools of the namespaces could not be read within {READ_TIMEOUT:?}"));
    };
    let (eligibility, choices) = outcome.map_err(|error| error.to_string())?;
    // A lone broker that shuts down accepts no bundles, and that is no fault of a pool.
    if eligibility.pools.is_empty() {
        return Ok(None);
    }
    let mut unserved = BTreeMap::<Unserved, Vec<String>>::new();
    for (namespace, choice) in &choices.namespaces {
        if let Some(reason) = eligibility.unserved(namespace, &choice.pool(Layer::Brokers)) {
            unserved.entry(reason).or_default().push(namespace.clone());
        }
    }
    Ok(Some(unserved))
}

fn alert(reason: &Unserved, namespaces: &[String]) -> Alert {
    let mut what = format!("No broker may serve namespace {}", namespaces[0]);
    if namespaces.len() > 1 {
        what += &format!(" and {} more", namespaces.len() - 1);
    }
    Alert { what, advice: reason.to_string(), topic: None, is_failure: true }
}
