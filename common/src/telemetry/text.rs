//! Writes a bookie's metrics in Prometheus's text format 0.0.4.
//!
//! `prometheus-client` encodes the gauges. It has no summaries, and it appends `_total` to a counter's name, whereas
//! published dashboards rely on BookKeeper's names. Only those two kinds are therefore written here.

use std::fmt::{Debug, Display, Write};

use prometheus_client::encoding::EncodeGaugeValue;
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

/// The names and values of a sample's labels. The values must not contain characters that need an escape.
pub type Labels<'a> = &'a [(&'static str, &'static str)];

/// The text of a scrape.
#[derive(Default)]
pub struct Text(String);

impl Text {
    /// Returns everything that has been written.
    pub fn finish(self) -> String {
        self.0
    }

    /// Writes a gauge with one sample.
    pub fn gauge<N>(&mut self, name: &str, help: &str, labels: Labels<'_>, value: N)
    where
        N: EncodeGaugeValue + Debug + Send + Sync + 'static,
    {
        let mut registry =
            Registry::with_labels(labels.iter().map(|&(label, value)| (label.into(), value.into())));
        registry.register(name, help, ConstGauge::new(value));
        self.gauges(&registry);
    }

    pub(super) fn gauges(&mut self, registry: &Registry) {
        encode_registry(&mut self.0, registry).expect("writing to a `String` cannot fail");
    }

    /// Writes a counter with one sample, under exactly this name.
    pub fn counter(&mut self, name: &str, help: &str, labels: Labels<'_>, value: impl Display) {
        self.head(name, "counter", help);
        self.sample(name, "", labels, value);
    }

    /// Starts a summary, whose samples the caller then writes with [`Self::sample`].
    pub fn start_summary(&mut self, name: &str, help: &str) {
        self.head(name, "summary", help);
    }

    /// Writes a sample of the metric that was started last.
    pub fn sample(&mut self, name: &str, suffix: &str, labels: Labels<'_>, value: impl Display) {
        let pairs = Vec::from_iter(labels.iter().map(|(label, value)| format!("{label}=\"{value}\"")));
        let labels = if pairs.is_empty() { String::new() } else { format!("{{{}}}", pairs.join(",")) };
        _ = writeln!(self.0, "{name}{suffix}{labels} {value}");
    }

    fn head(&mut self, name: &str, kind: &str, help: &str) {
        _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }
}
