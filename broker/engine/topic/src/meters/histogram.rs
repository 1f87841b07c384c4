//! Counts latencies in fixed buckets, without a lock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The upper bound of each bucket but the last, in microseconds.
pub const BOUNDS_MICROS: [u64; 16] = [
    500,
    1_000,
    2_500,
    5_000,
    10_000,
    25_000,
    50_000,
    100_000,
    250_000,
    500_000,
    1_000_000,
    2_500_000,
    5_000_000,
    10_000_000,
    60_000_000,
    600_000_000,
];

/// A latency histogram that all topics of a broker share.
#[derive(Debug, Default)]
pub struct Histogram {
    counts: [AtomicU64; BOUNDS_MICROS.len() + 1],
    sum_micros: AtomicU64,
}

/// The latencies of one batch of events. They are added to a [`Histogram`] together, which keeps its memory from
/// moving between cores for each of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Latencies {
    /// Number of latencies in each bucket. The last bucket has no upper bound.
    pub counts: [u64; BOUNDS_MICROS.len() + 1],
    pub sum_micros: u64,
}

impl Latencies {
    pub(crate) fn add(&mut self, latency: Duration, count: u64) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        self.counts[BOUNDS_MICROS.partition_point(|bound| *bound < micros)] += count;
        self.sum_micros = self.sum_micros.wrapping_add(micros.wrapping_mul(count));
    }
}

impl Histogram {
    pub(crate) fn add(&self, latencies: &Latencies) {
        for (total, count) in self.counts.iter().zip(latencies.counts).filter(|(_, count)| *count > 0) {
            total.fetch_add(count, Ordering::Relaxed);
        }
        self.sum_micros.fetch_add(latencies.sum_micros, Ordering::Relaxed);
    }

    /// Returns all latencies since the broker started.
    pub fn totals(&self) -> Latencies {
        Latencies {
            counts: self.counts.each_ref().map(|count| count.load(Ordering::Relaxed)),
            sum_micros: self.sum_micros.load(Ordering::Relaxed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_latency_counts_in_the_first_bucket_whose_bound_it_does_not_exceed() {
        for (micros, bucket) in [(0, 0), (500, 0), (501, 1), (600_000_000, 15), (600_000_001, 16)] {
            let histogram = Histogram::default();
            let mut latencies = Latencies::default();
            latencies.add(Duration::from_micros(micros), 3);
            for _ in 0..2 {
                histogram.add(&latencies);
            }
            let totals = histogram.totals();
            assert_eq!(
                (totals.counts[bucket], totals.counts.iter().sum(), totals.sum_micros),
                (6, 6_u64, 6 * micros)
            );
        }
    }
}
