//! Lets one broker answer a search by key that a client sends to both brokers of its route. No IO.
//!
//! The client adds up the answers, and nothing in a request says which broker's name it is meant for. Each broker
//! therefore claims the search at the owner of the topic's first queue. If one of the two is down, the other still answers.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;

/// Time within which the second request of a search is expected.
const PAIRING_TIME: Duration = Duration::from_secs(3);
const CLAIMS_MAX: usize = 64;

#[derive(Default)]
pub(super) struct Claims(Mutex<VecDeque<Claim>>);

struct Claim {
    search: u32,
    broker: String,
    at: Duration,
}

impl Claims {
    /// Returns whether `broker` must answer. It need not if another broker has just claimed the same search.
    pub(super) fn claim(&self, search: u32, broker: &str, now: Duration) -> bool {
        let mut claims = self.0.lock();
        claims.retain(|claim| now < claim.at + PAIRING_TIME);
        if let Some(at) = claims.iter().position(|claim| claim.search == search && claim.broker != broker) {
            claims.remove(at);
            return false;
        }
        if claims.len() == CLAIMS_MAX {
            claims.pop_front();
        }
        claims.push_back(Claim { search, broker: broker.to_owned(), at: now });
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_search_is_answered_once_even_if_one_broker_is_down() {
        let claims = Claims::default();
        let answers = ["a", "b", "b", "a", "a", "a"].map(|broker| claims.claim(7, broker, Duration::ZERO));
        assert_eq!(answers, [true, false, true, false, true, true]);
        assert!(claims.claim(8, "b", Duration::ZERO) && claims.claim(7, "b", PAIRING_TIME));
    }
}
