//! Draws the faults of a plan.

use std::time::Duration;

use magnetar_common::crash_points::CrashPoint;

use super::{Focus, Generator};
use crate::plan::{Action, CLOCK_SKEW_MAX, Fault, Node, Operation, Stage, StorageLoss};

/// The kinds of faults that a seed can enable.
#[derive(Clone, Copy)]
enum Kind {
    Kill,
    PowerCut,
    PowerCutOfMany,
    IsolateAndCut,
    Restart,
    Pause,
    Partition,
    MetadataOutage,
    ResetConnections,
    LoseMetadataResponses,
    SilenceWatches,
    FillDisk,
    FailSync,
    InterruptWriter,
    SkewClock,
}

/// Each kind with its share of the faults in a seed that enables it.
const KINDS: [(usize, Kind); 15] = [
    (1, Kind::Kill),
    (1, Kind::PowerCut),
    (1, Kind::PowerCutOfMany),
    (1, Kind::IsolateAndCut),
    (1, Kind::Restart),
    (1, Kind::Pause),
    (1, Kind::Partition),
    (1, Kind::MetadataOutage),
    (1, Kind::ResetConnections),
    (1, Kind::LoseMetadataResponses),
    (1, Kind::SilenceWatches),
    (1, Kind::FillDisk),
    (1, Kind::FailSync),
    (2, Kind::InterruptWriter),
    (1, Kind::SkewClock),
];

