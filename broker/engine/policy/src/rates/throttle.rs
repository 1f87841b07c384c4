//! Enforces a rate limit that an operator has set.
//!
//! After an idle time, one period's allowance may be used at once. Any excess is a debt that must be paid off
//! before more is allowed.

use std::sync::Arc;
use std::time::Duration;

use magnetar_common::rate_limiter::RateLimiter;
use parking_lot::{Mutex, MutexGuard};

use crate::policies::Rate;

/// Minimum interval for which allowance accumulates before a throttled topic resumes, so that a high rate
/// does not wake the topic more often.
const STEP: Duration = Duration::from_millis(20);

/// The number of messages and bytes that a rate limit allows right now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allowance {
    pub messages: u64,
    /// Number of bytes allowed. The last message may exceed it.
    pub bytes: u64,
}

impl Allowance {
    pub const ALL: Allowance = Allowance { messages: u64::MAX, bytes: u64::MAX };
    pub const NONE: Allowance = Allowance { messages: 0, bytes: 0 };

    pub fn is_spent(self) -> bool {
        self.messages == 0 || self.bytes == 0
    }

    pub fn spend(&mut self, messages: u64, bytes: u64) {
        self.messages = self.messages.saturating_sub(messages);
        self.bytes = self.bytes.saturating_sub(bytes);
    }

    pub fn and(self, other: Allowance) -> Allowance {
        Allowance { messages: self.messages.min(other.messages), bytes: self.bytes.min(other.bytes) }
    }
}

/// A rate limiter with optional message and byte limits, combined with any limiters shared with other topics.
#[derive(Debug, Default)]
pub struct Throttle {
    rate: Rate,
    messages: Option<RateLimiter>,
    bytes: Option<RateLimiter>,
    shared: Vec<SharedThrottle>,
}

/// A rate limiter that all topics of a resource group share. Clones refer to the same limiter.
#[derive(Clone, Debug, Default)]
pub struct SharedThrottle(Arc<Mutex<GroupLimiter>>);

#[derive(Debug)]
struct GroupLimiter {
    /// Name of the resource group.
    name: String,
    throttle: Throttle,
    /// The configured rate of the whole group. This broker enforces the fraction `part` of it, and other
    /// brokers get the rest.
    rate: Rate,
    part: f64,
    /// Messages and bytes counted since `measured_since`, which is the time of the last call of [`SharedThrottle::used`] or
    /// of the first use.
    spent: (u64, u64),
    measured_since: Option<Duration>,
}

impl Default for GroupLimiter {
    fn default() -> Self {
        let throttle = Throttle::default();
        let rate = Rate::default();
        GroupLimiter { name: String::new(), throttle, rate, part: 1.0, spent: (0, 0), measured_since: None }
    }
}

impl SharedThrottle {
    pub fn named(name: &str) -> Self {
        SharedThrottle(Arc::new(Mutex::new(GroupLimiter {
            name: name.to_owned(),
            ..GroupLimiter::default()
        })))
    }

    /// Sets the group's rate for all topics that share this limiter.
    pub fn set(&self, rate: Rate) {
        let mut common = self.lock();
        common.rate = rate;
        let part = rate.part(common.part);
        common.throttle.set(part);
    }

    /// Limits this broker to the fraction `part` of the group's rate.
    pub(crate) fn set_part(&self, part: f64, now: Duration) {
        let mut common = self.lock();
        common.part = part;
        let rate = common.rate.part(part);
        common.throttle.adjust(rate, now);
    }

    /// Returns the fraction of the group's rate that was used since the previous call.
    pub fn used(&self, now: Duration) -> f64 {
        let mut common = self.lock();
        let (messages, bytes) = std::mem::take(&mut common.spent);
        let since = common.measured_since.replace(now).unwrap_or(now);
        let periods = now.saturating_sub(since).max(STEP).as_secs_f64()
            / common.rate.period.as_secs_f64().max(f64::MIN_POSITIVE);
        let part = |spent: u64, limit: Option<u64>| limit.map_or(0.0, |limit| spent as f64 / limit as f64);
        part(messages, common.rate.messages).max(part(bytes, common.rate.bytes))
            / periods.max(f64::MIN_POSITIVE)
    }

    /// Returns whether any topic still uses this limiter.
    pub fn is_held(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    fn lock(&self) -> MutexGuard<'_, GroupLimiter> {
        self.0.lock()
    }
}

impl Throttle {
    /// Sets the rate limit. If it differs from the current one, the usage so far is forgotten.
    pub fn set(&mut self, rate: Rate) {
        if self.rate != rate {
            let limiter =
                |limit: Option<u64>| limit.map(|limit| RateLimiter::new(limit, rate.period, rate.period));
            self.rate = rate;
            self.messages = limiter(rate.messages);
            self.bytes = limiter(rate.bytes);
        }
    }

    /// Changes the limits while keeping the usage so far, which is then paid off at the new rate.
    fn adjust(&mut self, rate: Rate, now: Duration) {
        for (limiter, limit) in [(&mut self.messages, rate.messages), (&mut self.bytes, rate.bytes)] {
            if let Some((limiter, limit)) = limiter.as_mut().zip(limit) {
                limiter.set_limit(limit, now);
            }
        }
        self.rate = rate;
    }

    /// Replaces the shared limiters that apply in addition to this throttle's own rate.
    pub fn share(&mut self, shared: Vec<SharedThrottle>) {
        self.shared = shared;
    }

    pub fn is_limited(&self) -> bool {
        self.rate.is_limited() || self.shared.iter().any(|shared| shared.lock().rate.is_limited())
    }

