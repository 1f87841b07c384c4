//! Plans the move of a tenant or a namespace to another pool, and refuses one after which its clients would stop.

use std::collections::BTreeSet;

use magnetar_broker_cluster::jobs::within;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_maintenance::losses::topic_of_ledger;
use magnetar_broker_metadata::isolation::Isolation;
use magnetar_broker_metadata::namespace::{PoolChoice, PoolHolder, StoreError};
use magnetar_common::ledger_scan::LedgerScan;
use magnetar_common::metadata::MetadataError;
use magnetar_common::pools::{Layer, PoolName, ServerSet};
use magnetar_common::topic_name::NamespaceName;

use super::demand::{self, Demand};
use super::unread::COUNT_TIMEOUT;
use super::{Assumed, Plan};
use crate::http::error::{AdminError, AdminResult};

/// The namespaces whose stored ledgers move to another pool.
struct LedgerMove {
    namespaces: Vec<NamespaceName>,
    pool: PoolName,
    /// The number of the pool's writable bookies.
    bookies: usize,
}

/// Returns the pools that apply where the holder names none.
pub(crate) async fn inherited(node: &Node, holder: &PoolHolder) -> Result<PoolChoice, StoreError> {
    match holder {
        PoolHolder::Tenant(_) => Ok(PoolChoice::default()),
        PoolHolder::Namespace(name) => {
            node.store.pool_choice(&PoolHolder::Tenant(name.tenant().to_owned())).await
        }
    }
}

/// Refuses to set or remove the holder's own pool for a layer if its clients would stop.
pub(crate) async fn check(
    node: &Node,
    holder: &PoolHolder,
    layer: Layer,
    wanted: Option<&PoolName>,
) -> AdminResult<()> {
    checked(node, holder, layer, wanted, &Assumed::default()).await.map(drop)
}

/// Plans to set the holder's own pool for a layer, or to remove it.
pub(crate) async fn change(
    node: &Node,
    holder: &PoolHolder,
    layer: Layer,
    wanted: Option<&PoolName>,
    assumed: &Assumed,
) -> AdminResult<Plan> {
    let (mut plan, moved) = checked(node, holder, layer, wanted, assumed).await?;
    let Some(moved) = moved else { return Ok(plan) };
    match within(&node.clock, COUNT_TIMEOUT, Box::pin(wide_ledger_warning(node, &moved))).await {
        Some(Ok(warning)) => plan.warnings.extend(warning),
        _ => plan.warnings.push(format!(
            "The stored ledgers were not checked. One that uses more than {} bookies cannot move.",
            moved.bookies
        )),
    }
    Ok(plan)
}

async fn checked(
    node: &Node,
    holder: &PoolHolder,
    layer: Layer,
    wanted: Option<&PoolName>,
    assumed: &Assumed,
) -> AdminResult<(Plan, Option<LedgerMove>)> {
    let own = match node.store.pool_choice(holder).await {
        Err(StoreError::NotFound(_)) if assumed.is_new => Some(PoolChoice::default()),
        // Setting the pool again is the way to repair it.
        Err(StoreError::Corrupt { .. }) => None,
        own => Some(own?),
    };
    if wanted.is_some() {
        node.store.check_pools_enabled().await?;
    }
    let fallback = match inherited(node, holder).await {
        Err(StoreError::NotFound(_)) if assumed.is_new => PoolName::default(),
        choice => choice?.pool(layer),
    };
    let after = wanted.unwrap_or(&fallback);
    let before = own.as_ref().map(|own| own.get(layer).unwrap_or(&fallback));
    let server = layer.server();
    if before == Some(after) {
        let changes_nothing = own.as_ref().is_some_and(|own| own.get(layer) == wanted);
        let effect = format!("The {server} pool of {holder} stays {after}.");
        return Ok((Plan { changes_nothing, ..Plan::with_effect(effect) }, None));
    }
    let before = before.map_or("an unreadable value", PoolName::as_str);
    let mut plan =
        Plan::with_effect(format!("The {server} pool of {holder} changes from {before} to {after}."));
    let members = node.pool_members().await?.remove(after).unwrap_or_default();
    let servers = match layer {
        Layer::Brokers => members.brokers,
        Layer::Bookies => members.writable_bookies,
    };
    if servers.is_empty() {
        return Err(AdminError::precondition(format!(
            "the pool {after} has no {server} that can serve {holder}; start {server}s with --pool {after} first"
        )));
    }
    // A tenant without namespaces will get some, and a damaged record hides their policies.
    let namespaces = match holder {
        PoolHolder::Tenant(_) if assumed.is_new => Vec::new(),
        _ if own.is_none() => Vec::new(),
        _ => moved_namespaces(node, holder, layer).await?,
    };
    if layer == Layer::Brokers {
        check_brokers(node, after, &servers, &namespaces).await?;
        return Ok((plan, None));
    }
    check_bookies(node, holder, after, &namespaces, assumed, &mut plan).await?;
    let has_ledgers = !assumed.is_new && !namespaces.is_empty();
    let moved = LedgerMove { namespaces, pool: after.clone(), bookies: servers.len() };
    Ok((plan, has_ledgers.then_some(moved)))
}

