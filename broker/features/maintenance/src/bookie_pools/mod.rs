//! Makes the bookies follow what tenants and namespaces declare: their pools, and the groups that they reserve.
//!
//! The leader runs both jobs, and the admin API counts what is left to move. This module works on the ledgers' metadata,
//! and must never load a topic.

mod convergence;
mod reservations;

use std::collections::BTreeMap;
use std::time::Duration;

use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::namespace::{PoolChoice, StoreError};
use magnetar_common::bookies::Bookies;
use magnetar_common::ledger_scan::LedgerScan;
use magnetar_common::metadata::MetadataError;
use magnetar_common::pools::{Layer, PoolName, ServerSet};
use magnetar_ledger::placement::{Isolation, Topology};
use magnetar_ledger::replication::rebalance::is_in_pool;
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;

pub use self::convergence::FollowBookiePools;
pub use self::reservations::ReserveBookieGroups;
use crate::losses::topic_of_ledger;

/// The bounds of the interval between two rounds of a job. A round that finds nothing changed does no IO.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(60);
/// A job rests for this many times the duration of its last round, which limits the load of its scans.
const REST_FACTOR: u32 = 10;

/// The pools of each namespace whose record can be read.
type Choices = BTreeMap<String, PoolChoice>;

fn interval_after(round: Duration) -> Duration {
    round.saturating_mul(REST_FACTOR).clamp(INTERVAL_MIN, INTERVAL_MAX)
}

/// Returns the pool in which a ledger belongs. A ledger whose namespace is unknown, damaged or deleted keeps its pool.
fn pool_for(choices: &Choices, record: &LedgerMetadata) -> PoolName {
    match topic_of_ledger(record).and_then(|topic| choices.get(topic.namespace().as_str())) {
        Some(choice) => choice.pool(Layer::Bookies),
        None => Isolation::pool_of(&record.custom),
    }
}

/// Counts the writable bookies that a set's pool and groups allow.
pub async fn count_writable(node: &Node, servers: &ServerSet) -> Result<usize, StoreError> {
    let isolation = Isolation { servers: servers.clone() };
    let topology = Topology::read(&node.metadata).await?;
    let bookies = Bookies::read(&node.metadata).await?;
    Ok(bookies.writable().filter(|(id, info)| isolation.tier(&topology, id, &info.pool).is_some()).count())
}

/// Scans all ledgers, and counts for each pool those that belong in it and have not arrived.
pub async fn count_elsewhere(
    node: &Node,
    choices: &BTreeMap<String, PoolChoice>,
) -> Result<BTreeMap<PoolName, u64>, MetadataError> {
    let bookies = Bookies::read(&node.metadata).await?;
    let mut counts = BTreeMap::<PoolName, u64>::new();
    let mut scan = LedgerScan::new(node.metadata.clone(), node.clock.clone());
    while let Some(page) = scan.next().await? {
        for (_, record) in page {
            let pool = pool_for(choices, &record);
            if !is_in_pool(&bookies, &record, &pool) {
                *counts.entry(pool).or_default() += 1;
            }
        }
    }
    Ok(counts)
}
