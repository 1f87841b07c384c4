//! Log lines for a failure that many topics share: one when it begins, one now and then while it lasts, one
//! when it ends.
//!
//! Without bookies every topic and every cursor fails again and again for the same reason. One static for
//! each kind of failure; it only logs and never decides what to do.

use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

/// Pause between two lines about a failure that goes on.
const AGAIN: Duration = Duration::from_secs(300);

/// Pause before a failure that comes back is logged again.
const RELAPSE: Duration = Duration::from_secs(60);

/// One kind of failure.
pub struct Trouble {
    what: &'static str,
    /// Told of and not over. Written under the lock; a success costs one look at this.
    is_on: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Failures since the last line.
    untold: u64,
    told_at: Option<Duration>,
}

impl State {
    /// Counts a failure. `Some`: it is time for a line, which tells of so many.
    fn failed(&mut self, is_on: bool, now: Duration) -> Option<u64> {
        self.untold += 1;
        let pause = if is_on { AGAIN } else { RELAPSE };
        if self.told_at.is_some_and(|told| now < told + pause) {
            return None;
        }
        self.told_at = Some(now);
        Some(std::mem::take(&mut self.untold))
    }
}

impl Trouble {
    /// `what` could not be done.
    pub const fn new(what: &'static str) -> Self {
        let state = State { untold: 0, told_at: None };
        Trouble { what, is_on: AtomicBool::new(false), state: Mutex::new(state) }
    }

    /// It failed for `whose`, a topic or cursor.
    pub fn failed(&self, now: Duration, whose: &str, error: &dyn Display) {
        let due = {
            let mut state = self.state.lock();
            let due = state.failed(self.is_on.load(Ordering::Relaxed), now);
            self.is_on.fetch_or(due.is_some(), Ordering::Relaxed);
            due
        };
        match due {
            Some(times) => {
                let what = self.what;
                tracing::warn!(whose, times, %error, "cannot {what}; it is tried again, and told again in {AGAIN:?} at the earliest");
            }
            None => tracing::debug!(whose, %error, "cannot {}", self.what),
        }
    }

    /// It succeeded, which ends the failure.
    pub fn worked(&self) {
        if self.is_on.load(Ordering::Relaxed) && self.is_on.swap(false, Ordering::Relaxed) {
            let untold = std::mem::take(&mut self.state.lock().untold);
            tracing::info!(failures = untold, "can {} again", self.what);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_failures_of_a_kind_are_told_once_and_then_rarely() {
        let mut state = State::default();
        let told: Vec<u64> =
            (0..=600).filter_map(|second| state.failed(second > 0, Duration::from_secs(second))).collect();
        assert_eq!(told, [1, 300, 300]);
    }

    #[test]
    fn what_comes_and_goes_does_not_fill_the_log_either() {
        let trouble = Trouble::new("do it");
        let now = Duration::from_secs(1);
        trouble.failed(now, "a", &"broken");
        assert!(trouble.is_on.load(Ordering::Relaxed));
        trouble.worked();
        trouble.failed(now, "b", &"broken");
        assert!(!trouble.is_on.load(Ordering::Relaxed), "nothing was told, so nothing ends");
        trouble.failed(now + RELAPSE, "b", &"broken");
        assert!(trouble.is_on.load(Ordering::Relaxed));
    }
}
