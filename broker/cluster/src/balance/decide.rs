//! Decides, one round at a time, which bundles the leader moves from overloaded to underloaded brokers and
//! which bundles it splits.
//!
//! The input is load reports and the time, and the output is actions. Moving a bundle briefly interrupts its
//! topics, so moves are restricted: a broker must be overloaded or underloaded for several rounds, a move must clearly
//! reduce the load of the busier of the two brokers, a moved bundle has a cooldown, and the number of actions
//! per minute is capped.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use super::load::bundle_load;
use super::record::{BrokerRecord, BundleStats};

/// The thresholds at which the leader moves and splits bundles.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Limits {
    /// The multiple of the mean load above which a broker is overloaded. `busy_excess` must be exceeded too.
    pub busy_ratio: f64,
    /// Minimum amount by which an overloaded broker's load exceeds the mean. It prevents moves when the loads
    /// are small, such as a few unused bundles.
    pub busy_excess: f64,
    /// Number of consecutive rounds for which a broker must be overloaded before bundles are moved off it.
    pub busy_rounds: u32,
    /// Minimum load reduction that a move must achieve on the busier of the two brokers. It is a fraction of
    /// the difference between their loads, or of the source's largest bundle if that is smaller. The second
    /// case allows moves when a broker has many equally small bundles.
    pub gain_min: f64,
    /// Maximum number of moves and splits in any minute.
    pub actions_per_minute: usize,
    /// Cooldown after a bundle is moved or split, during which it is not moved or split again.
    pub rest: Duration,
    /// The load above which a bundle is split.
    pub split_load: f64,
    /// Number of loaded topics above which a bundle is split.
    pub split_topics: u64,
    /// Number of producers and consumers above which a bundle is split.
    pub split_sessions: u64,
    /// Number of bundles on a broker at which its bundles stop being split.
    pub bundles_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            busy_ratio: 1.25,
            busy_excess: 2.0,
            busy_rounds: 3,
            gain_min: 0.1,
            actions_per_minute: 10,
            rest: Duration::from_secs(120),
            split_load: 60.0,
            split_topics: 1_000,
            split_sessions: 5_000,
            bundles_max: 512,
        }
    }
}

/// A balancing action, which the bundle's current owner executes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    Move { bundle: String, from: String, to: String },
    Split { bundle: String, owner: String },
}

/// A snapshot of the cluster's load: the statistics of each bundle, by broker id and bundle name.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct View {
    pub brokers: BTreeMap<String, BTreeMap<String, BundleStats>>,
}

impl View {
    /// Builds a view from the brokers' latest load reports.
    pub fn of<'a>(records: impl IntoIterator<Item = &'a BrokerRecord>) -> Self {
        let bundles = |record: &BrokerRecord| {
            let stats = |name: &String| record.last_stats.get(name).cloned().unwrap_or_default();
            record.bundles.iter().map(|name| (name.clone(), stats(name))).collect()
        };
        let brokers = records.into_iter().map(|record| (record.broker_id.clone(), bundles(record)));
        View { brokers: brokers.collect() }
    }
}

/// The load balancer. It tracks its recent decisions to enforce cooldowns and the action rate limit.
#[derive(Debug, Default)]
pub struct Balancer {
    limits: Limits,
    /// The times of the actions that were decided in the last minute.
    actions: VecDeque<Duration>,
    /// The bundles in cooldown, each with the time of its last move or split.
    cooling_down: HashMap<String, Duration>,
    /// Number of consecutive rounds in which each broker was overloaded.
    busy: BTreeMap<String, u32>,
    /// Number of consecutive rounds in which each broker was underloaded.
    idle: BTreeMap<String, u32>,
}

/// The fraction of the mean load below which a broker is underloaded, as a new one is. It then gets bundles although
/// no broker is overloaded.
const IDLE_RATIO: f64 = 0.5;

const MINUTE: Duration = Duration::from_secs(60);

impl Balancer {
    pub fn new(limits: Limits) -> Self {
        Balancer { limits, ..Balancer::default() }
    }

    /// Runs one balancing round and returns the actions to execute. `may(bundle, broker)` returns whether the
    /// broker is allowed to serve the bundle.
    pub fn decide(&mut self, now: Duration, view: &View, may: impl Fn(&str, &str) -> bool) -> Vec<Action> {
        self.actions.retain(|at| now.saturating_sub(*at) < MINUTE);
        self.cooling_down.retain(|_, at| now.saturating_sub(*at) < self.limits.rest);
        let mut actions = self.splits(now, view);
        let mut loads = Loads::of(view);
        let mean = loads.mean();
        let line = (mean * self.limits.busy_ratio).max(mean + self.limits.busy_excess);
        count_rounds(&mut self.busy, &loads, |load| load > line);
        count_rounds(&mut self.idle, &loads, |load| load < mean * IDLE_RATIO);
        while self.is_below_action_limit() {
            let is_due = |rounds: &BTreeMap<String, u32>, broker: &str| {
                rounds.get(broker).is_some_and(|rounds| *rounds >= self.limits.busy_rounds)
            };
            let is_busy = |broker: &str, load| load > line && is_due(&self.busy, broker);
            let is_idle = |broker: &str, load| load < mean * IDLE_RATIO && is_due(&self.idle, broker);
            let action = self
                .best_move(&loads, view, is_busy, |_, load| load < mean, &may)
                .or_else(|| self.best_move(&loads, view, |_, load| load > mean, is_idle, &may));
            let Some(action) = action else { break };
            if let Action::Move { bundle, from, to } = &action {
                loads.shift(view, bundle, from, to);
                self.record_action(now, bundle);
            }
            actions.push(action);
        }
        actions
    }

