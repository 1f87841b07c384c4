//! Throttles copying to a rate. The caller passes the time and does the waiting.

use std::time::Duration;

/// The idle time that may be saved up for a burst.
const BURST: Duration = Duration::from_millis(250);

/// A limit in bytes per second. Unlike `RateLimiter`, it allows no burst at time zero.
#[derive(Debug)]
pub struct Pace {
    per_second: u64,
    /// The time at which the work so far would have ended at the rate.
    paid_at: Duration,
}

impl Pace {
    /// Creates a limit. Zero means no limit.
    pub fn new(per_second: u64) -> Self {
        Self { per_second, paid_at: Duration::ZERO }
    }

    /// Records finished work and returns the delay before the next.
    pub fn done(&mut self, now: Duration, amount: u64) -> Duration {
        if self.per_second == 0 {
            return Duration::ZERO;
        }
        let cost = Duration::from_secs_f64(amount as f64 / self.per_second as f64);
        self.paid_at = self.paid_at.max(now.saturating_sub(BURST)) + cost;
        self.paid_at.saturating_sub(now)
    }
}
