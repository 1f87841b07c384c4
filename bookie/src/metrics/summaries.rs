//! Reports latencies and sizes as summaries, with BookKeeper's quantiles and labels.

use std::time::Duration;

use magnetar_common::telemetry::text::{Labels, Text};

use super::distribution::Distribution;
use super::{Operation, Sizes};

/// The quantiles that BookKeeper reports, and their labels.
const QUANTILES: [(f64, &str); 7] = [
    (0.5, "0.5"),
    (0.75, "0.75"),
    (0.95, "0.95"),
    (0.99, "0.99"),
    (0.999, "0.999"),
    (0.9999, "0.9999"),
    (1.0, "1.0"),
];

/// Microseconds per millisecond. Durations are recorded in microseconds and, as in BookKeeper, reported in
/// milliseconds.
const MICROS_PER_MILLI: f64 = 1000.0;

/// The text of a scrape, and the time at which its quantiles are computed.
pub(super) struct Scrape {
    pub(super) text: Text,
    pub(super) now: Duration,
}

impl Scrape {
    /// Writes an operation's latencies as a summary in milliseconds, labelled by success.
    pub(super) fn operation(&mut self, name: &str, help: &str, labels: Labels<'_>, value: &Operation) {
        self.text.start_summary(name, help);
        for (success, distribution) in [("false", &value.failed), ("true", &value.succeeded)] {
            self.samples(name, labels, success, distribution, MICROS_PER_MILLI);
        }
    }

    /// Writes a histogram of sizes as a summary. As in BookKeeper, every sample has the label
    /// `success="true"`.
    pub(super) fn sizes(&mut self, name: &str, help: &str, labels: Labels<'_>, value: &Sizes) {
        self.text.start_summary(name, help);
        self.samples(name, labels, "true", &value.0, 1.0);
    }

    fn samples(
        &mut self,
        name: &str,
        labels: Labels<'_>,
        success: &'static str,
        values: &Distribution,
        per_unit: f64,
    ) {
        let mut all = vec![("success", success)];
        all.extend_from_slice(labels);
        let quantiles = values.quantiles(QUANTILES.map(|(share, _)| share), self.now);
        for (at, (_, quantile)) in QUANTILES.into_iter().enumerate() {
            let value = quantiles.map_or(f64::NAN, |values| values[at] as f64 / per_unit);
            let labels = [&all[..], &[("quantile", quantile)]].concat();
            self.text.sample(name, "", &labels, value);
        }
        self.text.sample(name, "_count", &all, values.count());
        self.text.sample(name, "_sum", &all, values.sum() as f64 / per_unit);
    }
}
