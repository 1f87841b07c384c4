//! Asks the leader for this broker's part of the rates of resource groups, which hold in the whole cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Method;
use magnetar_broker_topic::ResourceGroups;
use magnetar_common::shutdown::Signal;

use super::BrokerService;
use crate::balance::{BrokerRecord, Parts};
use crate::namespace::{Cluster, StoreError};

/// Between two tellings.
const EVERY: Duration = Duration::from_secs(5);

/// Runs until `stop` is given. As long as the leader does not answer, a broker keeps what it had.
pub async fn share(
    service: Arc<BrokerService>,
    cluster: Arc<Cluster>,
    groups: Arc<ResourceGroups>,
    stop: Signal,
) {
    loop {
        tokio::select! {
            () = stop.given() => return,
            () = service.clock.sleep(EVERY) => {}
        }
        let used = groups.used(service.clock.now());
        if used.is_empty() {
            continue;
        }
        match ask(&service, &cluster, used).await {
            Ok(parts) => groups.set_parts(&parts, service.clock.now()),
            Err(error) => tracing::debug!(%error, "ask for a part of the rates of resource groups"),
        }
    }
}

async fn ask(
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
