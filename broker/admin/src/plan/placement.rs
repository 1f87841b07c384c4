//! Plans those of Pulsar's requests after which a namespace can lack servers.
//!
//! The requests themselves succeed, as in Pulsar, because the servers may be started later.

use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::isolation::{Isolation, IsolationPolicy};
use magnetar_broker_metadata::namespace::{BookieAffinityGroup, Policies};
use magnetar_common::pools::{Layer, ServerSet};
use magnetar_common::topic_name::NamespaceName;

use super::demand::{self, Demand};
use super::{Assumed, Plan};
use crate::http::error::AdminResult;

pub(crate) async fn new_namespace(
    node: &Node,
    name: &NamespaceName,
    policies: Policies,
    assumed: &Assumed,
) -> AdminResult<Plan> {
    let ensemble = demand::ensemble_of(node, policies)?;
    let wanted = Demand::with_ensemble(node, name, ensemble, assumed).await?;
    let mut plan = Plan::default();
    // Scripts that set a cluster up create namespaces before its bookies run. A named pool has had its bookies.
    if !wanted.servers.pool.is_default() {
        demand::check(node, vec![wanted], &mut plan).await?;
    }
    Ok(plan)
}

pub(crate) async fn bookie_affinity(
    node: &Node,
    name: &NamespaceName,
    group: &BookieAffinityGroup,
    assumed: &Assumed,
) -> AdminResult<Plan> {
    let mut wanted = Demand::of(node, name, assumed).await?;
    wanted.servers = ServerSet { pool: wanted.servers.pool.clone(), ..group.groups().servers };
    let mut plan = Plan::default();
    demand::check(node, vec![wanted], &mut plan).await?;
    if !plan.stops_writes {
        plan.warnings.push(
            "New ledgers use only these groups, so producers stop if they have too few writable bookies."
                .to_owned(),
        );
    }
    Ok(plan)
}

pub(crate) async fn isolation_policy(
    node: &Node,
    cluster: &str,
    name: String,
    policy: IsolationPolicy,
) -> AdminResult<Plan> {
    let mut plan = Plan::default();
    let unserved =
        if cluster == node.config.cluster { unserved_with(node, name, policy).await? } else { Vec::new() };
    if let Some(first) = unserved.first() {
        let others =
            if unserved.len() > 1 { format!(" and {} more", unserved.len() - 1) } else { String::new() };
        plan.stop_writes(format!(
            "The policy leaves namespace {first}{others} without a running broker in the namespace's pool, so \
             producers and consumers stop."
        ));
        plan.needs_consent = true;
    } else {
        plan.warnings.push(
            "The namespaces use only these brokers, so their clients stop if none of them runs.".to_owned(),
        );
    }
    Ok(plan)
}

/// Returns the namespaces that have a broker now, and would have none with this policy.
async fn unserved_with(node: &Node, name: String, policy: IsolationPolicy) -> AdminResult<Vec<String>> {
    let members = node.pool_members().await?;
    let choices = node.store.pool_choices().await?.namespaces;
    let mut policies = node.store.isolation(&node.config.cluster).await?;
    let (before, _) = Isolation::compile_valid(&policies);
    policies.insert(name, policy);
    let (after, _) = Isolation::compile_valid(&policies);
    let mut unserved = Vec::new();
    for (namespace, choice) in choices {
        let Some(pool) = members.get(&choice.pool(Layer::Brokers)) else { continue };
        let brokers = Vec::from_iter(pool.brokers.iter().map(String::as_str));
        if after.allowed(&namespace, &brokers).is_empty() && !before.allowed(&namespace, &brokers).is_empty()
        {
            unserved.push(namespace);
        }
    }
    Ok(unserved)
}
