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

/// Returns a failure for each reason for which namespaces have no broker.
pub(super) async fn alerts(node: &Node) -> Vec<Alert> {
    // The overview has its own alert for a store that cannot be read.
    let all = find_unserved(node).await.unwrap_or_default();
    all.iter().take(ALERTS_MAX).map(|(reason, namespaces)| alert(reason, namespaces)).collect()
}

/// Returns the leader's gauge of the namespaces without a broker in each pool. It is absent while they are unknown.
pub(crate) async fn metric(node: &Node) -> Option<Metric> {
    if !node.is_leader() {
        return None;
    }
    let all = find_unserved(node).await?;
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

/// Returns the namespaces that have no broker, by the reason. Returns `None` in a standalone, or if they are unknown.
async fn find_unserved(node: &Node) -> Option<BTreeMap<Unserved, Vec<String>>> {
    let cluster = node.cluster.as_ref()?;
    let read = try_join(cluster.eligibility(), cluster.pool_choices(&node.store));
    let (eligibility, choices) = within(&node.clock, READ_TIMEOUT, read).await?.ok()?;
    // A lone broker that shuts down accepts no bundles, and that is no fault of a pool.
    if eligibility.pools.is_empty() {
        return None;
    }
    let mut unserved = BTreeMap::<Unserved, Vec<String>>::new();
    for (namespace, choice) in &choices.namespaces {
        if let Some(reason) = eligibility.unserved(namespace, &choice.pool(Layer::Brokers)) {
            unserved.entry(reason).or_default().push(namespace.clone());
        }
    }
    Some(unserved)
}

fn alert(reason: &Unserved, namespaces: &[String]) -> Alert {
    let mut what = format!("No broker may serve namespace {}", namespaces[0]);
    if namespaces.len() > 1 {
        what += &format!(" and {} more", namespaces.len() - 1);
    }
    Alert { what, advice: reason.to_string(), topic: None, is_failure: true }
}
