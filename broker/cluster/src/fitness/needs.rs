//! Decides which pools of bookies a broker must reach. No IO.
//!
//! The answer follows from the pools that namespaces name, and not from the bundles that the broker owns. It is therefore the
//! same for all brokers of a pool, and does not change when a broker steps aside.

use std::collections::BTreeSet;

use magnetar_broker_metadata::namespace::PoolChoices;
use magnetar_common::pools::{Layer, PoolName};
use magnetar_common::topic_name::SYSTEM_TENANT;

/// The pools that have a running broker, and those that have a writable bookie.
pub(super) struct Running {
    pub(super) brokers: BTreeSet<PoolName>,
    pub(super) bookies: BTreeSet<PoolName>,
}

/// Returns the bookie pools of the namespaces that a broker of the pool `own` may serve. A broker without any namespace gets
/// the bookies of its own pool, or else those of the default pool.
pub(super) fn bookie_pools(own: &PoolName, choices: &PoolChoices, running: &Running) -> BTreeSet<PoolName> {
    let mut pools = BTreeSet::new();
    for (namespace, choice) in &choices.namespaces {
        let brokers = choice.pool(Layer::Brokers);
        // The system tenant uses any broker while its own pool has none.
        let is_system = namespace.split('/').next() == Some(SYSTEM_TENANT);
        if brokers == *own || (is_system && !running.brokers.contains(&brokers)) {
            pools.insert(choice.pool(Layer::Bookies));
        }
    }
    if pools.is_empty() {
        pools.insert(running.bookies.get(own).cloned().unwrap_or_default());
    }
    pools
}
