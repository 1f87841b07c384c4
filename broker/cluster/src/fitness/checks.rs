//! Checks whether this broker reaches the bookies and the other brokers.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use magnetar_ledger::Reach;

use crate::lookup::Owner;
use crate::node::Node;
use crate::ownership::Cluster;

/// Maximum number of other brokers that are contacted in one check.
const BROKERS_MAX: usize = 8;
/// Time after which a broker counts as unreachable, and the time after which further ones are tried beside the first.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const HEDGE_DELAY: Duration = Duration::from_millis(200);

/// Returns whether a broker reaches enough bookies to create ledgers and to recover those of others.
///
/// Bookies that are not registered are missing for every broker, so they do not count against this one.
pub(super) fn has_enough_bookies(reach: Reach, ensemble: usize, ack_quorum: usize) -> bool {
    let can_create = reach.responded >= ensemble.min(reach.writable);
    // A sample of a large cluster would make brokers differ by chance.
    let can_recover = reach.asked < reach.writable || reach.asked - reach.responded < ack_quorum;
    can_create && can_recover
}

/// Returns up to [`BROKERS_MAX`] other brokers, from a random place in the directory on.
pub(super) fn sample_of_brokers(node: &Node, cluster: &Cluster) -> Vec<Owner> {
    let brokers = cluster.directory().now();
    let start = (node.random.next_u64() % brokers.len().max(1) as u64) as usize;
    let in_turn = brokers.values().skip(start).chain(brokers.values().take(start));
    let others = in_turn.filter(|broker| broker.broker_id != cluster.id());
    others.take(BROKERS_MAX).map(|broker| broker.addresses()).collect()
}

/// Returns false if there are two or more other brokers, and none of them accepts a connection. With only one, neither could
/// tell which of the two is at fault.
pub(super) async fn reaches_brokers(node: &Node, cluster: &Cluster) -> bool {
    let brokers = sample_of_brokers(node, cluster);
    if brokers.len() < 2 {
        return true;
    }
    let mut attempts = FuturesUnordered::new();
    for (number, broker) in brokers.iter().enumerate() {
        attempts.push(async move {
            if number > 0 {
                node.clock.sleep(HEDGE_DELAY).await;
            }
            cluster.reaches(broker, CONNECT_TIMEOUT).await
        });
    }
    while let Some(has_responded) = attempts.next().await {
        if has_responded {
            return true;
        }
    }
    false
}
