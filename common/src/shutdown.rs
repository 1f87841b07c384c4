//! Shutting down: a signal to stop, and a gate that waits until all work has ended.

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// A signal that is given once and seen by every listener, also by those that listen later. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Signal {
    token: CancellationToken,
}

impl Signal {
    /// A signal not given yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// Gives the signal. Idempotent.
    pub fn give(&self) {
        self.token.cancel();
    }

    /// Whether it has been given.
    pub fn is_given(&self) -> bool {
        self.token.is_cancelled()
    }

    /// Resolves once it has been given. Cancel-safe.
    pub async fn given(&self) {
        self.token.cancelled().await;
    }
}

/// Sends this process SIGTERM.
pub fn end_this_process() -> std::io::Result<()> {
    use rustix::process::{Signal, getpid, kill_process};
    Ok(kill_process(getpid(), Signal::TERM)?)
}

/// Counts work under way. Clones share the count.
#[derive(Clone, Debug)]
pub struct Gate {
    tracker: TaskTracker,
}

/// One piece of work, until dropped.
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
    /// A gate without work under way.
    pub fn new() -> Self {
        Self::default()
    }

    /// Counts work until the guard is dropped.
    pub fn enter(&self) -> GateGuard {
        GateGuard { _token: self.tracker.token() }
    }

    /// Guards alive.
    pub fn inside(&self) -> usize {
        self.tracker.len()
    }

    /// Resolves once all guards are dropped. Cancel-safe.
    pub async fn empty(&self) {
        // New work may have entered between the wake-up and this task's turn.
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
        signal.give();
        signal.given().await;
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
