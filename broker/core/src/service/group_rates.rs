//! Fetches this broker's share of the resource groups' cluster-wide rate limits from the leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::BrokerService;
use crate::balance::{BrokerRecord, Parts};
use crate::calls::routes;
use crate::jobs::Job;
use crate::lookup::Owner;
use crate::namespace::StoreError;
use crate::ownership::Cluster;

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

impl Cluster {
    /// Returns the addresses of the current leader.
    pub(crate) async fn leader_addresses(&self) -> Result<Owner, StoreError> {
        let failed = |reason: &str| StoreError::Unplaced(reason.into());
        let leader = self.current_leader().await?.ok_or_else(|| failed("there is no leader"))?;
        let leader = self.directory().now().get(&leader).map(BrokerRecord::addresses);
        leader.ok_or_else(|| failed("the leader is not registered"))
    }
}
