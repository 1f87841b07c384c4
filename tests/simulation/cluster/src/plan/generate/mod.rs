//! Draws a plan from a seed.
//!
//! Each seed enables a random subset of features and faults. Runs that use few features reach states that runs with
//! all features rarely do.

mod clients;
mod faults;
mod objects;
mod operations;
mod queues;
mod rocketmq;
mod transactions;

use std::time::Duration;

use magnetar_broker_log::cursor::ChainLimits;

use super::{
    Action, ClusterPlan, CompactionPlan, Fault, Node, Operation, Plan, ReaderClient, RetentionPlan,
    SHORT_MERGE_INTERVAL, Stage, Step, StepId, Thresholds, TopicId, TopicKind, TopicPlan,
};
use crate::dice::Dice;

const HOUR: Duration = Duration::from_secs(3_600);
/// Every retention time and compaction lag of a plan ends within this time, and is then applied.
const SHORT_IDLE_TIME: Duration = Duration::from_secs(150);
/// Separates the dice of the thresholds from the others that a seed has.
const THRESHOLDS_SALT: u64 = 0x7468_7265_7368_6f6c;

/// The features that a seed favours. A fault that needs four features at once is rare if each is drawn by itself.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Focus {
    None,
    /// Many deduplicated producers with mishaps, on brokers that crash often.
    Resending,
    /// Topics with settings and offsets that are deleted during faults.
    Deletion,
    /// Retention and compaction, with Kafka's consumers and idle time.
    Cleanup,
    /// Confirmed messages, acknowledgements and commits that nothing may remove, while brokers lose their topics.
    Failover,
    /// Transactions that write to several partitions, and consumers that acknowledge in transactions.
    Transactions,
}

struct Generator {
    dice: Dice,
    focus: Focus,
    plan: Plan,
}

impl Plan {
    pub(crate) fn generate(seed: u64) -> Self {
        let dice = Dice::new(seed);
        let plan = Plan {
            cluster: cluster(&dice, thresholds(seed)),
            topics: Vec::new(),
            duration: dice.millis(5_000..=40_000),
            steps: Vec::new(),
        };
        let focus = dice.weighted(&[
            (3, Focus::None),
            (2, Focus::Resending),
            (2, Focus::Deletion),
            (2, Focus::Cleanup),
            (1, Focus::Failover),
            (2, Focus::Transactions),
        ]);
        let mut generator = Generator { dice, focus, plan };
        for topic in 0..generator.dice.pick(&[1, 1, 2, 3]) {
            generator.plan.topics.push(generator.topic(topic));
            let subscriptions = generator.add_readers(topic);
            generator.add_operations(topic, &subscriptions);
            generator.add_producers(topic);
            generator.add_reviewers(topic);
        }
        generator.add_transactors();
        generator.add_idle_time();
        generator.add_aging();
        let deletes_tenants = generator.chance(35, Focus::Deletion, 70);
        if deletes_tenants {
            generator.add(Stage::Teardown, Duration::ZERO, Action::DeleteTenants);
        }
        generator.add_faults(deletes_tenants);
        generator.add_rebalance();
        generator.add_object_store();
        generator.add_queues();
        generator.add_rocketmq();
        generator.add_storage_losses();
        generator.add_crash_points(deletes_tenants);
        generator.add_selectors();
        generator.replace_faults_with_moves();
        generator.add_coordinators();
        generator.plan
    }
}

/// Lowers each threshold in a third of the seeds. The choice has its own dice, so the rest of the plan does not depend on it.
fn thresholds(seed: u64) -> Thresholds {
    let dice = Dice::new(seed ^ THRESHOLDS_SALT);
    let chains = ChainLimits { whole_holes_max: dice.pick(&[0, 2]), counted_bytes_min: 1 };
    // A key takes about 120 bytes in a small table, and a topic has a few dozen keys at most.
    let compaction_bytes = dice.pick(&[1_024, 2_048]);
    Thresholds {
        cursor_chains: dice.percent(33).then_some(chains),
        compaction_bytes: dice.percent(33).then_some(compaction_bytes),
        merge_interval: dice.percent(33).then_some(SHORT_MERGE_INTERVAL),
        awaited_topics_max: dice.percent(33).then_some(0),
    }
}

