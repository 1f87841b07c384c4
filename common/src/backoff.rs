//! Computes the delays between the attempts of an operation that keeps failing. No IO.

use std::time::Duration;

/// An exponential backoff. The delay doubles with each failure, up to a maximum.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    failures: u32,
}

impl Backoff {
    /// Returns a backoff that has seen no failure.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Backoff { first, max, failures: 0 }
    }

    /// Returns the delay that would follow the next failure.
    pub fn delay(&self) -> Duration {
        self.first.saturating_mul(2u32.saturating_pow(self.failures)).min(self.max)
    }

    /// Counts a failure, and returns the delay before the next attempt.
    pub fn after_failure(&mut self) -> Duration {
        let delay = self.delay();
        self.failures = self.failures.saturating_add(1);
        delay
    }

    /// Forgets the failures.
    pub fn reset(&mut self) {
        self.failures = 0;
    }

    /// Returns whether an attempt has failed since the last reset.
    pub fn has_failed(&self) -> bool {
        self.failures > 0
    }

    /// Returns whether the delay has stopped growing.
    pub fn is_at_maximum(&self) -> bool {
        self.delay() == self.max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_its_maximum_and_starts_again_after_a_reset() {
        let mut backoff = Backoff::new(Duration::from_secs(3), Duration::from_secs(20));
        assert_eq!([(); 5].map(|()| backoff.after_failure().as_secs()), [3, 6, 12, 20, 20]);
        for _ in 0..100 {
            assert_eq!(backoff.after_failure().as_secs(), 20);
        }
        assert!(backoff.has_failed() && backoff.is_at_maximum());
        backoff.reset();
        assert!(!backoff.has_failed());
        assert_eq!(backoff.after_failure().as_secs(), 3);
    }
}
