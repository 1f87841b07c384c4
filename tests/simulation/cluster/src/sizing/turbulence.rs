//! Disturbs the servers, the metadata store and the controller, and plays an operator who interferes.

use std::time::Duration;

use magnetar_controller::Limits;

use super::backend::{Machines, Orchestrator};
use crate::cluster::Cluster;
use crate::dice::Dice;
use crate::plan::{Fault, Node};
use crate::world::{Host, now, sleep};

/// Runs for at least `duration`, restores the limits, and returns the number of disturbances.
pub(super) async fn disturb(
    cluster: &Cluster,
    orchestrator: &Orchestrator,
    controller: &Host,
    dice: &Dice,
    duration: Duration,
) -> usize {
    let Orchestrator { brokers, bookies, .. } = orchestrator;
    let of_brokers = brokers.limits();
    let of_bookies = bookies.limits();
    let end = now() + duration;
    let mut disturbances = 0;
    *orchestrator.is_turbulent.lock() = true;
    while now() < end {
        sleep(dice.millis(2_000..=25_000)).await;
        let length = dice.millis(0..=12_000);
        match dice.index(10) {
            0 => brokers.set_limits(other_bounds(brokers, of_brokers, dice)),
            1 | 2 => bookies.set_limits(other_bounds(bookies, of_bookies, dice)),
            // The operator stops the last bookie without a drain.
            3 => {
                if let Some(last) = bookies.running().pop() {
                    bookies.switch(last, false);
                }
            }
            4 => {
                if dice.percent(50) {
                    controller.pause(length);
                } else {
                    cluster.world.cut(controller, &cluster.metadata.host, length);
                }
                sleep(length).await;
            }
            _ => cluster.inject(&fault(orchestrator, dice, length)).await.expect("no storage is lost"),
        }
        disturbances += 1;
    }
    *orchestrator.is_turbulent.lock() = false;
    brokers.set_limits(of_brokers);
    bookies.set_limits(of_bookies);
    disturbances
}

/// Draws bounds within the usual ones, below whose minimum the bookies could not hold an ensemble or the backlog.
fn other_bounds(machines: &Machines, usual: Limits, dice: &Dice) -> Limits {
    let mut bounds = [(); 2].map(|()| usual.min + dice.index(machines.count - usual.min + 1));
    bounds.sort_unstable();
    let [min, max] = bounds;
    Limits { min, max, ..usual }
}

fn fault(orchestrator: &Orchestrator, dice: &Dice, duration: Duration) -> Fault {
    let machines = dice.pick(&orchestrator.layers());
    // The last running server is the one that is being added or removed.
    let last = machines.running().pop().unwrap_or(0);
    let node = machines.node(if dice.percent(50) { last } else { dice.index(last + 1) });
    dice.pick(&[
        Fault::Kill { nodes: vec![node], downtime: duration },
        Fault::PowerCut { nodes: vec![node], downtime: duration },
        Fault::Pause { node, duration },
        Fault::Partition { node, from: vec![Node::Metadata], one_way: false, duration },
        Fault::SilenceWatches { node, duration },
        Fault::LoseMetadataResponses { duration },
    ])
}
