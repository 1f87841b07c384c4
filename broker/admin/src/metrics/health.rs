//! Exports the broker-wide metrics to page on: the state of the metadata store, latencies and errors.

use std::cmp::Reverse;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use magnetar_broker_cluster::fitness::{Lack, Stance};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::protocol::Metric;
use magnetar_broker_metadata::namespace::SpaceState;
use magnetar_broker_topic::meters::{BOUNDS_MICROS, Latencies};
use magnetar_common::layout;
use prometheus_client::encoding::{EncodeLabelSet, EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// Timeout for the read that probes the metadata store. It is well below Prometheus's default scrape timeout.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The errors that alert rules name. They are reported from 0, because Prometheus sees no increase in a new series.
const ALERTED_ERRORS: [(&str, &str); 9] = [
    ("pulsar", "PersistenceError"),
    ("pulsar", "MetadataError"),
    ("pulsar", "UnknownError"),
    ("kafka", "UnknownServerError"),
    ("kafka", "KafkaStorageError"),
    ("amqp", "InternalError"),
    ("rocketmq", "Unavailable"),
    ("http", "500"),
    ("http", "503"),
];

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ErrorLabels {
    protocol: &'static str,
    cause: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ProtocolLabels {
    protocol: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct UnreadLabels {
    namespace: String,
    policy: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct LackLabels {
    lack: String,
}

#[derive(Debug)]
struct LatencyHistogram(Latencies);

impl EncodeMetric for LatencyHistogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> std::fmt::Result {
        let Latencies { counts, sum_micros } = self.0;
        let bounds = BOUNDS_MICROS.iter().map(|micros| *micros as f64 / 1e6).chain([f64::INFINITY]);
        let buckets = Vec::from_iter(bounds.zip(counts));
        encoder.encode_histogram::<NoLabelSet>(sum_micros as f64 / 1e6, counts.iter().sum(), &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

/// The result of one read from the metadata store.
pub(super) struct Probe {
    is_up: bool,
    took: Duration,
}

pub(super) async fn probe(node: &Node) -> Probe {
    let started = node.clock.now();
    let is_up = tokio::select! {
        biased;
        read = node.metadata.get(layout::INSTANCE_ID) => read.is_ok(),
        () = node.clock.sleep(PROBE_TIMEOUT) => false,
    };
    Probe { is_up, took: node.clock.now() - started }
}

/// Registers nothing for a store without a quota, and no size that is unknown.
fn register_space(registry: &mut Registry, state: &SpaceState) {
    let mut register = |name: &str, help: &str, value: u64| {
        let gauge = Gauge::<i64>::default();
        gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        registry.register(name, help, gauge);
    };
    let is_known = match state {
        SpaceState::Unlimited => return,
        SpaceState::Unknown(_) => false,
        SpaceState::Known(space) => {
            register(
                "magnetar_metadata_used_bytes",
                "Size of etcd's records and their history",
                space.used_bytes,
            );
            register(
                "magnetar_metadata_quota_bytes",
                "Size at which etcd refuses all writes",
                space.quota_bytes,
            );
            true
        }
    };
    register(
        "magnetar_metadata_space_known",
        "1 if etcd's size and quota could be read, otherwise 0",
        is_known.into(),
    );
}

pub(super) fn register(registry: &mut Registry, node: &Node, probe: Probe) {
    let up = Gauge::<i64>::default();
    let seconds = Gauge::<f64, AtomicU64>::default();
    up.set(probe.is_up.into());
    seconds.set(probe.took.as_secs_f64());
    registry.register(
        "magnetar_metadata_up",
        "1 if the metadata store has served a read for this scrape, otherwise 0",
        up,
    );
    registry.register("magnetar_metadata_read_seconds", "Duration of that read", seconds);
    register_space(registry, &node.store.space());

    let lacks = Family::<LackLabels, Gauge>::default();
    for lack in node.fitness_report().lacks {
        lacks.get_or_create(&LackLabels { lack: lack.label().to_owned() }).set(1);
    }
    for lack in [Lack::Metadata, Lack::Bookies, Lack::Brokers] {
        drop(lacks.get_or_create(&LackLabels { lack: lack.label().to_owned() }));
    }
    registry.register(
        "magnetar_broker_lacks",
        "1 for each thing that the broker needs and does not have",
        lacks,
    );
    let aside = Gauge::<i64>::default();
    aside.set((node.fitness.stance() != Stance::Serving).into());
    registry.register(
        "magnetar_broker_aside",
        "1 if the broker leaves its work to a fitter one, otherwise 0",
        aside,
    );
    if let Some(cluster) = &node.cluster {
        let load = Gauge::<f64, AtomicU64>::default();
        load.set(cluster.load());
        registry.register(
            "magnetar_broker_load",
            "The load by which bundles are balanced, from bundles, topics, traffic and CPU time",
            load,
        );
    }

    let meters = &node.meters;
    registry.register(
        "magnetar_publish_latency_seconds",
        "Time from a message's append to its receipt, without the wait for a rate limit",
        LatencyHistogram(meters.publish_latency.totals()),
    );
    registry.register(
        "magnetar_delivery_latency_seconds",
        "Time from a message's receipt to its first delivery to a subscription",
        LatencyHistogram(meters.delivery_latency.totals()),
    );
    let errors = Family::<ErrorLabels, Counter>::default();
    let zeros = ALERTED_ERRORS.map(|(protocol, cause)| ((protocol, cause.to_owned()), 0));
    for ((protocol, cause), count) in meters.errors().into_iter().chain(zeros) {
        errors.get_or_create(&ErrorLabels { protocol, cause }).inc_by(count);
    }
    registry.register("magnetar_errors", "Errors that were sent to clients", errors);
    let oversized = Family::<ProtocolLabels, Counter>::default();
    for (protocol, count) in meters.oversized() {
        oversized.get_or_create(&ProtocolLabels { protocol }).inc_by(count);
    }
    registry.register("magnetar_oversized_messages", "Messages that were refused for their size", oversized);
    let dropped = Counter::<u64>::default();
    dropped.inc_by(meters.dropped_traces.load(Ordering::Relaxed));
    registry.register(
        "magnetar_traces_dropped",
        "Entries and spans whose traces could not be exported",
        dropped,
    );
}

/// Registers the counters of the messages that were removed unread, and returns the count of those beyond the limit. Lost
/// entries come first, because an alert names them.
pub(super) fn register_unread(registry: &mut Registry, node: &Node) -> Metric {
    let mut counts = Vec::new();
    for ((namespace, policy), count) in node.meters.unread() {
        counts.push((policy != "missing_ledger", Reverse(count), namespace, policy));
    }
    let omitted = Metric::keep_first(&mut counts, node.config.metrics_objects_max, Ord::cmp);
    let unread = Family::<UnreadLabels, Counter>::default();
    for (_, Reverse(count), namespace, policy) in counts {
        unread.get_or_create(&UnreadLabels { namespace: namespace.to_string(), policy }).inc_by(count);
    }
    registry.register(
        "magnetar_removed_unread",
        "Messages that a policy has removed before they were read, or whose ledger no bookie had",
        unread,
    );
    Metric::omitted("unread_counters", omitted)
}
