//! Scenarios with two clusters, in which both suffer faults and the link between them is cut.
//!
//! They do not use the history's checks. A violated guarantee panics, which fails the run.

pub(crate) mod mirror;
pub(crate) mod replication;

use std::time::Duration;

use futures::future::{join_all, join4};

use crate::clients::{Context, Phase};
use crate::dice::Dice;
use crate::plan::{Action, Fault, Stage};
use crate::world::{now, sleep, sleep_until};

pub(crate) const TURBULENCE_TIME: Duration = Duration::from_secs(40);
/// The time after which no request of the turbulence can take effect any more.
pub(crate) const HEALING_TIME: Duration = Duration::from_secs(45);
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(300);

/// Injects all faults, and then tells the clients to stop.
async fn turbulence(home: &Context, far: &Context, dice: &Dice) {
    join4(inject_faults(home), inject_faults(far), cut_link(home, far, dice), sleep(TURBULENCE_TIME)).await;
    home.phase.send_replace(Phase::Healing);
}

pub(crate) async fn inject_faults(site: &Context) {
    let start = now();
    let faults = site.plan.steps_of(Stage::Turbulence).filter_map(|step| match &step.action {
        // The operator's host exists only once.
        Action::Inject(Fault::Rebalance { .. }) => None,
        Action::Inject(fault) => Some(async move {
            sleep_until(start + step.at).await;
            site.cluster.inject(fault).await.expect("lost storage is reported and repaired");
        }),
        _ => None,
    });
    join_all(Vec::from_iter(faults)).await;
}

/// Holds back the entries or their receipts, and then resets some of the connections.
async fn cut_link(home: &Context, far: &Context, dice: &Dice) {
    let world = &home.cluster.world;
    let end = now() + TURBULENCE_TIME;
    while now() < end {
        sleep(dice.millis(0..=10_000)).await;
        let (from, to) = if dice.percent(50) { (home, far) } else { (far, home) };
        let pairs = Vec::from_iter(
            from.cluster
                .broker_hosts()
                .flat_map(|one| to.cluster.broker_hosts().map(move |other| (one, other))),
        );
        let duration = dice.millis(1..=3_000);
        for (one, other) in &pairs {
            world.cut(one, other, duration + Duration::from_millis(1));
        }
        sleep(duration).await;
        for (one, other) in pairs.iter().filter(|_| dice.percent(70)) {
            world.reset_connections(one, other);
        }
    }
}
