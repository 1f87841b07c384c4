//! Chooses a broker for a bundle that has no owner.

use std::collections::HashMap;
use std::time::Duration;

use super::load::BUNDLE_LOAD;
use super::record::BrokerRecord;

/// How long an assignment counts towards a broker's load. It is longer than the delay until a load report
/// includes the bundle.
const ASSIGNMENT_TTL: Duration = Duration::from_secs(15);
/// Maximum number of recent assignments that are tracked.
const ASSIGNMENTS_MAX: usize = 100_000;

/// A broker that a bundle could be assigned to.
#[derive(Clone, Debug, PartialEq)]
pub struct Candidate {
    pub id: String,
    /// The load that the broker last reported.
    pub load: f64,
}

impl From<&BrokerRecord> for Candidate {
    fn from(record: &BrokerRecord) -> Self {
        Candidate { id: record.broker_id.clone(), load: record.load() }
    }
}

#[derive(Debug)]
struct Assignment {
    broker: String,
    at: Duration,
    /// The load that the bundle is expected to add to the broker.
    load: f64,
}

/// Assigns bundles to brokers. It tracks recent assignments, because load reports lag behind them.
#[derive(Debug, Default)]
pub struct Placement {
    recent: HashMap<String, Assignment>,
}

impl Placement {
    /// Returns the least loaded candidate for a bundle whose expected load is `load`. Repeated calls for the
    /// same bundle within a short time return the same broker, so that concurrent lookups do not send clients
    /// to different brokers.
    pub fn pick(
        &mut self,
        now: Duration,
        bundle: &str,
        load: f64,
        candidates: &[Candidate],
    ) -> Option<String> {
        self.recent.retain(|_, assigned| now.saturating_sub(assigned.at) < ASSIGNMENT_TTL);
        if let Some(Assignment { broker, .. }) = self.recent.get(bundle)
            && candidates.iter().any(|candidate| candidate.id == *broker)
        {
            return Some(broker.clone());
        }
        let mut assigned: HashMap<&str, f64> = HashMap::new();
        for recent in self.recent.values() {
            *assigned.entry(&recent.broker).or_default() += recent.load;
        }
        let cost = |candidate: &Candidate| {
            candidate.load + assigned.get(candidate.id.as_str()).copied().unwrap_or_default()
        };
        let least =
            candidates.iter().min_by(|a, b| cost(a).total_cmp(&cost(b)).then_with(|| a.id.cmp(&b.id)))?;
        let least = least.id.clone();
        if self.recent.len() < ASSIGNMENTS_MAX {
            self.recent.insert(bundle.to_owned(), Assignment { broker: least.clone(), at: now, load });
        }
        Some(least)
    }

    /// Returns the recently assigned bundles, each with its broker.
    pub fn recent(&self, now: Duration) -> impl Iterator<Item = (&str, &str)> {
        let recent =
            self.recent.iter().filter(move |(_, assigned)| now.saturating_sub(assigned.at) < ASSIGNMENT_TTL);
        recent.map(|(bundle, assigned)| (bundle.as_str(), assigned.broker.as_str()))
    }

    /// Removes a bundle's assignment after the chosen broker failed to take the bundle.
    pub fn forget(&mut self, bundle: &str) {
        self.recent.remove(bundle);
    }

    /// Assigns the bundle to this broker, so that the next [`Self::pick`] returns that broker.
    pub fn intend(&mut self, now: Duration, bundle: &str, broker: &str) {
        let assigned = Assignment { broker: broker.to_owned(), at: now, load: BUNDLE_LOAD };
        self.recent.insert(bundle.to_owned(), assigned);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn brokers(loads: &[f64]) -> Vec<Candidate> {
        loads
            .iter()
            .enumerate()
            .map(|(index, load)| Candidate { id: format!("b{index}"), load: *load })
            .collect()
    }

    #[test]
    fn bundles_spread_before_any_report_shows_them() {
        let mut placement = Placement::default();
        let brokers = brokers(&[0.0, 0.0, 0.0]);
        let mut counts: HashMap<String, usize> = HashMap::new();
        for bundle in 0..30 {
            let picked =
                placement.pick(Duration::ZERO, &bundle.to_string(), BUNDLE_LOAD, &brokers).expect("a broker");
            *counts.entry(picked).or_default() += 1;
        }
        assert!(counts.len() == 3 && counts.values().all(|count| *count == 10), "{counts:?}");
    }

    #[test]
    fn a_bundle_with_a_high_expected_load_gets_a_broker_to_itself() {
        let mut placement = Placement::default();
        let brokers = brokers(&[0.0, 0.0]);
        let mut pick = |bundle: &str, load| placement.pick(Duration::ZERO, bundle, load, &brokers);
        assert_eq!(pick("heavy", 10.0).as_deref(), Some("b0"));
        let others = ["1", "2", "3", "4", "5"].map(|bundle| pick(bundle, BUNDLE_LOAD));
        assert!(others.iter().all(|broker| broker.as_deref() == Some("b1")), "{others:?}");
    }

    #[test]
    fn a_bundle_goes_to_one_broker_however_often_it_is_asked_for() {
        let mut placement = Placement::default();
        let first = placement.pick(Duration::ZERO, "x", BUNDLE_LOAD, &brokers(&[5.0, 1.0]));
        assert_eq!(first.as_deref(), Some("b1"));
        assert_eq!(placement.pick(Duration::from_secs(1), "x", BUNDLE_LOAD, &brokers(&[0.0, 9.0])), first);
        assert_eq!(
            placement.pick(Duration::from_secs(1), "x", BUNDLE_LOAD, &brokers(&[9.0])).as_deref(),
            Some("b0")
        );
        assert_eq!(placement.pick(Duration::from_secs(60), "x", BUNDLE_LOAD, &[]), None);
    }
}
