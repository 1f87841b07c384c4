//! The bookie's Prometheus metrics, which use BookKeeper's names wherever the meaning is the same. Every
//! component of the bookie updates them, and the HTTP port renders them. Metrics must never cost the hot path
//! more than a few relaxed atomic additions per batch, and must never wait for a lock that a request holds.

mod distribution;
mod gauges;
mod gc;
mod journal;
mod server;
mod storage;
mod summaries;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use magnetar_common::clock::SharedClock;
use magnetar_common::telemetry::text::Text;

use self::distribution::Distribution;
pub(crate) use self::gauges::{DirGauges, Gauges, ServerStatus};
pub(crate) use self::server::{Counts, RequestKind};
use self::summaries::Scrape;

/// A monotonically increasing counter.
#[derive(Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, by: u64) {
        self.0.fetch_add(by, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The counts and latencies of an operation, recorded separately for successes and failures.
#[derive(Default)]
pub(crate) struct Operation {
    succeeded: Distribution,
    failed: Distribution,
}

impl Operation {
    /// Records `times` successful operations that each took `elapsed`.
    pub(crate) fn succeeded(&self, elapsed: Duration, times: u64) {
        self.succeeded.record(micros(elapsed), times);
    }

    /// Records `times` failed operations that each took `elapsed`.
    pub(crate) fn failed(&self, elapsed: Duration, times: u64) {
        self.failed.record(micros(elapsed), times);
    }

    /// Records one operation as a success or a failure, depending on `result`.
    pub(crate) fn ended<T, E>(&self, elapsed: Duration, result: &Result<T, E>) {
        match result {
            Ok(_) => self.succeeded(elapsed, 1),
            Err(_) => self.failed(elapsed, 1),
        }
    }
}

/// A histogram of sizes, such as batch sizes.
#[derive(Default)]
pub(crate) struct Sizes(Distribution);

impl Sizes {
    pub(crate) fn record(&self, size: u64) {
        self.0.record(size, 1);
    }
}

fn micros(elapsed: Duration) -> u64 {
    u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX)
}

/// All metrics of one bookie, shared by its components.
pub(crate) struct Metrics {
    clock: SharedClock,
    pub(crate) server: server::Server,
    pub(crate) journal: journal::Journal,
    pub(crate) storage: storage::Storage,
    pub(crate) gc: gc::Gc,
}

impl Metrics {
    pub(crate) fn new(clock: SharedClock) -> Arc<Self> {
        Arc::new(Metrics {
            clock,
            server: server::Server::default(),
            journal: journal::Journal::default(),
            storage: storage::Storage::default(),
            gc: gc::Gc::default(),
        })
    }

    /// Returns the current time of the clock that is used to measure durations.
    pub(crate) fn now(&self) -> Duration {
        self.clock.now()
    }

    /// Renders all metrics in the Prometheus text format, version 0.0.4.
    pub(crate) fn render(&self, gauges: &Gauges) -> String {
        let mut scrape = Scrape { text: Text::default(), now: self.now() };
        gauges.write(&mut scrape.text);
        self.server.write(&mut scrape);
        self.journal.write(&mut scrape);
        self.storage.write(&mut scrape);
        self.gc.write(&mut scrape);
        scrape.text.finish()
    }
}
