//! Accumulates the request metrics of one engine turn, so that the shared counters are updated once per turn
//! instead of once per request.

use std::time::Duration;

use super::read_queue::QueuedRead;
use super::reply::{ReadOp, Reply};
use crate::metrics::{Counts, Metrics, RequestKind};

/// The request counts of one engine turn. All times come from [`Metrics::now`].
pub(crate) struct Tally {
    received: Duration,
    /// The time at which write cache capacity was acquired for the adds.
    begun: Duration,
    /// Requests that count as successful once the turn is durable.
    durable: Counts,
    /// Requests that got an immediate response, by outcome.
    succeeded: Counts,
    failed: Counts,
    /// Total bytes of the accepted adds.
    bytes: u64,
    /// Total bytes of the entries in immediate responses.
    read_bytes: u64,
}

impl Tally {
    pub(super) fn new(received: Duration, begun: Duration) -> Self {
        let [durable, succeeded, failed] = std::array::from_fn(|_| Counts::default());
        Tally { received, begun, durable, succeeded, failed, bytes: 0, read_bytes: 0 }
    }

    pub(super) fn add(&mut self, accepted: bool, recovery: bool, bytes: usize) {
        let counts = if accepted { &mut self.durable } else { &mut self.failed };
        counts.add(RequestKind::Add);
        if recovery {
            counts.add(RequestKind::RecoveryAdd);
        }
        self.bytes += if accepted { bytes as u64 } else { 0 };
    }

    pub(super) fn when_durable(&mut self, kind: RequestKind) {
        self.durable.add(kind);
    }

    pub(super) fn now(&mut self, kind: RequestKind, reply: &Reply) {
        if reply.is_ok() {
            self.succeeded.add(kind)
        } else {
            self.failed.add(kind)
        }
        self.read_bytes += reply.body_bytes() as u64;
    }

    /// Creates a queue item for a read that is executed and counted later.
    pub(super) fn waiting(&self, read: ReadOp, kind: RequestKind) -> QueuedRead {
        QueuedRead { read, kind, since: self.received }
    }

    /// Records the metrics of the requests that got an immediate response.
    pub(super) fn record_immediate(&self, metrics: &Metrics) {
        let elapsed = metrics.now() - self.received;
        metrics.server.succeeded(&self.succeeded, elapsed);
        metrics.server.failed(&self.failed, elapsed);
        metrics.server.write_bytes.add(self.bytes);
        metrics.server.read_bytes.add(self.read_bytes);
    }

    /// Records the metrics of the requests that have become durable.
    pub(super) fn durable(&self, metrics: &Metrics, now: Duration) {
        metrics.server.succeeded(&self.durable, now - self.received);
        metrics.server.added(now - self.begun, self.durable.get(RequestKind::Add));
    }
}
