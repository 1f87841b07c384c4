//! Random choices from a seed.

use std::iter::repeat_n;
use std::ops::RangeInclusive;
use std::time::Duration;

use magnetar_common::random::{Random, SeededRandom};

/// The longest latency, as a multiple of the typical one.
pub(crate) const LATENCY_FACTOR_MAX: u32 = 400;

/// A seeded source of random choices. Each part of a run has its own, so that removing one step from a plan does not
/// change the choices of the others.
pub(crate) struct Dice(SeededRandom);

impl Dice {
    pub(crate) fn new(seed: u64) -> Self {
        Self(SeededRandom::new(seed))
    }

    /// Returns a seed for another source.
    pub(crate) fn seed(&self) -> u64 {
        self.0.next_u64()
    }

    pub(crate) fn between(&self, range: RangeInclusive<u64>) -> u64 {
        range.start() + self.seed() % (range.end() - range.start() + 1)
    }

    /// Returns a number below `count`, which must not be zero.
    pub(crate) fn index(&self, count: usize) -> usize {
        (self.seed() % count as u64) as usize
    }

    /// Returns true in `percent` of 100 calls.
    pub(crate) fn percent(&self, percent: u64) -> bool {
        self.seed() % 100 < percent
    }

    pub(crate) fn pick<T: Clone>(&self, choices: &[T]) -> T {
        choices[self.index(choices.len())].clone()
    }

    /// Returns one of the choices, each with a chance in proportion to its weight.
    pub(crate) fn weighted<T: Clone>(&self, choices: &[(usize, T)]) -> T {
        self.pick(&Vec::from_iter(choices.iter().flat_map(|(weight, choice)| repeat_n(choice, *weight))))
            .clone()
    }

    pub(crate) fn millis(&self, range: RangeInclusive<u64>) -> Duration {
        Duration::from_millis(self.between(range))
    }

    /// Returns a latency that is usually below `typical`, and sometimes 20 or 400 times as long.
    pub(crate) fn latency(&self, typical: Duration) -> Duration {
        let factor = match self.index(1000) {
            0 => LATENCY_FACTOR_MAX.into(),
            1..=20 => 20,
            _ => 1,
        };
        Duration::from_micros(self.between(10..=typical.as_micros() as u64 * factor))
    }
}