fn cluster(dice: &Dice, thresholds: Thresholds) -> ClusterPlan {
    let quorums = dice.pick(&[[3, 3, 2], [3, 3, 2], [3, 2, 2], [2, 2, 2], [2, 2, 1], [1, 1, 1]]);
    let brokers = dice.pick(&[1, 2, 2, 3]);
    ClusterPlan {
        brokers,
        is_alone: brokers == 1 && dice.percent(50),
        bookies: quorums[0] as usize + dice.index(3),
        pooled_bookies: 0,
        elastic: None,
        racks: 1,
        ledger_disks: 1,
        quorums,
        lease: dice.millis(2_000..=10_000),
        latency: dice.pick(&[100, 1_000, 5_000].map(Duration::from_micros)),
        sync_latency: dice.pick(&[200, 2_000, 2_000, 40_000].map(Duration::from_micros)),
        ledger_entries_max: dice.pick(&[3, 20, 50_000]),
        ledger_age_max: dice.pick(&[Duration::from_secs(10), 4 * HOUR, 4 * HOUR]),
        tail_cache_bytes: dice.pick(&[0, 1 << 20]),
        idle_topics: dice.pick(&[None, Some(Duration::from_secs(2))]),
        lost_bookie_delay: Duration::from_secs(dice.pick(&[1, 300])),
        gc_interval: Duration::from_secs(20),
        store: None,
        has_all_protocols: false,
        has_users: false,
        memory_bytes: None,
        look_ahead: None,
        thresholds,
    }
}

impl Generator {
    fn add(&mut self, stage: Stage, at: Duration, action: Action) -> StepId {
        let id = self.plan.steps.len();
        self.plan.steps.push(Step { id, seed: self.dice.seed(), stage, at, action });
        id
    }

    /// Returns true in `percent` of 100 calls, or in `focused_percent` if the seed has this focus.
    fn chance(&self, percent: u64, focus: Focus, focused_percent: u64) -> bool {
        self.dice.percent(if self.focus == focus { focused_percent } else { percent })
    }

    fn any_time(&self) -> Duration {
        self.dice.millis(0..=self.plan.duration.as_millis() as u64)
    }

    fn topic(&self, topic: TopicId) -> TopicPlan {
        let dice = &self.dice;
        let kind = match dice.index(100) {
            _ if self.focus != Focus::None && dice.percent(70) => TopicKind::Regular,
            0..22 => TopicKind::Scalable { scales_itself: dice.percent(40) },
            22..28 => TopicKind::Migrating,
            28..35 => TopicKind::NonPersistent,
            _ => TopicKind::Regular,
        };
        let is_regular = kind == TopicKind::Regular;
        let retention = self.retention(is_regular);
        let compaction = if is_regular { self.compaction(retention) } else { CompactionPlan::None };
        let partitions = if self.chance(50, Focus::Deletion, 80) { dice.pick(&[1, 1, 2, 2, 3]) } else { 0 };
        let tenant = format!("tenant-{}", topic % 2);
        TopicPlan {
            namespace: format!("{tenant}/namespace-{}", topic / 2),
            tenant,
            kind,
            partitions,
            is_created_by_kafka: is_regular && partitions > 0 && dice.percent(40),
            deduplication: self.chance(50, Focus::Resending, 100),
            retention,
            compaction,
            message_ttl: self
                .chance(8, Focus::Cleanup, 35)
                .then(|| Duration::from_secs(dice.between(2..=30))),
            expires_subscriptions: is_regular && self.chance(4, Focus::Cleanup, 25),
            // A dead letter is kept until its topic's consumer has subscribed only if the namespace has retention.
            has_dead_letters: is_regular && retention == RetentionPlan::Unlimited && dice.percent(30),
            is_queue: false,
        }
    }

    fn retention(&self, is_regular: bool) -> RetentionPlan {
        let [kafka, minute, none, unlimited] = match self.focus {
            Focus::Cleanup => [2, 2, 3, 3],
            Focus::Failover => [0, 0, 1, 9],
            _ => [1, 2, 6, 9],
        };
        let kafka = if is_regular { kafka } else { 0 };
        self.dice.weighted(&[
            (kafka * 3 / 2, RetentionPlan::KafkaTime(self.dice.millis(1_000..=60_000))),
            (kafka, RetentionPlan::KafkaBytes(self.dice.pick(&[500, 20_000]))),
            (minute, RetentionPlan::OneMinute),
            (none, RetentionPlan::None),
            (unlimited, RetentionPlan::Unlimited),
        ])
    }

