//! Records and formats perf's measurements: message counts, bytes and latency histograms.
//!
//! Callers pass in all latencies and durations; this module does not read a clock.

use std::sync::Arc;
use std::time::Duration;

use hdrhistogram::Histogram;
use parking_lot::Mutex;
use serde::Serialize;

/// Highest latency that the histogram tracks (one hour). Larger values are recorded as this value.
const LATENCY_MAX_NS: u64 = 3_600_000_000_000;
/// Significant digits of the latency histogram. Three digits give an error of 0.1 % and cost 0.5 MB per
/// histogram.
const DIGITS: u8 = 3;

/// The counters and latency histogram of one time interval.
#[derive(Clone)]
pub(super) struct Recorder {
    pub(super) messages: u64,
    pub(super) bytes: u64,
    pub(super) errors: u64,
    latency_ns: Histogram<u64>,
}

impl Recorder {
    pub(super) fn new() -> Self {
        let latency_ns =
            Histogram::new_with_bounds(1, LATENCY_MAX_NS, DIGITS).expect("constant bounds are valid");
        Self { messages: 0, bytes: 0, errors: 0, latency_ns }
    }

    /// Records one message with a payload of `bytes`. `latency_ns` is `None` if its send time is unknown.
    pub(super) fn record(&mut self, bytes: u64, latency_ns: Option<u64>) {
        self.messages += 1;
        self.bytes += bytes;
        if let Some(latency_ns) = latency_ns {
            self.latency_ns.saturating_record(latency_ns.max(1));
        }
    }

    /// Adds the counters and latencies of `other` to this recorder.
    pub(super) fn merge(&mut self, other: &Recorder) {
        self.messages += other.messages;
        self.bytes += other.bytes;
        self.errors += other.errors;
        self.latency_ns.add(&other.latency_ns).expect("all recorders have the same bounds");
    }

    fn clear(&mut self) {
        self.messages = 0;
        self.bytes = 0;
        self.errors = 0;
        self.latency_ns.reset();
    }

    /// Returns the rates and latency percentiles for an interval of length `span`.
    pub(super) fn figures(&self, span: Duration) -> Figures {
        let seconds = span.as_secs_f64().max(1e-9);
        let at = |quantile: f64| self.latency_ns.value_at_quantile(quantile) as f64 / 1e6;
        let latency_ms = (!self.latency_ns.is_empty()).then(|| LatencyMs {
            mean: self.latency_ns.mean() / 1e6,
            p50: at(0.5),
            p99: at(0.99),
            p999: at(0.999),
            max: self.latency_ns.max() as f64 / 1e6,
        });
        Figures {
            messages: self.messages,
            bytes: self.bytes,
            errors: self.errors,
            seconds,
            messages_per_second: self.messages as f64 / seconds,
            megabytes_per_second: self.bytes as f64 / 1e6 / seconds,
            latency_ms,
        }
    }
}

/// Number of recorders that all workers share. One histogram per worker could take gigabytes and would be
/// slow to merge.
const RECORDERS: usize = 8;

/// A recorder that workers fill and the reporter drains. The lock is held for at most one batch.
#[derive(Clone)]
pub(super) struct Shared(Arc<Mutex<Recorder>>);

impl Shared {
    pub(super) fn new() -> Self {
        Self(Arc::new(Mutex::new(Recorder::new())))
    }

    /// Creates the recorders that are assigned to the workers round-robin.
    pub(super) fn pool() -> [Self; RECORDERS] {
        std::array::from_fn(|_| Self::new())
    }

    /// Calls `work` with the locked recorder.
    pub(super) fn with<T>(&self, work: impl FnOnce(&mut Recorder) -> T) -> T {
        work(&mut self.0.lock())
    }

    /// Moves everything recorded since the last call into `target`.
    pub(super) fn drain_into(&self, target: &mut Recorder) {
        self.with(|recorder| {
            target.merge(recorder);
            recorder.clear();
        });
    }
}

/// The results of a run or interval. Scripts depend on the JSON field names.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct Figures {
    pub(super) messages: u64,
    /// Payload bytes, without metadata.
    pub(super) bytes: u64,
    pub(super) errors: u64,
    pub(super) seconds: f64,
    pub(super) messages_per_second: f64,
    /// Payload throughput in units of 10^6 bytes per second.
    pub(super) megabytes_per_second: f64,
    /// Latency statistics, or `None` if no latency was recorded.
    pub(super) latency_ms: Option<LatencyMs>,
}

/// Mean, percentiles and maximum of the latency, in milliseconds.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct LatencyMs {
    pub(super) mean: f64,
    pub(super) p50: f64,
    pub(super) p99: f64,
    #[serde(rename = "p99.9")]
    pub(super) p999: f64,
    pub(super) max: f64,
}

impl std::fmt::Display for Figures {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} messages in {:.1} s, {:.0} msg/s, {:.2} MB/s",
            self.messages, self.seconds, self.messages_per_second, self.megabytes_per_second
        )?;
        if let Some(ms) = &self.latency_ms {
            let LatencyMs { mean, p50, p99, p999, max } = ms;
            write!(f, "; latency ms: mean {mean:.3} p50 {p50:.3} p99 {p99:.3} p99.9 {p999:.3} max {max:.3}")?;
        }
        match self.errors {
            0 => Ok(()),
            errors => write!(f, "; {errors} errors"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_come_from_counts_and_the_span() {
        let mut recorder = Recorder::new();
        for message in 1..=1000 {
            recorder.record(1000, Some(message * 1_000_000));
        }
        let figures = recorder.figures(Duration::from_secs(2));
        assert_eq!((figures.messages, figures.bytes), (1000, 1_000_000));
        assert_eq!((figures.messages_per_second, figures.megabytes_per_second), (500.0, 0.5));
        let latency = figures.latency_ms.unwrap();
        for (value, expected) in
            [(latency.p50, 500.0), (latency.p99, 990.0), (latency.p999, 999.0), (latency.max, 1000.0)]
        {
            assert!((value - expected).abs() <= expected * 0.001, "{value} is not {expected}");
        }
    }

    #[test]
    fn draining_moves_every_message_once() {
        let shared = Shared::new();
        let mut total = Recorder::new();
        for _ in 0..2 {
            shared.with(|recorder| recorder.record(10, Some(5)));
            shared.drain_into(&mut total);
        }
        shared.drain_into(&mut total);
        assert_eq!((total.messages, total.bytes), (2, 20));
    }

    #[test]
    fn without_latencies_there_are_none_in_the_figures() {
        let mut recorder = Recorder::new();
        recorder.record(1, None);
        let figures = recorder.figures(Duration::ZERO);
        assert_eq!(figures.latency_ms, None);
        assert!(figures.messages_per_second.is_finite());
    }

    #[test]
    fn an_absurd_latency_is_counted_at_the_bound() {
        let mut recorder = Recorder::new();
        recorder.record(1, Some(u64::MAX));
        recorder.record(1, Some(0));
        assert_eq!(recorder.figures(Duration::from_secs(1)).messages, 2);
    }

    #[test]
    fn the_json_names_are_a_contract() {
        let mut recorder = Recorder::new();
        recorder.record(1, Some(1_000_000));
        let json = serde_json::to_value(recorder.figures(Duration::from_secs(1))).unwrap();
        for key in
            ["/messages", "/messages_per_second", "/megabytes_per_second", "/latency_ms/p99.9", "/errors"]
        {
            assert!(json.pointer(key).is_some(), "{key} is missing in {json}");
        }
    }
}