impl Generator {
    pub(super) fn add_faults(&mut self, deletes_tenants: bool) {
        let mut kinds = Vec::from_iter(KINDS.into_iter().filter(|_| self.dice.percent(40)));
        kinds.extend(match self.focus {
            Focus::Resending => &[(5, Kind::Kill)][..],
            Focus::Deletion => &[(4, Kind::InterruptWriter)],
            Focus::Transactions | Focus::Failover => {
                &[(8, Kind::IsolateAndCut), (6, Kind::Pause), (4, Kind::Partition)]
            }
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
        for _ in 0..self.dice.pick(if self.focus == Focus::Failover { &[6, 10] } else { &[1, 3, 6, 10] }) {
            // An operation takes milliseconds, so a fault at a random time would rarely interrupt one.
            let is_aimed = !operation_times.is_empty() && self.dice.percent(35);
            let at = if is_aimed { self.dice.pick(&operation_times) } else { self.any_time() };
            self.add(Stage::Turbulence, at, Action::Inject(self.fault(self.dice.weighted(&kinds))));
        }
        for _ in 0..if deletes_tenants { self.dice.index(3) } else { 0 } {
            let at = self.plan.cluster.latency * self.dice.index(20) as u32;
            self.add(Stage::Teardown, at, Action::Inject(self.fault(self.dice.weighted(&kinds))));
        }
    }

    pub(super) fn add_rebalance(&mut self) {
        let cluster = &self.plan.cluster;
        let dice = &self.dice;
        if cluster.bookies > cluster.quorums[0] as usize && dice.percent(25) {
            let pause = dice.millis(0..=dice.pick(&[0, 15_000]));
            let fault = Fault::Rebalance {
                pause_at: dice.millis(0..=2_000),
                pause,
                duration: pause + dice.millis(0..=10_000),
            };
            self.add(Stage::Turbulence, self.any_time(), Action::Inject(fault));
        }
    }

    pub(super) fn add_storage_losses(&mut self) {
        self.plan.cluster.racks = self.dice.pick(&[1, 2, 3]);
        self.plan.cluster.ledger_disks = self.dice.pick(&[1, 2, 2]);
        let [ensemble, _, ack_quorum] = self.plan.cluster.quorums;
        // An entry that only one bookie has acknowledged does not survive the loss of a disk.
        if ack_quorum < 2 || !self.dice.percent(40) {
            return;
        }
        let cluster = &self.plan.cluster;
        let losses = [
            (usize::from(cluster.bookies > ensemble as usize), StorageLoss::Machine),
            (1, StorageLoss::AllDisks),
            (1, StorageLoss::JournalDisk),
            (1, StorageLoss::LedgerDisk),
            (2 * (cluster.ledger_disks - 1), StorageLoss::LedgerDiskInUse),
            (1, StorageLoss::DeletedLog),
            (1, StorageLoss::TruncatedLog),
            (2, StorageLoss::BytesOfLog),
            (1, StorageLoss::BytesOfJournal),
        ];
        for _ in 0..self.dice.pick(&[1, 3, 6]) {
            let bookie = self.dice.index(self.plan.cluster.bookies);
            let fault = Fault::LoseStorage { bookie, loss: self.dice.weighted(&losses) };
            self.add(Stage::Turbulence, self.any_time(), Action::Inject(fault));
        }
    }

    pub(super) fn add_crash_points(&mut self, deletes_tenants: bool) {
        let percent = self.dice.pick(&[0, 0, 25, 60]);
        for point in CrashPoint::ALL.iter().copied() {
            if self.dice.percent(percent) {
                let at = self.any_time() / self.dice.pick(&[2, 10]);
                let fault = self.interruption(point, self.plan.duration - at);
                self.add(Stage::Turbulence, at, Action::Inject(fault));
            }
        }
        if deletes_tenants && self.dice.percent(percent) {
            let point =
                self.dice.pick(&[CrashPoint::TopicRead, CrashPoint::CursorsDeleted, CrashPoint::LogDeleted]);
            let fault = self.interruption(point, Duration::from_secs(5));
            self.add(Stage::Teardown, Duration::ZERO, Action::Inject(fault));
        }
    }

    fn interruption(&self, point: CrashPoint, timeout: Duration) -> Fault {
        let is_killed = self.dice.percent(50);
        // A pause beyond the lease makes the process a former owner, which goes on from the point.
        let shortest = if is_killed { Duration::ZERO } else { self.plan.cluster.lease };
        Fault::Interrupt { point, timeout, is_killed, duration: shortest + self.dice.millis(0..=5_000) }
    }

    fn fault(&self, kind: Kind) -> Fault {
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
            Kind::Kill => Fault::Kill { nodes: vec![node], downtime: duration },
            Kind::PowerCut => Fault::PowerCut { nodes: vec![node], downtime: duration },
            Kind::PowerCutOfMany => {
                Fault::PowerCut { nodes: dice.pick(&[bookies, servers]), downtime: duration }
            }
            Kind::IsolateAndCut => Fault::IsolateAndCut {
                broker,
                from: bookies.into_iter().chain([Node::Metadata]).filter(|_| dice.percent(70)).collect(),
                isolation: dice.millis(0..=dice.pick(&[1_000, 4_000])),
                downtime: duration,
            },
            Kind::Restart => Fault::Restart { node },
            Kind::Pause => Fault::Pause { node, duration },
            Kind::Partition => {
                let from = others.into_iter().filter(|other| *other != node && dice.percent(50)).collect();
                Fault::Partition { node, from, one_way: dice.percent(30), duration }
            }
            Kind::MetadataOutage => {
                Fault::Partition { node: Node::Metadata, from: servers, one_way: dice.percent(30), duration }
            }
            Kind::ResetConnections => Fault::ResetConnections {
                node: broker,
                with: dice.pick(&[Node::Clients, Node::Bookie(bookie)]),
            },
            Kind::LoseMetadataResponses => Fault::LoseMetadataResponses { duration },
            Kind::SilenceWatches => Fault::SilenceWatches { node, duration },
            Kind::FillDisk => Fault::FillDisk { bookie, duration },
            Kind::FailSync => Fault::FailSync { bookie },
            Kind::InterruptWriter => Fault::InterruptWriter {
                nth: dice.index(dice.pick(&[3, 12])),
                is_killed: dice.percent(70),
                duration,
            },
            Kind::SkewClock => {
                let skew_ms_max = CLOCK_SKEW_MAX.as_millis() as u64;
                Fault::SkewClock {
                    node,
                    skew_ms: dice.between(0..=2 * skew_ms_max) as i64 - skew_ms_max as i64,
                }
            }
        }
    }
}
