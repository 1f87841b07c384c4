//! Collects the outcomes of the copies that a commit publishes. No IO.

use super::PublishWindow;

/// The copies of a connection's current commit. `E` is the protocol's error.
///
/// A connection that gives up waiting must end, because the late outcomes would be taken for those of its next commit.
pub struct CommitCopies<E> {
    /// Number of the copies that have no outcome.
    open: usize,
    failure: Option<E>,
}

impl<E> Default for CommitCopies<E> {
    fn default() -> Self {
        CommitCopies { open: 0, failure: None }
    }
}

impl<E> CommitCopies<E> {
    /// Returns whether the next copy may be published. Each copy for another broker takes memory there, so a commit waits for
    /// its own copies while the window is full.
    pub fn may_send(&self, window: &PublishWindow) -> bool {
        self.is_done() || !window.is_full()
    }

    pub fn on_sent(&mut self) {
        self.open += 1;
    }

    /// Counts the outcome of a copy. Only the first failure is kept.
    pub fn on_outcome(&mut self, failure: Option<E>) {
        self.open -= 1;
        self.failure = self.failure.take().or(failure);
    }

    pub fn is_done(&self) -> bool {
        self.open == 0
    }

    /// Returns the first failure since the last call.
    pub fn take_result(&mut self) -> Result<(), E> {
        self.failure.take().map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commit_waits_for_all_its_copies_and_reports_the_first_failure_once() {
        let mut copies = CommitCopies::default();
        for _ in 0..3 {
            copies.on_sent();
        }
        for failure in [Some("first"), Some("second"), None] {
            assert!(!copies.is_done());
            copies.on_outcome(failure);
        }
        assert!(copies.is_done());
        assert_eq!(copies.take_result(), Err("first"));
        assert_eq!(copies.take_result(), Ok(()));
    }
}
