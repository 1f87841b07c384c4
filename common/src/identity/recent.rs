//! Remembers the latest wrong passwords, so that a client that repeats one costs no hashing.

use std::collections::HashSet;
use std::hash::{BuildHasher, Hash, RandomState};

use parking_lot::Mutex;

/// Number of failures after which the older half is forgotten.
const GENERATION_SIZE: usize = 1 << 14;

/// A bounded set of failed attempts. It holds only hashes, whose key is random.
#[derive(Default)]
pub struct RecentFailures {
    hasher: RandomState,
    generations: Mutex<Generations>,
}

#[derive(Default)]
struct Generations {
    newer: HashSet<u64>,
    older: HashSet<u64>,
}

impl RecentFailures {
    pub fn contains(&self, attempt: impl Hash) -> bool {
        let hash = self.hasher.hash_one(attempt);
        let generations = self.generations.lock();
        generations.newer.contains(&hash) || generations.older.contains(&hash)
    }

    /// Remembers an attempt, and returns whether it is new.
    pub fn insert(&self, attempt: impl Hash) -> bool {
        let hash = self.hasher.hash_one(attempt);
        let mut generations = self.generations.lock();
        let is_new = generations.newer.insert(hash) && !generations.older.contains(&hash);
        if generations.newer.len() >= GENERATION_SIZE {
            generations.older = std::mem::take(&mut generations.newer);
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_failure_outlasts_any_number_of_single_ones() {
        let failures = RecentFailures::default();
        assert!(failures.insert("stale"));
        for number in 0..4 * GENERATION_SIZE {
            assert!(failures.insert(number));
            assert!(number % 1_000 > 0 || !failures.insert("stale"));
        }
        assert!(failures.contains("stale") && !failures.contains(0_usize));
    }
}
