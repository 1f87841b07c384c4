//! Fetches this broker's share of the resource groups' cluster-wide rate limits from the leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_cluster::balance::Parts;
use magnetar_broker_cluster::calls::routes;
use magnetar_broker_cluster::ownership::Cluster;
use magnetar_broker_metadata::namespace::StoreError;

use super::BrokerService;
use crate::jobs::Job;

/// Interval between usage reports to the leader.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Reports this broker's usage to the leader, and applies the returned shares. The broker keeps its current shares while
/// the leader is unreachable.
pub struct ShareRates(pub Arc<Cluster>);

impl Job for ShareRates {
    fn interval(&mut self, _: &BrokerService) -> Duration {
        REPORT_INTERVAL
    }

    async fn round(&mut self, service: &Arc<BrokerService>) {
        let used = service.resource_groups.used(service.clock.now());
        if used.is_empty() {
            return;
        }
        match fetch_shares(service, &self.0, used).await {
            Ok(parts) => service.resource_groups.set_parts(&parts, service.clock.now()),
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
    let leader = cluster.leader_addresses().await?;
    let answer = service.calls.call(&leader, &routes::divide_rates(cluster.id(), &used)).await;
    answer.required().map_err(|error| StoreError::Unplaced(error.to_string()))
}
