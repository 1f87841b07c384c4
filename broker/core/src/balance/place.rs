//! Chooses the broker for a bundle without an owner.

use std::collections::HashMap;
use std::time::Duration;

use super::load::BUNDLE_LOAD;
use super::record::BrokerRecord;

/// For this long an assignment counts although no report shows it: longer than a report takes.
const RECENT: Duration = Duration::from_secs(15);
/// Assignments remembered.
const RECENT_MAX: usize = 100_000;

/// A broker that could take a bundle.
#[derive(Clone, Debug, PartialEq)]
pub struct Candidate {
    pub id: String,
    /// As it reported.
    pub load: f64,
}

impl From<&BrokerRecord> for Candidate {
    fn from(record: &BrokerRecord) -> Self {
        Candidate { id: record.broker_id.clone(), load: record.load() }
    }
}

#[derive(Debug)]
struct Assigned {
    broker: String,
    at: Duration,
    /// What the bundle is expected to cost there.
    load: f64,
}

/// Remembers what was assigned lately, because reports lag behind.
#[derive(Debug, Default)]
pub struct Placement {
    recent: HashMap<String, Assigned>,
}

impl Placement {
    /// The least loaded broker. Asked again soon about the same bundle, the same one: two lookups at a time must not send
    /// clients to two brokers. `load`: what the bundle is expected to cost.
    pub fn pick(
        &mut self,
        now: Duration,
        bundle: &str,
        load: f64,
        candidates: &[Candidate],
    ) -> Option<String> {
        self.recent.retain(|_, assigned| now.saturating_sub(assigned.at) < RECENT);
        if let Some(Assigned { broker, .. }) = self.recent.get(bundle)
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
        if self.recent.len() < RECENT_MAX {
            self.recent.insert(bundle.to_owned(), Assigned { broker: least.clone(), at: now, load });
        }
        Some(least)
    }

    /// Bundles that were assigned lately, with their brokers.
    pub fn recent(&self, now: Duration) -> impl Iterator<Item = (&str, &str)> {
        let recent = self.recent.iter().filter(move |(_, assigned)| now.saturating_sub(assigned.at) < RECENT);
        recent.map(|(bundle, assigned)| (bundle.as_str(), assigned.broker.as_str()))
    }

    /// The broker that was picked did not take it.
    pub fn forget(&mut self, bundle: &str) {
        self.recent.remove(bundle);
    }

    /// The bundle is meant for this broker.
    pub fn intend(&mut self, now: Duration, bundle: &str, broker: &str) {
        let assigned = Assigned { broker: broker.to_owned(), at: now, load: BUNDLE_LOAD };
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
        let (mut placement, brokers) = (Placement::default(), brokers(&[0.0, 0.0, 0.0]));
        let mut counts: HashMap<String, usize> = HashMap::new();
        for bundle in 0..30 {
            let picked =
                placement.pick(Duration::ZERO, &bundle.to_string(), BUNDLE_LOAD, &brokers).expect("a broker");
            *counts.entry(picked).or_default() += 1;
        }
        assert!(counts.len() == 3 && counts.values().all(|count| *count == 10), "{counts:?}");
    }

    #[test]
    fn a_bundle_of_which_much_is_expected_has_its_broker_for_itself() {
        let (mut placement, brokers) = (Placement::default(), brokers(&[0.0, 0.0]));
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
