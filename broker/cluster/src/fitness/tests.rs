//! Tests the decisions about fitness, without a network.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use magnetar_broker_metadata::namespace::{PoolChoice, PoolChoices};
use magnetar_common::bookie_check::CheckReply;
use magnetar_common::pools::PoolName;
use magnetar_ledger::Reach;

use super::checks::has_enough_bookies;
use super::judge::{Failures, GRACE, Judge, METADATA_GRACE, Observations, PROBATION, VIEW_AGE_MAX};
use super::needs::{Running, bookie_pools};
use super::witnesses::{Statement, Verdict, verdict};
use super::{Condition, Lack, Ranking, Stance};

const LEASE: Duration = Duration::from_secs(3);
const SECOND: Duration = Duration::from_secs(1);
const START: Duration = Duration::from_secs(100);

/// A broker whose bookies are checked once a second, beside one other broker.
struct Broker {
    judge: Judge,
    seen: Observations,
    now: Duration,
    bookie_pools: BTreeSet<PoolName>,
}

impl Broker {
    fn new() -> Self {
        let seen = Observations { has_lease: true, synced_at: START, ..Observations::default() };
        Broker {
            judge: Judge::new(Duration::ZERO, LEASE),
            seen,
            now: START,
            bookie_pools: pools(&["default"]),
        }
    }

    fn decide(&mut self, other: &Condition) -> Stance {
        let mut own = self.judge.condition(self.now, &self.seen);
        own.bookie_pools.clone_from(&self.bookie_pools);
        let ranking = ranking(&[Some(own.clone()), Some(other.clone())]);
        self.judge.stance(self.now, &self.seen, &own, ranking.rank("0"), ranking.best_for("0"))
    }

    /// Returns the stance after each second.
    fn run(&mut self, time: Duration, has_bookies: bool, other: &Condition) -> Vec<Stance> {
        let second = |_| {
            self.now += SECOND;
            self.seen.synced_at = self.now;
            self.seen.bookies = Failures::after(self.seen.bookies, self.now, has_bookies);
            self.decide(other)
        };
        (0..time.as_secs()).map(second).collect()
    }
}

fn ranking(conditions: &[Option<Condition>]) -> Ranking {
    let numbered =
        conditions.iter().enumerate().map(|(number, condition)| (number.to_string(), condition.clone()));
    Ranking::new(BTreeMap::from_iter(numbered))
}

fn pool(name: &str) -> PoolName {
    name.parse().expect("a pool name")
}

fn pools(names: &[&str]) -> BTreeSet<PoolName> {
    names.iter().copied().map(pool).collect()
}

fn only_serves(stances: &[Stance]) -> bool {
    stances.iter().all(|stance| *stance == Stance::Serving)
}

fn with_services(services: &[&str], used: &[&str]) -> Option<Condition> {
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    Some(Condition { services: names(services), used_services: names(used), ..Condition::default() })
}

#[test]
fn a_broker_without_bookies_steps_aside_after_the_grace_period() {
    let fit = &Condition::default();
    let mut broker = Broker::new();
    assert!(only_serves(&broker.run(GRACE, false, fit)));
    assert_eq!(broker.run(SECOND, false, fit), [Stance::Relaying]);
    assert!(only_serves(&broker.run(PROBATION, true, fit)));
    assert!(only_serves(&broker.run(GRACE, false, fit)));
}

#[test]
fn a_broker_without_bookies_steps_aside_only_for_one_that_reaches_the_same_pools() {
    let cases: [(&[&str], bool); 3] =
        [(&["default"], false), (&["gold"], true), (&["default", "gold"], true)];
    for (reached, steps_aside) in cases {
        let other = &Condition { bookie_pools: pools(reached), ..Condition::default() };
        let mut broker = Broker { bookie_pools: pools(&["gold"]), ..Broker::new() };
        let mut stances = Vec::new();
        for has_bookies in [false, true, false, true] {
            stances.extend(broker.run(2 * GRACE, has_bookies, other));
        }
        assert_eq!(only_serves(&stances), !steps_aside, "{reached:?}: {stances:?}");
    }
}

