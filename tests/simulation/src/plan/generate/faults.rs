//! Draws the faults of a plan.

use std::time::Duration;

use super::{Focus, Generator};
use crate::plan::{Action, CLOCK_SKEW_MAX, Fault, Node, Operation, Stage};

const FAULT_KINDS: usize = 15;
/// The kinds of [`Fault::Kill`] and [`Fault::InterruptWriter`].
const KILL: usize = 0;
const INTERRUPTION: usize = 11;

impl Generator {
    pub(super) fn add_faults(&mut self, deletes_tenants: bool) {
        let mut kinds: Vec<usize> = (0..FAULT_KINDS).filter(|_| self.dice.percent(40)).collect();
        kinds.extend(match self.focus {
            Focus::Resending => &[KILL; 5][..],
            Focus::Deletion => &[INTERRUPTION; 4],
            Focus::None | Focus::Cleanup => &[],
        });
        if kinds.is_empty() {
            return;
        }
        let operations = self.plan.steps.iter().filter(|step| match &step.action {
            Action::Operate { operation, .. } => {
                self.focus != Focus::Deletion || matches!(operation, Operation::Recreate(_))
            }
            _ => false,
        });
        let operation_times: Vec<Duration> = operations.map(|step| step.at).collect();
        for _ in 0..self.dice.pick(&[1, 3, 6, 10]) {
            // An operation takes milliseconds, so a fault at a random time would rarely interrupt one.
            let is_aimed = !operation_times.is_empty() && self.dice.percent(35);
            let at = if is_aimed { self.dice.pick(&operation_times) } else { self.any_time() };
            self.add(Stage::Turbulence, at, Action::Inject(self.fault(self.dice.pick(&kinds))));
        }
        for _ in 0..if deletes_tenants { self.dice.index(3) } else { 0 } {
            let at = self.plan.cluster.latency * self.dice.index(20) as u32;
            self.add(Stage::Teardown, at, Action::Inject(self.fault(self.dice.pick(&kinds))));
        }
    }

    fn fault(&self, kind: usize) -> Fault {
        let dice = &self.dice;
        let cluster = &self.plan.cluster;
        let brokers: Vec<Node> = (0..cluster.brokers).map(Node::Broker).collect();
        let bookies: Vec<Node> = (0..cluster.bookies).map(Node::Bookie).collect();
        let servers = [&brokers[..], &bookies[..]].concat();
        let broker = dice.pick(&brokers);
        let bookie = dice.index(cluster.bookies);
        let node = if dice.percent(60) { broker } else { Node::Bookie(bookie) };
        let others = [&servers[..], &[Node::Metadata, Node::Clients]].concat();
        let duration = dice.millis(0..=dice.pick(&[500, 5_000, 25_000]));
        match kind {
            KILL => Fault::Kill { nodes: vec![node], downtime: duration },
            1 => Fault::PowerCut { nodes: vec![node], downtime: duration },
            2 => Fault::PowerCut { nodes: dice.pick(&[bookies, servers]), downtime: duration },
            3 => Fault::Restart { node },
            4 => Fault::Pause { node, duration },
            5 => {
                let from = others.into_iter().filter(|other| *other != node && dice.percent(50)).collect();
                Fault::Partition { node, from, one_way: dice.percent(30), duration }
            }
            6 => {
                Fault::Partition { node: Node::Metadata, from: servers, one_way: dice.percent(30), duration }
            }
            7 => Fault::ResetConnections {
                node: broker,
                with: dice.pick(&[Node::Clients, Node::Bookie(bookie)]),
            },
            8 => Fault::LoseMetadataResponses { duration },
            9 => Fault::FillDisk { bookie, duration },
            10 => Fault::FailSync { bookie },
            INTERRUPTION..=13 => Fault::InterruptWriter {
                nth: dice.index(dice.pick(&[3, 12])),
                is_killed: dice.percent(70),
                duration,
            },
            _ => {
                let skew_ms_max = CLOCK_SKEW_MAX.as_millis() as u64;
                Fault::SkewClock {
                    node,
                    skew_ms: dice.between(0..=2 * skew_ms_max) as i64 - skew_ms_max as i64,
                }
            }
        }
    }
}
