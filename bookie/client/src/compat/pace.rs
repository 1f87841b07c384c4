//! Throttles copying to a rate. The caller passes the time and does the waiting.

use std::time::Duration;

/// Maximum idle time that is credited toward a later burst.
const BURST: Duration = Duration::from_millis(250);

/// A rate limiter in bytes per second. Unlike `RateLimiter`, it allows no burst at time zero.
#[derive(Debug)]
pub struct Pace {
    per_second: u64,
    /// The time at which the work recorded so far would have finished at the configured rate.
    paid_at: Duration,
}

impl Pace {
    /// Creates a rate limiter. A rate of zero means no limit.
    pub fn new(per_second: u64) -> Self {
        Self { per_second, paid_at: Duration::ZERO }
    }

    /// Records `amount` bytes of finished work, and returns how long the caller must wait before doing more.
    pub fn done(&mut self, now: Duration, amount: u64) -> Duration {
        if self.per_second == 0 {
            return Duration::ZERO;
        }
        let cost = Duration::from_secs_f64(amount as f64 / self.per_second as f64);
        self.paid_at = self.paid_at.max(now.saturating_sub(BURST)) + cost;
        self.paid_at.saturating_sub(now)
    }
}