    pub fn allows(&self, now: Duration) -> Allowance {
        let left = |limiter: &Option<RateLimiter>| limiter.map_or(u64::MAX, |limiter| limiter.left(now));
        let own = Allowance { messages: left(&self.messages), bytes: left(&self.bytes) };
        self.shared.iter().fold(own, |own, shared| own.and(shared.lock().throttle.allows(now)))
    }

    pub fn spend(&mut self, messages: u64, bytes: u64, now: Duration) {
        for (limiter, amount) in [(&mut self.messages, messages), (&mut self.bytes, bytes)] {
            if let Some(limiter) = limiter {
                limiter.spend(amount, now);
            }
        }
        for shared in &self.shared {
            let mut common = shared.lock();
            common.throttle.spend(messages, bytes, now);
            common.measured_since.get_or_insert(now);
            common.spent = (common.spent.0 + messages, common.spent.1 + bytes);
        }
    }

    /// Returns the name of the limit that delays traffic longest: `own`, or the name of a resource group.
    pub fn tightest(&self, own: &str) -> String {
        let opens_at = self.opens_at();
        let group =
            self.shared.iter().map(SharedThrottle::lock).find(|group| group.throttle.opens_at() >= opens_at);
        group.map_or_else(|| own.to_owned(), |group| group.name.clone())
    }

    /// Returns the time at which to retry after [`Self::allows`] has returned an empty allowance.
    pub fn opens_at(&self) -> Duration {
        let limiters = [&self.messages, &self.bytes].into_iter().flatten();
        let own = limiters.map(|limiter| limiter.opens_at(STEP)).max().unwrap_or_default();
        self.shared.iter().fold(own, |own, shared| own.max(shared.lock().throttle.opens_at()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns how many messages of size `bytes` pass in `seconds` if the sender always uses its whole
    /// allowance.
    fn passed(rate: Rate, bytes: u64, seconds: u64) -> u64 {
        let mut throttle = Throttle::default();
        let mut now = SECOND;
        let mut count = 0;
        throttle.set(rate);
        let end = now + SECOND * seconds as u32;
        while now < end {
            let mut allowed = throttle.allows(now);
            while !allowed.is_spent() {
                allowed.spend(1, bytes);
                throttle.spend(1, bytes, now);
                count += 1;
            }
            now = throttle.opens_at();
        }
        count
    }

    #[test]
    fn a_rate_is_held_within_five_per_cent_whatever_the_sizes() {
        for limit in [1, 10, 999, 100_000] {
            let messages = Rate { messages: Some(limit), bytes: None, period: SECOND };
            let count = passed(messages, 100, 100);
            assert!((limit * 100..=limit * 102).contains(&count), "{count} at {limit} a second");
        }
        for size in [10, 1_000, 30_000] {
            let bytes = Rate { messages: None, bytes: Some(10_000), period: SECOND };
            let total = passed(bytes, size, 100) * size;
            assert!((950_000..=1_050_000).contains(&total), "{total} bytes in messages of {size}");
        }
    }

    #[test]
    fn what_was_not_used_is_not_saved_up() {
        let mut throttle = Throttle::default();
        throttle.set(Rate { messages: Some(10), bytes: None, period: SECOND });
        assert_eq!(throttle.allows(SECOND * 3_600).messages, 10);
        throttle.spend(25, 0, SECOND * 3_600);
        assert!(throttle.allows(SECOND * 3_601).is_spent());
        assert!(!throttle.allows(throttle.opens_at()).is_spent());
    }

    #[test]
    fn those_who_share_a_rate_get_no_more_than_it_together() {
        let shared = SharedThrottle::default();
        shared.set(Rate { messages: Some(10), bytes: None, period: SECOND });
        let mut all: [Throttle; 2] = Default::default();
        all[1].set(Rate { messages: Some(3), bytes: None, period: SECOND });
        for one in &mut all {
            one.share(vec![shared.clone()]);
        }
        assert_eq!(all.each_ref().map(|one| one.allows(SECOND).messages), [10, 3]);
        all[0].spend(8, 0, SECOND);
        assert_eq!(all.each_ref().map(|one| one.allows(SECOND).messages), [2, 2]);
        all[1].spend(2, 0, SECOND);
        assert!(all.iter().all(|one| one.allows(SECOND).is_spent() && one.opens_at() > SECOND));
    }

    #[test]
    fn a_fraction_of_a_shared_rate_is_enforced_and_its_usage_is_reported() {
        let shared = SharedThrottle::default();
        let mut one = Throttle::default();
        shared.set(Rate { messages: Some(100), bytes: None, period: SECOND });
        one.share(vec![shared.clone()]);
        one.spend(100, 0, SECOND * 100);
        assert_eq!(shared.used(SECOND * 101), 1.0, "usage should be measured from the first use");
        shared.set_part(0.5, SECOND * 101);
        assert_eq!(one.allows(SECOND * 101).messages, 50);
        one.spend(200, 0, SECOND * 101);
        assert!(one.allows(SECOND * 103).is_spent(), "the debt should last four seconds at the reduced rate");
        shared.set_part(1.0, SECOND * 101);
        assert_eq!(
            one.allows(SECOND * 103).messages,
            100,
            "the debt should last two seconds at the full rate"
        );
        assert_eq!(shared.used(SECOND * 103), 1.0);
        assert_eq!(shared.used(SECOND * 104), 0.0);
    }

    #[test]
    fn without_a_rate_everything_passes() {
        let throttle = Throttle::default();
        assert_eq!((throttle.allows(SECOND), throttle.is_limited()), (Allowance::ALL, false));
    }
}
