//! Divides each resource group's rate limits among the brokers that serve its topics, in proportion to their
//! usage.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

/// Time without a report after which a broker loses its share. It is three times the reporting interval.
const REPORT_TTL: Duration = Duration::from_secs(15);

/// Minimum weight of a broker, as a fraction of the rate, so that an idle broker can always start sending.
const WEIGHT_MIN: f64 = 0.02;

/// Extra weight for a broker that uses nearly all of its share. It comes at the cost of all brokers, so busy
/// brokers converge on equal shares.
const SATURATION_BONUS: f64 = 0.05;

/// Fractions of a resource group's rate limits: the publish rate first, then the dispatch rate.
pub type Parts = [f64; 2];

/// The leader's table of each broker's latest usage of each resource group.
#[derive(Debug, Default)]
pub struct Shares {
    by_group: HashMap<String, HashMap<String, UsageReport>>,
}

#[derive(Clone, Copy, Debug)]
struct UsageReport {
    at: Duration,
    weights: Parts,
    shares: Parts,
}

impl Shares {
    /// Records the fraction of each group's rates that a broker uses, and returns the fractions that it may
    /// use from now on.
    pub fn tell(
        &mut self,
        now: Duration,
        broker: &str,
        used: BTreeMap<String, Parts>,
    ) -> BTreeMap<String, Parts> {
        for brokers in self.by_group.values_mut() {
            brokers.retain(|_, report| now.saturating_sub(report.at) < REPORT_TTL);
        }
        self.by_group.retain(|_, brokers| !brokers.is_empty());
        let share = |(group, parts): (String, Parts)| {
            let brokers = self.by_group.entry(group.clone()).or_default();
            let had = brokers.get(broker).map_or([1.0; 2], |report| report.shares);
            let weight = |kind: usize| {
                let growth = if parts[kind] >= 0.9 * had[kind] { SATURATION_BONUS } else { 0.0 };
                parts[kind].clamp(WEIGHT_MIN, 1.0) + growth
            };
            let weights = [weight(0), weight(1)];
            brokers.insert(broker.to_owned(), UsageReport { at: now, weights, shares: had });
            let total = |kind: usize| brokers.values().map(|report| report.weights[kind]).sum::<f64>();
            let shares = [weights[0] / total(0), weights[1] / total(1)];
            brokers.insert(broker.to_owned(), UsageReport { at: now, weights, shares });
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
        let mut shares = Shares::default();
        let mut now = Duration::ZERO;
        let mut allowed = HashMap::from([("a", 1.0_f64), ("b", 1.0), ("c", 1.0)]);
        // Demand is a fraction of the rate. Broker b needs little at first, and the others use as much as
        // they are allowed.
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
    fn the_only_remaining_broker_gets_the_whole_rate() {
        let mut shares = Shares::default();
        let used = || BTreeMap::from([("g".to_owned(), [0.0, 0.5])]);
        assert_eq!(shares.tell(SECOND, "a", used())["g"], [1.0, 1.0]);
        assert_eq!(shares.tell(SECOND, "b", used())["g"], [0.5, 0.5]);
        assert_eq!(shares.tell(SECOND * 20, "b", used())["g"], [1.0, 1.0]);
        assert!(shares.tell(SECOND * 20, "b", BTreeMap::new()).is_empty());
    }
}
