//! Exports the metrics that the protocols and the replicators keep themselves.

use std::sync::Arc;

use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::protocol::Metric;
use magnetar_broker_maintenance::inventory::Census;
use magnetar_broker_replication::Links;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

type Labels = Vec<(&'static str, String)>;

/// Returns the metrics of all protocols, with at most `objects_max` objects of each kind.
pub(super) async fn metrics(
    service: &Arc<BrokerService>,
    census: &Arc<Census>,
    objects_max: usize,
) -> Vec<Metric> {
    let mut metrics = Links::of(service).metrics();
    let mut omitted_links = 0;
    for metric in metrics.iter_mut().filter(|metric| metric.values.len() > 1) {
        omitted_links = omitted_links.max(keep_largest(&mut metric.values, objects_max));
    }
    metrics.push(Metric::omitted("replicated_namespaces", omitted_links));
    for protocol in &service.protocols {
        if let Some(monitoring) = protocol.monitoring() {
            metrics.extend(monitoring.metrics(service, census, objects_max).await);
        }
    }
    metrics
}

/// Keeps the `most` series with the largest values, and returns the number of the others.
pub(super) fn keep_largest(values: &mut Vec<(Labels, u64)>, most: usize) -> usize {
    Metric::keep_first(values, most, |one, other| other.1.cmp(&one.1).then_with(|| one.0.cmp(&other.0)))
}

/// Registers metrics. Those with the same name become one family, because the format allows a name only once.
pub(super) fn register(registry: &mut Registry, metrics: Vec<Metric>) {
    let mut merged = Vec::<Metric>::new();
    for metric in metrics {
        match merged.iter_mut().find(|earlier| earlier.name == metric.name) {
            Some(earlier) => earlier.values.extend(metric.values),
            None => merged.push(metric),
        }
    }
    for Metric { name, help, values } in merged {
        // The encoder adds the suffix to a counter's name.
        if let Some(name) = name.strip_suffix("_total") {
            let family = Family::<Labels, Counter>::default();
            for (labels, value) in &values {
                let _ = family.get_or_create(labels).inc_by(*value);
            }
            registry.register(name, help, family);
        } else {
            let family = Family::<Labels, Gauge>::default();
            for (labels, value) in &values {
                let _ = family.get_or_create(labels).set(value.cast_signed());
            }
            registry.register(name, help, family);
        }
    }
}