    fn is_below_action_limit(&self) -> bool {
        self.actions.len() < self.limits.actions_per_minute
    }

    fn record_action(&mut self, now: Duration, bundle: &str) {
        self.actions.push_back(now);
        self.cooling_down.insert(bundle.to_owned(), now);
    }

    /// Returns the next move, if one is worthwhile. It prefers the busiest source and the least loaded destination,
    /// and picks the bundle that evens out their loads best. The two predicates take a broker and its load.
    fn best_move(
        &self,
        loads: &Loads,
        view: &View,
        is_source: impl Fn(&str, f64) -> bool,
        is_destination: impl Fn(&str, f64) -> bool,
        may: &impl Fn(&str, &str) -> bool,
    ) -> Option<Action> {
        let mut from: Vec<&String> =
            loads.0.keys().filter(|broker| is_source(broker, loads.0[*broker])).collect();
        from.sort_by(|a, b| loads.0[*b].total_cmp(&loads.0[*a]));
        let mut to: Vec<&String> =
            loads.0.keys().filter(|broker| is_destination(broker, loads.0[*broker])).collect();
        to.sort_by(|a, b| loads.0[*a].total_cmp(&loads.0[*b]));
        for from in from {
            let largest = view.brokers[from].values().map(bundle_load).fold(0.0, f64::max);
            for to in &to {
                let busy = loads.0[from];
                let idle = loads.0[*to];
                // The best bundle is the one whose move makes the two brokers' loads equal.
                let worth = |load: f64| (load).min(busy - idle - load) / (busy - idle).min(largest);
                let best = view.brokers[from]
                    .iter()
                    .filter(|(bundle, _)| !self.cooling_down.contains_key(*bundle) && may(bundle, to))
                    .filter(|(bundle, _)| !loads.was_moved(from, bundle))
                    .map(|(bundle, stats)| (worth(bundle_load(stats)), bundle))
                    .filter(|(worth, _)| *worth >= self.limits.gain_min)
                    .max_by(|a, b| a.0.total_cmp(&b.0).then_with(|| b.1.cmp(a.1)));
                if let Some((_, bundle)) = best {
                    return Some(Action::Move {
                        bundle: bundle.clone(),
                        from: from.clone(),
                        to: (*to).clone(),
                    });
                }
            }
        }
        None
    }

    /// Returns at most one split per round, because its effect shows only in the next load reports.
    fn splits(&mut self, now: Duration, view: &View) -> Vec<Action> {
        let limits = self.limits;
        let too_big = |stats: &BundleStats| {
            // A bundle with a single topic cannot be split.
            stats.topics >= 2
                && (bundle_load(stats) > limits.split_load
                    || stats.topics > limits.split_topics
                    || stats.producer_count + stats.consumer_count > limits.split_sessions)
        };
        let candidates = view.brokers.iter().filter(|(_, bundles)| bundles.len() < limits.bundles_max);
        let biggest = candidates
            .flat_map(|(owner, bundles)| bundles.iter().map(move |(bundle, stats)| (owner, bundle, stats)))
            .filter(|(_, bundle, stats)| too_big(stats) && !self.cooling_down.contains_key(*bundle))
            .max_by(|a, b| bundle_load(a.2).total_cmp(&bundle_load(b.2)));
        let Some((owner, bundle, _)) = biggest.filter(|_| self.is_below_action_limit()) else {
            return Vec::new();
        };
        let action = Action::Split { bundle: bundle.clone(), owner: owner.clone() };
        self.record_action(now, &bundle.clone());
        vec![action]
    }
}

/// Counts, for each broker, the consecutive rounds in which its load has met a condition.
fn count_rounds(counts: &mut BTreeMap<String, u32>, loads: &Loads, is_met: impl Fn(f64) -> bool) {
    counts.retain(|broker, _| loads.0.contains_key(broker));
    for (broker, load) in &loads.0 {
        let rounds = counts.entry(broker.clone()).or_default();
        *rounds = if is_met(*load) { rounds.saturating_add(1) } else { 0 };
    }
}

/// The projected load of each broker after the moves decided so far, and those moves as (source broker,
/// bundle) pairs.
struct Loads(BTreeMap<String, f64>, Vec<(String, String)>);

impl Loads {
    fn of(view: &View) -> Self {
        let sum = |bundles: &BTreeMap<String, BundleStats>| bundles.values().map(bundle_load).sum();
        Loads(view.brokers.iter().map(|(id, bundles)| (id.clone(), sum(bundles))).collect(), Vec::new())
    }

    fn mean(&self) -> f64 {
        self.0.values().sum::<f64>() / self.0.len().max(1) as f64
    }

    fn was_moved(&self, from: &str, bundle: &str) -> bool {
        self.1.iter().any(|(broker, moved)| broker == from && moved == bundle)
    }

    fn shift(&mut self, view: &View, bundle: &str, from: &str, to: &str) {
        let load = bundle_load(&view.brokers[from][bundle]);
        for (broker, change) in [(from, -load), (to, load)] {
            if let Some(sum) = self.0.get_mut(broker) {
                *sum += change;
            }
        }
        self.1.push((from.to_owned(), bundle.to_owned()));
    }
}
