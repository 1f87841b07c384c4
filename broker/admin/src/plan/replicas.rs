//! Plans a cap on a tenant's replicas, which can lower the durability of its new ledgers, or widen them when it is raised.

use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::namespace::PoolHolder;
use magnetar_common::pools::Layer;

use super::demand::{self, Demand};
use super::{Assumed, Plan, pools};
use crate::http::error::AdminResult;

/// Warns if a higher cap, or none, makes new ledgers wider than their pool.
pub(super) async fn check_raise(
    node: &Node,
    tenant: &str,
    cap: Option<u32>,
    assumed: &Assumed,
    plan: &mut Plan,
) -> AdminResult<()> {
    let Some(before) = node.store.ceilings(tenant, None).await?.replicas else { return Ok(()) };
    if cap.is_some_and(|cap| cap <= before) {
        return Ok(());
    }
    let following =
        pools::moved_namespaces(node, &PoolHolder::Tenant(tenant.to_owned()), Layer::Bookies).await?;
    let mut demands = Vec::new();
    for namespace in node.store.namespaces(tenant).await? {
        let bookie_pool = if following.contains(&namespace) { assumed.bookie_pool.clone() } else { None };
        let after = Assumed { bookie_pool, replicas_max: Some(cap.unwrap_or(0)), ..Assumed::default() };
        let wanted = Demand::of(node, &namespace, &after).await?;
        if wanted.ensemble > before {
            demands.push(wanted);
        }
    }
    demand::check(node, demands, plan).await
}

/// Adds the effects of the cap to the plan. The loss of copies is a side effect, so it needs consent.
pub(super) async fn cap(node: &Node, tenant: &str, replicas: u32, plan: &mut Plan) -> AdminResult<()> {
    let before = node.store.ceilings(tenant, None).await?;
    if before.replicas == Some(replicas) {
        return Ok(());
    }
    plan.effects.push(format!(
        "Each new ledger of tenant {tenant} uses at most {replicas} bookies. Existing ledgers keep their copies."
    ));
    let mut warnings = Vec::new();
    let wide = node.store.policies_wider_than(Some(tenant), replicas).await?;
    if !wide.is_empty() {
        warnings.push(format!(
            "The cap can lower durability, because it holds the ensemble and the quorums of these policies to \
             {replicas}: {wide}."
        ));
    }
    if wide.unreadable > 0 {
        warnings.push(format!("{} policy records cannot be parsed, and were not checked.", wide.unreadable));
    }
    let default = before.cap_quorums(node.config.managed_ledgers().quorums);
    if default.write > replicas {
        warnings.push(format!(
            "The cap lowers durability: topics without a persistence policy store {replicas} copies instead of {}.",
            default.write
        ));
    }
    if replicas == 1 && !warnings.is_empty() {
        warnings
            .push("A message is acknowledged with one copy, so the loss of one disk can lose it.".to_owned());
    }
    plan.needs_consent |= !warnings.is_empty();
    plan.warnings.extend(warnings);
    Ok(())
}
