//! Detects long-term growth from a few minutes of samples.
//!
//! The soak's report uses this module. It must not depend on what is measured.
//!
//! The run is divided into quarters. The first is warm-up, during which caches fill and connections open. The
//! *minimum* of the last quarter is compared with the *median* of the second. A value that only fluctuates
//! (garbage collection, journal truncation, a busy machine) returns to its low points and passes. A leak does
//! not, and shows one and a half quarters' worth of growth. An allowance covers one-time increases.

use std::ops::Range;
use std::time::Duration;

/// The tolerated increase: the larger of `share` times the earlier value and the fixed `amount`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Allowance {
    pub(super) share: f64,
    pub(super) amount: f64,
}

/// The change of a measured quantity during a run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Slope {
    /// The median of the second quarter.
    pub(super) before: f64,
    /// The minimum of the last quarter.
    pub(super) after: f64,
}

impl Slope {
    /// Computes the change in `samples` over `span`. Returns `None` if they do not cover the last three
    /// quarters.
    pub(super) fn of(samples: &[(Duration, f64)], span: &Range<Duration>) -> Option<Self> {
        let quarter = (span.end - span.start) / 4;
        let within = |number: u32| {
            let from = span.start + quarter * number;
            let inside = samples.iter().filter(move |(at, _)| (from..from + quarter).contains(at));
            let mut values: Vec<f64> = inside.map(|(_, value)| *value).collect();
            values.sort_by(f64::total_cmp);
            values
        };
        // A process that started in the second quarter is still warming up there, so it cannot be judged.
        let first = samples.first()?.0;
        if first > span.start + quarter {
            return None;
        }
        let second = within(1);
        let last = within(3);
        Some(Self { before: *second.get(second.len() / 2)?, after: *last.first()? })
    }

    pub(super) fn exceeds(&self, allowance: Allowance) -> bool {
        self.after > self.before + allowance.amount.max(self.before * allowance.share)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SPAN: Range<Duration> = Duration::ZERO..Duration::from_secs(400);
    const TENTH: Allowance = Allowance { share: 0.1, amount: 1.0 };

    fn slope(value: impl Fn(u64) -> f64) -> Option<Slope> {
        let samples: Vec<_> = (0..400).map(|at| (Duration::from_secs(at), value(at))).collect();
        Slope::of(&samples, &SPAN)
    }

    #[test]
    fn a_leak_is_distinguished_from_warm_up_and_fluctuation() {
        let exceeds = |value: fn(u64) -> f64| slope(value).expect("a slope").exceeds(TENTH);
        assert!(exceeds(|at| 100.0 + at as f64 / 10.0));
        assert!(exceeds(|at| 100.0 + at as f64 / 10.0 + (at % 7) as f64));
        assert!(!exceeds(|at| 100.0 + at.min(90) as f64), "warm-up");
        assert!(!exceeds(|at| 100.0 + (at % 50) as f64), "a sawtooth is not a leak");
        assert!(
            !exceeds(|at| if at > 300 && at % 10 > 0 { 900.0 } else { 100.0 }),
            "latency spikes are not a leak"
        );
    }

    #[test]
    fn a_process_that_began_late_is_not_judged() {
        let samples: Vec<_> = (150..400).map(|at| (Duration::from_secs(at), 1.0)).collect();
        assert_eq!(Slope::of(&samples, &SPAN), None);
        assert_eq!(Slope::of(&[], &SPAN), None);
    }
}
