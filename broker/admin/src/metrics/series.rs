//! Writes series in the OpenMetrics text format.
//!
//! The series of topics and subscriptions are most of a scrape. The registry of `prometheus-client` copies, hashes and
//! escapes the labels for each series, whereas here all series of an object share one encoded label set.

use std::fmt::{Debug, Write};

/// An encoded label set, without its braces.
pub(super) struct Labels(String);

impl Labels {
    pub(super) fn of_cluster(cluster: &str) -> Labels {
        Labels(String::new()).with("cluster", cluster)
    }

    /// Returns these labels and one more.
    pub(super) fn with(&self, name: &str, value: &str) -> Labels {
        let separator = if self.0.is_empty() { "" } else { "," };
        if memchr::memchr3(b'\\', b'"', b'\n', value.as_bytes()).is_none() {
            return Labels(format!("{}{separator}{name}=\"{value}\"", self.0));
        }
        let escaped = value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        Labels(format!("{}{separator}{name}=\"{escaped}\"", self.0))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Gauge,
    /// The series of a counter have `_total` after its name.
    Counter,
}

/// The series of one metric.
pub(super) struct Series {
    kind: Kind,
    name: &'static str,
    help: &'static str,
    lines: String,
}

impl Series {
    pub(super) fn new(kind: Kind, name: &'static str, help: &'static str) -> Series {
        Series { kind, name, help, lines: String::new() }
    }

    /// Adds a series with a number as its value. The caller must not add the same labels twice.
    pub(super) fn add(&mut self, labels: &Labels, value: impl Debug) {
        let suffix = if self.kind == Kind::Counter { "_total" } else { "" };
        _ = writeln!(self.lines, "{}{suffix}{{{}}} {value:?}", self.name, labels.0);
    }

    /// Appends the metric to a scrape, unless it has no series.
    pub(super) fn write_to(&self, text: &mut String) {
        let Series { kind, name, help, lines } = self;
        if !lines.is_empty() {
            let kind = if *kind == Kind::Counter { "counter" } else { "gauge" };
            _ = write!(text, "# HELP {name} {help}.\n# TYPE {name} {kind}\n{lines}");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use prometheus_client::encoding::text::encode_registry;
    use prometheus_client::metrics::counter::Counter;
    use prometheus_client::metrics::family::Family;
    use prometheus_client::metrics::gauge::Gauge;
    use prometheus_client::registry::Registry;

    use super::*;

    type Pairs = Vec<(&'static str, String)>;

    #[test]
    fn series_are_written_as_the_registry_writes_them() {
        let topic = "a\"} 1\nb\\n\\";
        let pairs: Pairs = vec![("cluster", "c".to_owned()), ("topic", topic.to_owned())];
        let counter = Family::<Pairs, Counter>::default();
        counter.get_or_create(&pairs).inc_by(7);
        let gauge = Family::<Pairs, Gauge<f64, AtomicU64>>::default();
        gauge.get_or_create(&pairs).set(2.0);
        let mut registry = Registry::default();
        registry.register("sent", "Sent", counter);
        registry.register("rate", "Rate", gauge);
        let mut expected = String::new();
        encode_registry(&mut expected, &registry).unwrap();

        let labels = Labels::of_cluster("c").with("topic", topic);
        let mut counter = Series::new(Kind::Counter, "sent", "Sent");
        counter.add(&labels, 7_u64);
        let mut gauge = Series::new(Kind::Gauge, "rate", "Rate");
        gauge.add(&labels, 2.0_f64);
        let mut text = String::new();
        for series in [counter, Series::new(Kind::Gauge, "empty", "Empty"), gauge] {
            series.write_to(&mut text);
        }
        assert_eq!(text, expected);
    }
}
