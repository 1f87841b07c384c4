//! Tests the properties that hold for every balancing decision, whatever the brokers report.

use std::collections::BTreeMap;
use std::time::Duration;

use magnetar_common::clock::{Clock, SystemClock};
use proptest::prelude::*;

use super::decide::{Action, Balancer, Limits, View};
use super::load::bundle_load;
use super::record::BundleStats;
use super::{Candidate, Placement};

const ROUND: Duration = Duration::from_secs(10);

fn stats(messages: f64) -> BundleStats {
    BundleStats { msg_rate_in: messages, topics: 1, ..BundleStats::default() }
}

fn view(brokers: &[&[f64]]) -> View {
    let mut number = 0;
    let mut bundles = |loads: &&[f64]| {
        let bundle = |load: &f64| {
            number += 1;
            (format!("t/n/{number}"), stats(*load))
        };
        loads.iter().map(bundle).collect::<BTreeMap<_, _>>()
    };
    let brokers = brokers.iter().enumerate();
    View { brokers: brokers.map(|(index, loads)| (format!("b{index}"), bundles(loads))).collect() }
}

fn sum(view: &View, broker: &str) -> f64 {
    view.brokers[broker].values().map(bundle_load).sum()
}

/// Applies an action to the view, as the brokers' next reports would show it.
fn apply_action(view: &mut View, action: &Action) {
    match action {
        Action::Move { bundle, from, to } => {
            let stats = view.brokers.get_mut(from).and_then(|bundles| bundles.remove(bundle));
            let stats = stats.expect("the source broker owns the bundle");
            view.brokers.get_mut(to).expect("the destination broker exists").insert(bundle.clone(), stats);
        }
        Action::Split { bundle, owner } => {
            let bundles = view.brokers.get_mut(owner).expect("the owner exists");
            let whole = bundles.remove(bundle).expect("the owner has the bundle");
            let half = BundleStats {
                msg_rate_in: whole.msg_rate_in / 2.0,
                topics: whole.topics / 2,
                producer_count: whole.producer_count / 2,
                ..whole
            };
            bundles.insert(format!("{bundle}a"), half.clone());
            bundles.insert(format!("{bundle}b"), half);
        }
    }
}

