//! Reports the traffic of the broker and of each namespace since this broker started. It includes the topics that have left the broker.

use std::cmp::Reverse;

use magnetar_broker_core::service::protocol::Metric;
use magnetar_broker_topic::meters::{Meters, Volume};

/// Returns the counters of the broker, and of at most `objects_max` namespaces, which are those with the most bytes.
pub(super) fn metrics(meters: &Meters, objects_max: usize) -> Vec<Metric> {
    let mut totals = meters.traffic.totals();
    let rank = |volume: &Volume| Reverse(volume.bytes_in.saturating_add(volume.bytes_out));
    let omitted = Metric::keep_first(&mut totals, objects_max, |one, other| {
        (rank(&one.1), &one.0).cmp(&(rank(&other.1), &other.0))
    });
    let counter = |name: &'static str, help: &'static str, field: fn(&Volume) -> u64| {
        let mut values = Vec::new();
        for (namespace, volume) in &totals {
            let labels =
                vec![("tenant", namespace.tenant().to_owned()), ("namespace", namespace.to_string())];
            values.push((labels, field(volume)));
        }
        Metric { name, help, values }
    };
    let sum = meters.traffic.sum();
    let total = |name, help, value| Metric { name, help, values: vec![(Vec::new(), value)] };
    vec![
        total("magnetar_broker_in_messages_total", "Messages published on this broker", sum.messages_in),
        total("magnetar_broker_in_bytes_total", "Bytes published on this broker", sum.bytes_in),
        total("magnetar_broker_out_messages_total", "Messages delivered by this broker", sum.messages_out),
        total("magnetar_broker_out_bytes_total", "Bytes delivered by this broker", sum.bytes_out),
        counter("magnetar_usage_in_messages_total", "Messages published to the namespace", |sum| {
            sum.messages_in
        }),
        counter("magnetar_usage_in_bytes_total", "Bytes published to the namespace", |sum| sum.bytes_in),
        counter("magnetar_usage_out_messages_total", "Messages delivered from the namespace", |sum| {
            sum.messages_out
        }),
        counter("magnetar_usage_out_bytes_total", "Bytes delivered from the namespace", |sum| sum.bytes_out),
        Metric::omitted("namespaces", omitted),
    ]
}
