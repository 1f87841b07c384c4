//! Periodically deletes the objects of deleted ledgers.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_log::offload::sweep;
use magnetar_common::shutdown::Signal;

use super::BrokerService;

const INTERVAL: Duration = Duration::from_secs(10);

/// Sweeps until `stop` is signalled. In a cluster, only the leader deletes.
pub async fn run(service: Arc<BrokerService>, stop: Signal) {
    let Some(tier) = &service.tier else { return };
    let rounds = async {
        loop {
            sweep(
                tier,
                &service.metadata,
                service.cluster.as_ref().is_none_or(|cluster| cluster.is_leader()),
            )
            .await;
            service.clock.sleep(INTERVAL).await;
        }
    };
    tokio::select! {
        () = stop.given() => {}
        () = rounds => {}
    }
}