fn views() -> impl Strategy<Value = View> {
    let bundle = (0.0..200_000.0_f64, 0..3_000_u64, 0..9_000_u64);
    let broker = prop::collection::vec(bundle, 0..12);
    prop::collection::vec(broker, 1..6).prop_map(|brokers| {
        let mut view = view(&vec![[].as_slice(); brokers.len()]);
        for (index, bundles) in brokers.into_iter().enumerate() {
            let into = view.brokers.get_mut(&format!("b{index}")).expect("the broker was inserted above");
            for (number, (rate, topics, producers)) in bundles.into_iter().enumerate() {
                let stats = BundleStats {
                    msg_rate_in: rate,
                    topics,
                    producer_count: producers,
                    ..BundleStats::default()
                };
                into.insert(format!("t/n/{index}-{number}"), stats);
            }
        }
        view
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn under_a_steady_load_moves_help_are_capped_and_come_to_an_end(mut view in views()) {
        let limits = Limits::default();
        let mut balancer = Balancer::new(limits);
        let mut now = Duration::ZERO;
        let mut acted: Vec<Duration> = Vec::new();
        let mut moved: BTreeMap<String, Duration> = BTreeMap::new();
        let mut quiet = 0;
        for _ in 0..2_000 {
            let actions = balancer.decide(now, &view, |_, _| true);
            quiet = if actions.is_empty() { quiet + 1 } else { 0 };
            for action in &actions {
                acted.push(now);
                if let Action::Move { bundle, from, to } = action {
                    let busy = sum(&view, from);
                    let idle = sum(&view, to);
                    let load = bundle_load(&view.brokers[from][bundle]);
                    prop_assert!(from != to && (busy - load).max(idle + load) < busy, "{action:?} does not improve the balance");
                    let before = moved.insert(bundle.clone(), now);
                    prop_assert!(before.is_none_or(|at| now - at >= limits.rest), "{bundle} moved again too soon");
                }
                apply_action(&mut view, action);
            }
            let last_minute = acted.iter().filter(|at| now - **at < Duration::from_secs(60)).count();
            prop_assert!(last_minute <= limits.actions_per_minute, "{last_minute} actions in a minute");
            // Twenty rounds are longer than a bundle's cooldown.
            if quiet > 20 {
                break;
            }
            now += ROUND;
        }
        prop_assert!(quiet > 20, "the balancer never converged");
    }

    #[test]
    fn a_bundle_moves_only_to_an_allowed_broker(view in views(), allowed in 0..6_usize) {
        let mut balancer = Balancer::new(Limits { busy_rounds: 0, ..Limits::default() });
        let allowed = format!("b{allowed}");
        for action in balancer.decide(Duration::ZERO, &view, |_, broker| broker == allowed) {
            if let Action::Move { to, .. } = action {
                prop_assert_eq!(&to, &allowed);
            }
        }
    }
}

fn rounds(balancer: &mut Balancer, view: &View, from: u32, count: u32) -> Vec<Action> {
    (from..from + count).flat_map(|round| balancer.decide(ROUND * round, view, |_, _| true)).collect()
}

#[test]
fn a_broker_that_joins_gets_its_share() {
    let mut view = view(&[&[9_000.0, 9_000.0, 9_000.0, 9_000.0], &[]]);
    let mut balancer = Balancer::default();
    assert_eq!(rounds(&mut balancer, &view, 0, 2), [], "a short load spike must not move bundles");
    let actions = rounds(&mut balancer, &view, 2, 1);
    assert_eq!(actions.len(), 2, "{actions:?}");
    for action in &actions {
        apply_action(&mut view, action);
    }
    assert_eq!(sum(&view, "b0"), sum(&view, "b1"));
    assert_eq!(rounds(&mut balancer, &view, 3, 100), []);
}

#[test]
fn under_a_light_load_each_new_broker_gets_a_bundle_and_a_single_bundle_stays() {
    for (before, expected) in [
        (&[&[1.0; 4][..], &[], &[]][..], &[2, 1, 1][..]),
        (&[&[1.0], &[]], &[1, 0]),
        (&[&[1.0; 2], &[1.0]], &[2, 1]),
    ] {
        let mut view = view(before);
        let mut balancer = Balancer::default();
        for round in 0..100 {
            for action in &rounds(&mut balancer, &view, round, 1) {
                apply_action(&mut view, action);
            }
        }
        assert_eq!(Vec::from_iter(view.brokers.values().map(BTreeMap::len)), expected);
    }
}

#[test]
fn a_load_that_swings_moves_nothing() {
    let mut balancer = Balancer::default();
    let left = view(&[&[9_000.0, 9_000.0], &[1_000.0]]);
    let right = view(&[&[1_000.0, 1_000.0], &[9_000.0]]);
    for round in (0..100).step_by(4) {
        assert_eq!(rounds(&mut balancer, &left, round, 2), []);
        assert_eq!(rounds(&mut balancer, &right, round + 2, 2), []);
    }
}

#[test]
fn one_hot_bundle_of_several_topics_is_split_and_then_shared() {
    let mut view = view(&[&[100_000.0], &[]]);
    for bundle in view.brokers.get_mut("b0").expect("the view has broker b0").values_mut() {
        bundle.topics = 50;
    }
    let mut balancer = Balancer::default();
    let first = rounds(&mut balancer, &view, 0, 1);
    assert_eq!(first, [Action::Split { bundle: "t/n/1".into(), owner: "b0".into() }]);
    apply_action(&mut view, &first[0]);
    let later = rounds(&mut balancer, &view, 1, 5);
    assert!(later.iter().any(|action| matches!(action, Action::Move { to, .. } if to == "b1")), "{later:?}");
}

#[test]
fn a_broker_that_joins_gets_its_share_of_many_small_bundles() {
    let mut view = view(&[&[3_000.0; 32], &[]]);
    let mut balancer = Balancer::default();
    for round in 0..20 {
        for action in &rounds(&mut balancer, &view, round, 1) {
            apply_action(&mut view, action);
        }
    }
    // With 20 bundles left, the other broker is exactly at the overload threshold.
    assert!((12..=13).contains(&view.brokers["b1"].len()));
}

#[test]
fn at_scale_the_leader_spreads_what_a_lost_rack_of_brokers_served() {
    let mut view = view(&[[3_000.0; 32].as_slice(); 1_000]);
    let clock = SystemClock::default();
    let orphans: Vec<_> = (0..33).flat_map(|_| view.brokers.pop_first().expect("a broker").1).collect();
    let candidate = |id: &String| Candidate { id: id.clone(), load: sum(&view, id) };
    let candidates: Vec<_> = view.brokers.keys().map(candidate).collect();
    let mut placement = Placement::default();
    let begun = clock.now();
    let count = orphans.len();
    for (bundle, stats) in orphans {
        let owner =
            placement.pick(Duration::ZERO, &bundle, bundle_load(&stats), &candidates).expect("an owner");
        view.brokers.get_mut(&owner).expect("a broker").insert(bundle, stats);
    }
    let placed = clock.now();
    assert!(view.brokers.values().all(|bundles| (33..=34).contains(&bundles.len())));
    assert_eq!(rounds(&mut Balancer::default(), &view, 0, 10), []);
    println!(
        "1,000 brokers: {count} bundles placed in {:.0?}, a round of balancing in {:.0?}",
        placed - begun,
        (clock.now() - placed) / 10
    );
}