#[test]
fn a_broker_needs_only_the_bookie_pools_of_the_namespaces_that_its_pool_serves() {
    let mut choices = PoolChoices::default();
    for (namespace, brokers, bookies) in [
        ("pulsar/system", "default", "default"),
        ("bank/ledger", "default", "vault"),
        ("shop/orders", "gold", "gold"),
    ] {
        let choice = PoolChoice { brokers: Some(pool(brokers)), bookies: Some(pool(bookies)) };
        choices.namespaces.insert(namespace.to_owned(), choice);
    }
    let needs = |own: &str, brokers: &[&str]| {
        let running = Running { brokers: pools(brokers), bookies: pools(&["default", "gold", "idle"]) };
        bookie_pools(&pool(own), &choices, &running)
    };
    assert_eq!(needs("default", &["default", "gold"]), pools(&["default", "vault"]));
    assert_eq!(needs("gold", &["default", "gold"]), pools(&["gold"]));
    assert_eq!(needs("gold", &["gold"]), pools(&["default", "gold"]));
    assert_eq!(needs("idle", &["default", "idle"]), pools(&["idle"]));
    assert_eq!(needs("new", &["default", "new"]), pools(&["default"]));
}

#[test]
fn a_broker_whose_link_flaps_stands_aside_until_its_probation_ends() {
    let fit = &Condition::default();
    let mut broker = Broker::new();
    for has_bookies in [false, true, false, true] {
        assert!(only_serves(&broker.run(SECOND, has_bookies, fit)));
    }
    broker.run(GRACE, true, fit);
    for has_bookies in [true, false, true] {
        assert_eq!(broker.run(SECOND, has_bookies, fit), [Stance::Relaying]);
    }
    assert_eq!(broker.run(PROBATION, true, fit).last(), Some(&Stance::Serving));
}

#[test]
fn a_broker_on_probation_does_not_step_aside_for_a_fault_of_all() {
    let fit = &Condition::default();
    let lacking = &Condition { lacks_bookies: true, is_recovering: true, ..Condition::default() };
    let mut broker = Broker::new();
    let mut stances = broker.run(SECOND, false, fit);
    stances.extend(broker.run(8 * SECOND, true, fit));
    stances.extend(broker.run(GRACE, false, fit));
    stances.extend(broker.run(PROBATION, false, lacking));
    assert!(only_serves(&stances), "{stances:?}");
}

#[test]
fn a_broker_of_an_earlier_release_is_no_reason_to_step_aside() {
    let ranking = ranking(&[Some(Condition { lacks_bookies: true, ..Condition::default() }), None]);
    assert!(!ranking.best_for("0").can_do_more_than(ranking.rank("0")));
}

#[test]
fn a_repeated_fault_of_all_moves_nothing_whoever_notices_it_first() {
    let lacking = &Condition { lacks_bookies: true, is_recovering: true, ..Condition::default() };
    let recovering = &Condition { is_recovering: true, ..Condition::default() };
    let mut broker = Broker::new();
    let mut stances = broker.run(GRACE, false, &Condition::default());
    for _ in 0..3 {
        stances.extend(broker.run(10 * SECOND, false, lacking));
        stances.extend(broker.run(GRACE, false, recovering));
        stances.extend(broker.run(5 * SECOND, true, recovering));
        stances.extend(broker.run(GRACE, false, recovering));
    }
    assert!(only_serves(&stances), "{stances:?}");
}

#[test]
fn a_broker_without_the_store_closes_only_if_it_is_overtaken_and_can_be_replaced() {
    let fit = &Condition::default();
    for (has_lease, has_announced_old_view, is_overtaken, expected) in [
        (false, false, false, Stance::Serving),
        (false, false, true, Stance::Closed),
        (true, false, true, Stance::Serving),
        (true, true, true, Stance::Closed),
    ] {
        let mut broker = Broker::new();
        broker.now += VIEW_AGE_MAX + SECOND;
        let overtaken_since = is_overtaken.then_some(broker.now);
        broker.seen = Observations { has_lease, has_announced_old_view, overtaken_since, ..broker.seen };
        assert_eq!(broker.decide(fit), Stance::Serving);
        broker.now += METADATA_GRACE;
        assert_eq!(broker.decide(fit), expected, "{:?}", broker.seen);
    }
}

