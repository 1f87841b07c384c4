//! Lets an operator trigger a garbage collection sweep. The grace period still applies: a ledger must be
//! found absent twice before it is dropped.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

/// A flag through which an operator requests an immediate garbage collection sweep.
#[derive(Debug, Default)]
pub(crate) struct SweepRequest {
    pending: AtomicBool,
    changed: Notify,
}

impl SweepRequest {
    /// Requests a sweep, followed by the removal of dead entry logs. Idempotent.
    pub(crate) fn trigger(&self) {
        self.pending.store(true, Ordering::Relaxed);
        self.changed.notify_one();
    }

    /// Returns whether a requested sweep has not finished yet.
    pub(crate) fn is_pending(&self) -> bool {
        self.pending.load(Ordering::Relaxed)
    }

    /// Marks the requested sweep as finished.
    pub(super) fn done(&self) {
        self.pending.store(false, Ordering::Relaxed);
    }

    /// Waits for the next request. Cancel-safe.
    pub(super) async fn next(&self) {
        self.changed.notified().await;
    }
}