/// Returns the namespaces that follow the holder's pool.
pub(super) async fn moved_namespaces(
    node: &Node,
    holder: &PoolHolder,
    layer: Layer,
) -> Result<Vec<NamespaceName>, StoreError> {
    let tenant = match holder {
        PoolHolder::Namespace(name) => return Ok(vec![name.clone()]),
        PoolHolder::Tenant(tenant) => tenant,
    };
    let mut moved = Vec::new();
    for name in node.store.namespaces(tenant).await? {
        match node.store.pool_choice(&PoolHolder::Namespace(name.clone())).await {
            Ok(own) if own.get(layer).is_none() => moved.push(name),
            Ok(_) | Err(StoreError::NotFound(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(moved)
}

async fn check_brokers(
    node: &Node,
    pool: &PoolName,
    brokers: &[String],
    namespaces: &[NamespaceName],
) -> AdminResult<()> {
    // Placement ignores invalid policies too.
    let (isolation, _) = Isolation::compile_valid(&node.store.isolation(&node.config.cluster).await?);
    let brokers = Vec::from_iter(brokers.iter().map(String::as_str));
    for namespace in namespaces {
        if isolation.allowed(namespace.as_str(), &brokers).is_empty() {
            return Err(AdminError::precondition(format!(
                "an isolation policy allows namespace {namespace} no broker of the pool {pool}; change the policy first"
            )));
        }
    }
    Ok(())
}

async fn check_bookies(
    node: &Node,
    holder: &PoolHolder,
    pool: &PoolName,
    namespaces: &[NamespaceName],
    assumed: &Assumed,
    plan: &mut Plan,
) -> AdminResult<()> {
    let assumed = Assumed { bookie_pool: Some(pool.clone()), ..assumed.clone() };
    let mut demands = Vec::new();
    if namespaces.is_empty() {
        let tenant = match holder {
            PoolHolder::Tenant(tenant) => tenant.as_str(),
            PoolHolder::Namespace(name) => name.tenant(),
        };
        let ensemble = demand::capped(node, tenant, node.config.ensemble, &assumed).await?;
        demands.push(Demand {
            user: "a new namespace".to_owned(),
            servers: ServerSet::of(pool.clone()),
            ensemble,
        });
    }
    for namespace in namespaces {
        demands.push(Demand::of(node, namespace, &assumed).await?);
    }
    let Some((Demand { user, ensemble: needed, .. }, usable)) = demand::tightest(node, demands).await? else {
        return Ok(());
    };
    if usable < needed as usize {
        return Err(AdminError::precondition(format!(
            "a ledger of {user} needs {needed} writable bookies, and the pool {pool} has {usable} that it may use; start \
             more with --pool {pool}, or change its persistence or bookie affinity first"
        )));
    }
    if usable == needed as usize {
        plan.warnings.push(format!(
            "The pool {pool} has no spare bookie for {user}, so new ledgers cannot be created while one bookie is down."
        ));
    }
    Ok(())
}

/// Returns a warning if stored ledgers are too wide for their new pool. A ledger keeps its ensemble size when it moves.
async fn wide_ledger_warning(node: &Node, moved: &LedgerMove) -> Result<Option<String>, MetadataError> {
    let LedgerMove { namespaces, pool, bookies } = moved;
    let namespaces = BTreeSet::from_iter(namespaces.iter().map(NamespaceName::as_str));
    let mut count = 0_u64;
    let mut widest = 0;
    let mut example = String::new();
    let mut scan = LedgerScan::new(node.metadata.clone(), node.clock.clone());
    while let Some(page) = scan.next().await? {
        for (_, record) in page {
            let Some(topic) = topic_of_ledger(&record) else { continue };
            if record.ensemble_size as usize > *bookies && namespaces.contains(topic.namespace().as_str()) {
                count += 1;
                if record.ensemble_size > widest {
                    widest = record.ensemble_size;
                    example = topic.to_string();
                }
            }
        }
    }
    Ok((count > 0).then(|| {
        format!(
            "The pool {pool} has {bookies} writable bookies, which is too few for {count} of the stored ledgers. They \
             stay where they are until they are deleted or the pool grows. The widest, of {example}, needs {widest}."
        )
    }))
}
