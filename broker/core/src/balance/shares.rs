//! Divides the rates of resource groups among the brokers that serve their topics, by what each uses.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

/// A broker that has not reported for this long has no share any more: three times the interval.
const FORGET_AFTER: Duration = Duration::from_secs(15);

/// Part of a rate that a broker may always begin with.
const LEAST: f64 = 0.02;

/// A broker that uses nearly all of its share gets so much more, at the cost of all: so busy brokers end up with equal shares.
const GROWTH: f64 = 0.05;

/// Of publishing and of delivery, each a part of the group's rate.
pub type Parts = [f64; 2];

/// The brokers' last reports. The leader keeps them.
#[derive(Debug, Default)]
pub struct Shares {
    by_group: HashMap<String, HashMap<String, Told>>,
}

#[derive(Clone, Copy, Debug)]
struct Told {
    at: Duration,
    weights: Parts,
    shares: Parts,
}

impl Shares {
    /// Notes which part of each group's rate a broker uses, and gives the parts that it may use from now on.
    pub fn tell(
        &mut self,
        now: Duration,
        broker: &str,
        used: BTreeMap<String, Parts>,
    ) -> BTreeMap<String, Parts> {
        for brokers in self.by_group.values_mut() {
            brokers.retain(|_, told| now.saturating_sub(told.at) < FORGET_AFTER);
        }
        self.by_group.retain(|_, brokers| !brokers.is_empty());
        let share = |(group, parts): (String, Parts)| {
            let brokers = self.by_group.entry(group.clone()).or_default();
            let had = brokers.get(broker).map_or([1.0; 2], |told| told.shares);
            let weight = |kind: usize| {
                let growth = if parts[kind] >= 0.9 * had[kind] { GROWTH } else { 0.0 };
                parts[kind].clamp(LEAST, 1.0) + growth
            };
            let weights = [weight(0), weight(1)];
            brokers.insert(broker.to_owned(), Told { at: now, weights, shares: had });
            let total = |kind: usize| brokers.values().map(|told| told.weights[kind]).sum::<f64>();
            let shares = [weights[0] / total(0), weights[1] / total(1)];
            brokers.insert(broker.to_owned(), Told { at: now, weights, shares });
            (group, shares)
        };
        used.into_iter().map(share).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_rate_goes_where_it_is_used_and_is_never_given_twice() {
        let (mut shares, mut now) = (Shares::default(), Duration::ZERO);
        let mut allowed = HashMap::from([("a", 1.0_f64), ("b", 1.0), ("c", 1.0)]);
        // As parts of the rate: b wants little at first, the others as much as they can get.
        let mut run = |of_b: f64| {
            for _ in 0..50 {
                now += SECOND * 5;
                for (broker, wanted) in [("a", 2.0), ("b", of_b), ("c", 5.0)] {
                    let used = BTreeMap::from([("g".to_owned(), [allowed[broker].min(wanted), 0.0])]);
                    allowed.insert(broker, shares.tell(now, broker, used)["g"][0]);
                }
            }
            let given: f64 = allowed.values().sum();
            assert!((0.95..1.05).contains(&given), "{allowed:?}");
            ["a", "b", "c"].map(|broker| allowed[broker])
        };
        let [a, b, c] = run(0.1);
        assert!(a > 0.38 && b >= 0.09 && c > 0.38, "{a} {b} {c}");
        let [a, b, c] = run(3.0);
        assert!([a, b, c].iter().all(|share| (0.3..0.37).contains(share)), "{a} {b} {c}");
    }

    #[test]
    fn who_is_alone_or_left_has_all_of_it() {
        let mut shares = Shares::default();
        let used = || BTreeMap::from([("g".to_owned(), [0.0, 0.5])]);
        assert_eq!(shares.tell(SECOND, "a", used())["g"], [1.0, 1.0]);
        assert_eq!(shares.tell(SECOND, "b", used())["g"], [0.5, 0.5]);
        assert_eq!(shares.tell(SECOND * 20, "b", used())["g"], [1.0, 1.0]);
        assert!(shares.tell(SECOND * 20, "b", BTreeMap::new()).is_empty());
    }
}
