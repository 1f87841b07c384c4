//! Exports the metrics that the protocols and the replicators keep themselves.

use std::sync::Arc;

use magnetar_broker_core::protocol::Metric;
use magnetar_broker_core::service::BrokerService;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

type Labels = Vec<(&'static str, String)>;

pub(super) async fn register(registry: &mut Registry, service: &Arc<BrokerService>) {
    for monitoring in service.protocols.iter().filter_map(|protocol| protocol.monitoring()) {
        add(registry, monitoring.metrics(service).await);
    }
}

pub(super) fn add(registry: &mut Registry, metrics: Vec<Metric>) {
    for Metric { name, help, values } in metrics {
        // The encoder adds the suffix to a counter's name.
        if let Some(name) = name.strip_suffix("_total") {
            let family = Family::<Labels, Counter>::default();
            values.iter().for_each(|(labels, value)| _ = family.get_or_create(labels).inc_by(*value));
            registry.register(name, help, family);
        } else {
            let family = Family::<Labels, Gauge>::default();
            values
                .iter()
                .for_each(|(labels, value)| _ = family.get_or_create(labels).set(value.cast_signed()));
            registry.register(name, help, family);
        }
    }
}
