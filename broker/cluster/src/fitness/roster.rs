//! Lists the brokers that have started and not shut down.
//!
//! A broker that loses the metadata store vanishes from the directory, as one does that was stopped on purpose. Its entry here
//! has a much longer lease, so the others can still name it.

use std::time::Duration;

use magnetar_common::metadata::{Expect, Lease, MetadataError, SharedMetadata};

use crate::balance::BrokerRecord;
use crate::node::Node;
use crate::ownership::Cluster;

const ROSTER: &str = "/magnetar/running-brokers/";
/// Time for which a broker that has crashed or is cut off stays listed.
const LEASE_TTL: Duration = Duration::from_secs(3_600);
const RETRY_DELAY: Duration = Duration::from_secs(5);
const BROKERS_MAX: usize = 10_000;

/// Keeps this broker listed until it begins to shut down.
pub(super) async fn stay_listed(node: &Node, cluster: &Cluster) {
    let listed = async {
        loop {
            match enlist(node, cluster).await {
                Ok(lease) => lease.lost().await,
                Err(error) => {
                    tracing::debug!(%error, "could not add this broker to the list of running brokers; retrying");
                    node.clock.sleep(RETRY_DELAY).await;
                }
            }
        }
    };
    // Dropping the lease revokes it.
    tokio::select! {
        biased;
        () = cluster.left() => {}
        () = listed => {}
    }
}

async fn enlist(node: &Node, cluster: &Cluster) -> Result<Lease, MetadataError> {
    let record = serde_json::to_vec(&cluster.report().summary())
        .map_err(|error| MetadataError::Refused(error.to_string()))?;
    let lease = node.metadata.grant_lease(LEASE_TTL).await?;
    node.metadata
        .put_ephemeral(&format!("{ROSTER}{}", cluster.id()), record.into(), Expect::Any, lease.id())
        .await?;
    Ok(lease)
}

/// Returns true only if the broker is known not to be listed.
pub(super) async fn has_shut_down(metadata: &SharedMetadata, broker: &str) -> bool {
    matches!(metadata.get(&format!("{ROSTER}{broker}")).await, Ok(None))
}

/// Returns the listed brokers that are not in the directory.
pub(super) async fn missing(
    metadata: &SharedMetadata,
    cluster: &Cluster,
) -> Result<Vec<BrokerRecord>, MetadataError> {
    let listed = metadata.scan(ROSTER, None, BROKERS_MAX).await?;
    let registered = cluster.directory().now();
    let absent = listed.iter().filter(|(key, _)| !registered.contains_key(&key[ROSTER.len()..]));
    Ok(absent.filter_map(|(_, value)| serde_json::from_slice(&value.bytes).ok()).collect())
}
