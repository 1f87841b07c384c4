//! Provides shutdown primitives: a stop signal, and a gate that waits until all work has finished.

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// A one-shot signal that every waiter sees, including waiters that start later. Clones share the same
/// signal.
#[derive(Clone, Debug, Default)]
pub struct Signal {
    token: CancellationToken,
}

impl Signal {
    /// Creates a signal that has not been triggered.
    pub fn new() -> Self {
        Self::default()
    }

    /// Triggers the signal. Idempotent.
    pub fn trigger(&self) {
        self.token.cancel();
    }

    /// Returns whether the signal has been triggered.
    pub fn is_triggered(&self) -> bool {
        self.token.is_cancelled()
    }

    /// Resolves once the signal has been triggered. Cancel-safe.
    pub async fn triggered(&self) {
        self.token.cancelled().await;
    }
}

/// Sends SIGTERM to this process.
pub fn end_this_process() -> std::io::Result<()> {
    use rustix::process::{Signal, getpid, kill_process};
    Ok(kill_process(getpid(), Signal::TERM)?)
}

/// A counter of work in progress that shutdown can wait on. Clones share the count.
#[derive(Clone, Debug)]
pub struct Gate {
    tracker: TaskTracker,
}

/// A guard that counts as work in progress in a [`Gate`] until it is dropped.
#[derive(Debug)]
pub struct GateGuard {
    _token: TaskTrackerToken,
}

impl Default for Gate {
    fn default() -> Self {
        // A closed tracker still counts new work, and wakes its waiters each time it becomes empty.
        let tracker = TaskTracker::new();
        tracker.close();
        Self { tracker }
    }
}

impl Gate {
    /// Creates a gate with no work in progress.
    pub fn new() -> Self {
        Self::default()
    }

    /// Registers work in progress until the returned guard is dropped.
    pub fn enter(&self) -> GateGuard {
        GateGuard { _token: self.tracker.token() }
    }

    /// Returns the number of guards that have not been dropped.
    pub fn inside(&self) -> usize {
        self.tracker.len()
    }

    /// Resolves once all guards are dropped. Cancel-safe.
    pub async fn empty(&self) {
        // New work may have entered between the wake-up and the time this task runs.
        loop {
            self.tracker.wait().await;
            if self.tracker.is_empty() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_signal_reaches_late_listeners_and_a_gate_waits_for_guards() {
        let signal = Signal::new();
        signal.trigger();
        signal.triggered().await;
        let gate = Gate::new();
        let guard = gate.enter();
        let mut empty = Box::pin(gate.empty());
        assert!(futures::FutureExt::now_or_never(&mut empty).is_none());
        drop(guard);
        empty.await;
    }

    #[tokio::test]
    async fn a_gate_waits_for_work_that_entered_after_it_was_briefly_empty() {
        let gate = Gate::new();
        gate.empty().await;
        let first = gate.enter();
        let mut empty = Box::pin(gate.empty());
        assert!(futures::FutureExt::now_or_never(&mut empty).is_none());
        drop(first);
        let second = gate.clone().enter();
        assert!(futures::FutureExt::now_or_never(&mut empty).is_none());
        assert_eq!(gate.inside(), 1);
        drop(second);
        empty.await;
    }
}