#[test]
fn silent_brokers_count_only_once_they_have_outlived_their_leases() {
    let mut broker = Broker::new();
    broker.seen.brokers = Some(Failures { first: START, last: START + 10 * LEASE });
    assert!(only_serves(&broker.run(LEASE + GRACE, true, &Condition::default())));
    assert_eq!(broker.run(10 * SECOND, true, &Condition::default()).last(), Some(&Stance::Closed));
}

#[test]
fn an_outage_of_all_is_assumed_only_if_all_brokers_or_all_bookies_confirm_it() {
    use CheckReply::{AnotherBroker, NoOtherBroker};
    use Statement::{HadStore, NoStore, Unreachable};
    use Verdict::{OutageOfAll, Overtaken, Undecided};
    let cases: [(&[Statement], &[CheckReply], bool, Verdict); 10] = [
        (&[NoStore, NoStore], &[], false, OutageOfAll),
        (&[NoStore, HadStore], &[NoOtherBroker; 3], true, Overtaken),
        (&[Unreachable], &[NoOtherBroker; 3], false, OutageOfAll),
        (&[Unreachable], &[NoOtherBroker; 2], false, Undecided),
        (&[Unreachable], &[NoOtherBroker], false, Overtaken),
        (&[Unreachable, NoStore], &[], false, Overtaken),
        (&[Unreachable, NoStore], &[AnotherBroker; 3], true, Overtaken),
        (&[], &[], false, OutageOfAll),
        (&[], &[AnotherBroker], false, Overtaken),
        (&[NoStore], &[AnotherBroker], true, OutageOfAll),
    ];
    for (brokers, bookies, has_lease, expected) in cases {
        assert_eq!(verdict(brokers, bookies, 3, has_lease), expected, "{brokers:?} {bookies:?} {has_lease}");
    }
}

#[test]
fn a_service_is_needed_once_it_is_used_or_half_of_the_brokers_have_it() {
    let without = with_services(&[], &[]);
    let lacks = |first: Option<Condition>, others: usize| {
        ranking(&[vec![first], vec![without.clone(); others]].concat()).lacks("1")
    };
    let kafka = vec![Lack::Service("kafka".into())];
    assert_eq!(lacks(with_services(&["kafka"], &[]), 2), []);
    assert_eq!(lacks(with_services(&["kafka"], &["kafka"]), 2), kafka);
    assert_eq!(lacks(with_services(&["kafka"], &[]), 1), kafka);
}

#[test]
fn load_is_balanced_among_fit_brokers_and_those_of_earlier_releases() {
    let lacking = Some(Condition { lacks_bookies: true, ..Condition::default() });
    let conditions = [with_services(&["kafka"], &["kafka"]), None, with_services(&[], &[]), lacking.clone()];
    assert_eq!(Vec::from_iter(ranking(&conditions).fittest_of(&["0", "1", "2", "3"])), ["0", "1"]);
    assert!(ranking(&[lacking.clone(), lacking]).fittest_of(&["0", "1"]).is_empty());
}

#[test]
fn a_broker_needs_the_bookies_for_a_new_ledger_and_for_a_recovery_as_far_as_they_are_registered() {
    for (writable, asked, responded, expected) in [
        (4, 4, 3, true),
        (3, 3, 2, false),
        (2, 2, 2, true),
        (6, 6, 4, false),
        (100, 8, 3, true),
        (0, 0, 0, true),
    ] {
        let reach = Reach { writable, asked, responded };
        assert_eq!(has_enough_bookies(reach, 3, 2), expected, "{reach:?}");
    }
}
