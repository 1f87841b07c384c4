//! Periodically deletes the objects of deleted ledgers.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_log::offload::sweep;

use super::BrokerService;
use crate::jobs::Job;

const INTERVAL: Duration = Duration::from_secs(10);

/// Sweeps the object stores. In a cluster, only the leader deletes.
pub struct SweepObjects;

impl Job for SweepObjects {
    const STARTS_AT_ONCE: bool = true;

    fn interval(&mut self, _: &BrokerService) -> Duration {
        INTERVAL
    }

    async fn round(&mut self, service: &Arc<BrokerService>) {
        if let Some(tier) = &service.tier {
            sweep(tier, &service.metadata, service.is_leader()).await;
        }
    }
}