    fn compaction(&self, retention: RetentionPlan) -> CompactionPlan {
        let dice = &self.dice;
        let by_kafka = CompactionPlan::Kafka {
            deletes: match retention {
                RetentionPlan::None => false,
                RetentionPlan::Unlimited => dice.percent(50),
                _ => true,
            },
            lag_max: dice.millis(1_000..=30_000),
            keeps_tombstones: dice.pick(&[Duration::ZERO, Duration::from_secs(10), 24 * HOUR]),
        };
        let (kafka, none) = if self.focus == Focus::Cleanup { (7, 4) } else { (2, 9) };
        dice.weighted(&[
            (if retention == RetentionPlan::OneMinute { 0 } else { kafka }, by_kafka),
            (1, CompactionPlan::Threshold(dice.pick(&[100, 10_000]))),
            (3, CompactionPlan::Manual),
            (none, CompactionPlan::None),
        ])
    }

    fn add_selectors(&mut self) {
        let producers = Vec::from_iter(self.plan.producers().map(|(step, producer)| (step, producer.topic)));
        for step in &mut self.plan.steps {
            let Action::Subscribe(plan) = &mut step.action else { continue };
            let own = Vec::from_iter(producers.iter().filter(|(_, topic)| *topic == plan.topic));
            if self.plan.topics[plan.topic].kind == TopicKind::Regular
                && own.len() > 1
                && self.dice.percent(20)
            {
                plan.unselected = Some(self.dice.pick(&own).0);
            }
        }
    }

    /// A fault excuses a repeated delivery, so some seeds have only planned moves and restarts.
    fn replace_faults_with_moves(&mut self) {
        if !self.dice.percent(15) {
            return;
        }
        for step in &mut self.plan.steps {
            if matches!(step.action, Action::Inject(_)) && step.stage == Stage::Turbulence {
                let topic = self.dice.index(self.plan.topics.len());
                let node = Node::Broker(self.dice.index(self.plan.cluster.brokers));
                let unload = Action::Operate { topic, operation: Operation::UnloadNamespace };
                step.action =
                    self.dice.weighted(&[(4, unload), (1, Action::Inject(Fault::Restart { node }))]);
            }
        }
    }

    fn add_idle_time(&mut self) {
        let expires_subscriptions = self.plan.topics.iter().any(|topic| topic.expires_subscriptions);
        if !expires_subscriptions && self.chance(15, Focus::Cleanup, 30) {
            // Kafka's offsets expire after seven days, which the checks do not model.
            let commits = |step: &Step| {
                matches!(
                    step.action,
                    Action::Read { client: ReaderClient::Kafka { commits: true }, .. } | Action::Transact(_)
                )
            };
            if self.dice.percent(50) {
                self.add_suspension(
                    Stage::Idleness,
                    if self.plan.steps.iter().any(commits) { 5 } else { 30 },
                );
            }
            let time = match self.dice.index(1_000) {
                0 => 25 * HOUR,
                1..4 => 5 * HOUR,
                4..100 => HOUR / 4,
                _ => SHORT_IDLE_TIME,
            };
            self.add(Stage::Idleness, Duration::ZERO, Action::Idle(time));
        }
    }

    fn add_aging(&mut self) {
        if !self.chance(8, Focus::Cleanup, 85) {
            return;
        }
        match self.dice.index(5) {
            0 => _ = self.add(Stage::Aging, Duration::ZERO, Action::Idle(SHORT_IDLE_TIME)),
            // Timers must keep running although their topics are reloaded.
            1 => {
                for _ in 0..2 {
                    self.add(Stage::Aging, Duration::ZERO, Action::Suspend(HOUR / 3));
                    for topic in 0..self.plan.topics.len() {
                        self.add(
                            Stage::Aging,
                            Duration::ZERO,
                            Action::Operate { topic, operation: Operation::UnloadNamespace },
                        );
                    }
                }
            }
            _ => self.add_suspension(Stage::Aging, 30),
        }
    }

    fn add_suspension(&mut self, stage: Stage, days_max: u64) {
        let time = HOUR * self.dice.between(1..=days_max * 24) as u32;
        self.add(stage, Duration::ZERO, Action::Suspend(time));
    }
}
