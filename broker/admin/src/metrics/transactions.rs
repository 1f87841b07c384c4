//! Exports the metrics of the transaction coordinators that run on this broker.

use std::sync::Arc;

use futures::future::join_all;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::transactions::Local;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CoordinatorLabels {
    cluster: String,
    coordinator_id: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct NamespaceLabels {
    cluster: String,
    namespace: String,
}

/// Registers the metrics. A coordinator that does not respond in time is omitted.
pub(super) async fn register(registry: &mut Registry, service: &Arc<BrokerService>) {
    let [active, oldest_age] = [(); 2].map(|()| Family::<CoordinatorLabels, Gauge>::default());
    let [created, committed, aborted, timed_out] =
        [(); 4].map(|()| Family::<CoordinatorLabels, Counter>::default());
    let in_doubt_age = Family::<NamespaceLabels, Gauge>::default();
    let overview = |coordinator: Local| async move {
        tokio::time::timeout(super::STATS_TIMEOUT, coordinator.overview()).await.ok()?.ok()
    };
    let overviews = join_all(Local::running(&service.transactions).into_iter().map(overview)).await;
    let now_ms = service.clock.unix_ms();
    for (coordinator_id, overview) in overviews.into_iter().flatten() {
        let labels = CoordinatorLabels { cluster: service.config.cluster.clone(), coordinator_id };
        let age_ms = overview.oldest.first().map_or(0, |oldest| now_ms.saturating_sub(oldest.info.began_ms));
        active.get_or_create(&labels).set(overview.active.cast_signed());
        oldest_age.get_or_create(&labels).set((age_ms / 1_000).cast_signed());
        created.get_or_create(&labels).inc_by(overview.created);
        committed.get_or_create(&labels).inc_by(overview.committed);
        aborted.get_or_create(&labels).inc_by(overview.aborted);
        timed_out.get_or_create(&labels).inc_by(overview.timed_out);
        for (namespace, since_ms) in overview.prepared_since {
            let labels = NamespaceLabels { cluster: service.config.cluster.clone(), namespace };
            let age = in_doubt_age.get_or_create(&labels);
            age.set(age.get().max((now_ms.saturating_sub(since_ms) / 1_000).cast_signed()));
        }
    }
    registry.register("pulsar_txn_active_count", "Number of transactions that have not completed", active);
    registry.register(
        "magnetar_txn_oldest_age_seconds",
        "Age of the oldest transaction that has not completed",
        oldest_age,
    );
    registry.register(
        "magnetar_xa_in_doubt_age_seconds",
        "Age of the oldest prepared XA branch",
        in_doubt_age,
    );
    registry.register("pulsar_txn_created", "Transactions that have begun", created);
    registry.register("pulsar_txn_committed", "Transactions that were committed", committed);
    registry.register(
        "pulsar_txn_aborted",
        "Transactions that were aborted, including those that timed out",
        aborted,
    );
    registry.register("pulsar_txn_timeout", "Transactions that timed out", timed_out);
}
