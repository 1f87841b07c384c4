//! Limits the rate at which a client can guess the secret of a user. No IO.
//!
//! Guesses are counted for each pair of a user name and an address, so nobody can lock a user out from elsewhere. While
//! a pair is throttled, the results of its valid logins are delayed too, because a quick answer would reveal them.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;

/// Time for which one failure counts.
const FAILURE_TIME: Duration = Duration::from_secs(1);
/// The time that may be counted before results are delayed. It allows ten failures in a row.
const FREE_TIME: Duration = Duration::from_secs(10);
/// Maximum delay of a result. It is below the time in which a client must log in.
const DELAY_MAX: Duration = Duration::from_secs(4);
const PAIRS_MAX: usize = 1 << 16;

#[derive(Default)]
pub(super) struct Throttle {
    hasher: RandomState,
    /// The time at which the failures of a pair stop counting, by the hash of the pair.
    counted_until: Mutex<HashMap<u64, Duration>>,
}

fn delay_at(counted_until: Duration, now: Duration) -> Duration {
    (counted_until + FAILURE_TIME).saturating_sub(now + FREE_TIME)
}

impl Throttle {
    /// Returns whether an attempt would be refused, so that its secret need not be checked.
    pub(super) fn is_full(&self, name: &str, host: Option<IpAddr>, now: Duration) -> bool {
        let pair = self.hasher.hash_one((name, host));
        self.counted_until.lock().get(&pair).is_some_and(|until| delay_at(*until, now) > DELAY_MAX)
    }

    /// Counts an attempt. Returns the delay of its result, or `None` if the result must not be revealed.
    pub(super) fn delay(
        &self,
        name: &str,
        host: Option<IpAddr>,
        is_guess: bool,
        now: Duration,
    ) -> Option<Duration> {
        let pair = self.hasher.hash_one((name, host));
        let mut pairs = self.counted_until.lock();
        let counted_until = pairs.get(&pair).map_or(now, |until| now.max(*until));
        let delay = delay_at(counted_until, now);
        if delay > DELAY_MAX {
            return None;
        }
        if is_guess {
            if pairs.len() >= PAIRS_MAX {
                // The pairs with few failures go first, so that many names cannot push out one that is being guessed.
                pairs.retain(|_, until| *until > now + FREE_TIME / 2);
                if pairs.len() >= PAIRS_MAX / 2 {
                    pairs.clear();
                }
            }
            pairs.insert(pair, counted_until + FAILURE_TIME);
        }
        Some(delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(1_000);

    #[test]
    fn parallel_guesses_get_one_result_a_second_and_delay_no_other_name_or_address() {
        let throttle = Throttle::default();
        let host = "192.0.2.1".parse().ok();
        let delays = Vec::from_iter((0..100).filter_map(|_| throttle.delay("ann", host, true, NOW)));
        assert_eq!(
            Vec::from_iter(delays.iter().map(Duration::as_secs)),
            [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 2, 3, 4]
        );
        assert_eq!(throttle.delay("ann", host, false, NOW), None);
        assert_eq!(throttle.delay("bob", host, false, NOW), Some(Duration::ZERO));
        assert_eq!(throttle.delay("ann", "192.0.2.2".parse().ok(), false, NOW), Some(Duration::ZERO));
        assert_eq!(throttle.delay("ann", host, false, NOW + Duration::from_secs(5)), Some(Duration::ZERO));
    }

    #[test]
    fn many_names_neither_fill_the_memory_nor_end_the_throttling_of_one() {
        let throttle = Throttle::default();
        while throttle.delay("ann", None, true, NOW).is_some() {}
        for number in 0..2 * PAIRS_MAX {
            throttle.delay(&number.to_string(), None, true, NOW);
        }
        assert!(throttle.counted_until.lock().len() <= PAIRS_MAX);
        assert!(throttle.is_full("ann", None, NOW));
    }
}
