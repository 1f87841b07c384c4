//! Limits work to a rate. The module does no IO: callers pass in the time and do the waiting.
//!
//! It throttles topics, re-replication, compaction and scrubbing.

use std::time::Duration;

/// A limit on units, such as messages or bytes, per period. It allows a burst after an idle time.
///
/// The limiter stores one point in time, at which the work done so far would finish at the allowed rate. That
/// time may be up to `burst` in the future; beyond that, the caller should wait. Work may exceed what is
/// [left](Self::left), in which case the excess delays later work.
#[derive(Clone, Copy, Debug)]
pub struct RateLimiter {
    /// Units allowed per period, or 0 for no limit.
    limit: u64,
    period: Duration,
    burst: Duration,
    paid_until: Duration,
}

impl RateLimiter {
    /// Creates a limiter for `limit` units per `period`, where 0 means no limit. Idle time accumulates credit
    /// for at most `burst`.
    pub fn new(limit: u64, period: Duration, burst: Duration) -> Self {
        Self { limit, period, burst, paid_until: Duration::ZERO }
    }

    /// Returns the number of units that may start now without throttling.
    pub fn left(&self, now: Duration) -> u64 {
        let credit = (now + self.burst).saturating_sub(self.paid_until.max(now));
        let left = credit.as_nanos() * u128::from(self.limit) / self.period.as_nanos();
        if self.limit == 0 { u64::MAX } else { u64::try_from(left).unwrap_or(u64::MAX) }
    }

    /// Records `amount` units of work, done or about to start. Returns how long the caller should wait before
    /// more work.
    pub fn spend(&mut self, amount: u64, now: Duration) -> Duration {
        self.paid_until = self.paid_until.max(now) + self.cost(amount);
        self.paid_until.saturating_sub(now + self.burst)
    }

    /// Returns the time at which the units that the rate allows in `step`, and at least one unit, become
    /// available.
    pub fn opens_at(&self, step: Duration) -> Duration {
        (self.paid_until + self.cost(1).max(step) + Duration::from_nanos(1)).saturating_sub(self.burst)
    }

    /// Changes the limit. Work that is not paid for yet is carried over and paid off at the new rate.
    pub fn set_limit(&mut self, limit: u64, now: Duration) {
        let ahead = self.paid_until.saturating_sub(now).as_secs_f64() * self.limit as f64 / limit as f64;
        self.paid_until = now + Duration::try_from_secs_f64(ahead).unwrap_or_default();
        self.limit = limit;
    }

    fn cost(&self, amount: u64) -> Duration {
        let nanos = self.period.as_nanos() * u128::from(amount) / u128::from(self.limit.max(1));
        if self.limit == 0 {
            Duration::ZERO
        } else {
            Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const BURST: Duration = Duration::from_millis(250);

    #[test]
    fn work_is_held_to_its_rate_however_it_is_portioned() {
        for portion in [1_000, 100_000, 2_500_000] {
            let mut limiter = RateLimiter::new(1_000_000, SECOND, BURST);
            let mut now = Duration::from_secs(100);
            for _ in 0..10_000_000 / portion {
                now += limiter.spend(portion, now);
            }
            let took = now - Duration::from_secs(100);
            assert!(took <= Duration::from_secs(10) && took >= Duration::from_millis(9_700), "{took:?}");
        }
    }

    #[test]
    fn idle_time_is_not_saved_up_and_no_limit_never_waits() {
        let mut limiter = RateLimiter::new(1000, SECOND, BURST);
        assert_eq!(limiter.left(1000 * SECOND), 250);
        assert_eq!(limiter.spend(1000, 1000 * SECOND), Duration::from_millis(750));
        assert_eq!(limiter.left(1000 * SECOND), 0);
        let mut unlimited = RateLimiter::new(0, SECOND, BURST);
        assert_eq!((unlimited.left(SECOND), unlimited.spend(u64::MAX, SECOND)), (u64::MAX, Duration::ZERO));
    }
}
