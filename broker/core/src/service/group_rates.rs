//! Fetches this broker's share of the resource groups' cluster-wide rate limits from the leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Method;
use magnetar_broker_topic::ResourceGroups;
use magnetar_common::shutdown::Signal;

use super::BrokerService;
use crate::balance::{BrokerRecord, Parts};
use crate::namespace::{Cluster, StoreError};

/// Interval between usage reports to the leader.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Periodically reports this broker's usage to the leader and applies the returned shares, until `stop` is
/// signalled. The broker keeps its current shares while the leader is unreachable.
pub async fn share(
    service: Arc<BrokerService>,
    cluster: Arc<Cluster>,
    groups: Arc<ResourceGroups>,
    stop: Signal,
) {
    loop {
        tokio::select! {
            () = stop.given() => return,
            () = service.clock.sleep(REPORT_INTERVAL) => {}
        }
        let used = groups.used(service.clock.now());
        if used.is_empty() {
            continue;
        }
        match fetch_shares(&service, &cluster, used).await {
            Ok(parts) => groups.set_parts(&parts, service.clock.now()),
            Err(error) => {
                tracing::debug!(%error, "could not fetch this broker's share of the resource group rates from the leader; keeping \
                 the current share")
            }
        }
    }
}

async fn fetch_shares(
    service: &BrokerService,
    cluster: &Cluster,
    used: BTreeMap<String, Parts>,
) -> Result<BTreeMap<String, Parts>, StoreError> {
    if cluster.is_leader() {
        return Ok(service.divide_rates(cluster.id(), used));
    }
    let failed = |reason: String| StoreError::Unplaced(reason);
    let leader = cluster.current_leader().await?.ok_or_else(|| failed("there is no leader".into()))?;
    let body = serde_json::to_vec(&used).map_err(|error| failed(error.to_string()))?;
    let path = format!("/admin/v2/broker-stats/resource-groups/{}", cluster.id());
    let leader = cluster.directory().now().get(&leader).map(BrokerRecord::addresses);
    let leader = leader.ok_or_else(|| failed("the leader is not registered".into()))?;
    let answer = service.peers.call(&leader, Method::POST, &path, body).await;
    answer.map_err(|error| failed(error.to_string()))?.json().map_err(failed)
}
