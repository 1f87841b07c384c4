//! Draws a plan from a seed.
//!
//! Each seed enables a random subset of features and faults. Runs that use few features reach states that runs with
//! all features rarely do.

use std::time::Duration;

use magnetar_proto::pulsar::api::CompressionType;
use magnetar_proto::pulsar::api::command_subscribe::SubType;

use super::{
    Acks, Action, Batching, CLOCK_SKEW_MAX, ClusterPlan, Fault, Node, Operation, Plan, ProducerClient,
    ProducerPlan, Step, StepId, SubscriptionPlan, TopicId, TopicPlan,
};
use crate::dice::Dice;

/// Policies that hold a number and do not affect the workload, with whether each is set on the topic.
const POLICIES: [(&str, bool); 6] = [
    ("maxProducersPerTopic", false),
    ("maxConsumersPerTopic", false),
    ("maxSubscriptionsPerTopic", false),
    ("maxProducers", true),
    ("maxConsumers", true),
    ("maxUnackedMessagesOnConsumer", true),
];
const FAULT_KINDS: usize = 12;

struct Generator {
    dice: Dice,
    plan: Plan,
}

impl Plan {
    pub(crate) fn generate(seed: u64) -> Self {
        let dice = Dice::new(seed);
        let plan = Plan {
            cluster: cluster(&dice),
            topics: Vec::new(),
            duration: dice.millis(5_000..=40_000),
            steps: Vec::new(),
            deletes_tenants: dice.percent(30),
        };
        let mut generator = Generator { dice, plan };
        for _ in 0..generator.dice.between(1..=3) {
            generator.add_topic();
        }
        generator.add_faults();
        generator.plan
    }
}

fn cluster(dice: &Dice) -> ClusterPlan {
    let quorums = dice.pick(&[[3, 3, 2], [3, 3, 2], [3, 2, 2], [2, 2, 2], [2, 2, 1], [1, 1, 1]]);
    ClusterPlan {
        brokers: dice.pick(&[1, 2, 2, 3]),
        bookies: quorums[0] as usize + dice.index(3),
        quorums,
        lease: dice.millis(2_000..=10_000),
        latency: dice.pick(&[100, 1_000, 5_000].map(Duration::from_micros)),
        ledger_entries_max: dice.pick(&[3, 20, 50_000]),
        tail_cache_bytes: dice.pick(&[0, 1 << 20]),
        idle_topics: dice.pick(&[None, Some(Duration::from_secs(2))]),
        lost_bookie_delay: Duration::from_secs(dice.pick(&[1, 300])),
    }
}

impl Generator {
    fn add(&mut self, at: Duration, action: Action) -> StepId {
        let id = self.plan.steps.len();
        self.plan.steps.push(Step { id, seed: self.dice.seed(), at, action });
        id
    }

    fn any_time(&self) -> Duration {
        self.dice.millis(0..=self.plan.duration.as_millis() as u64)
    }

    /// Clients mostly start at once, and sometimes find a backlog or an idle topic.
    fn client_start(&self) -> Duration {
        if self.dice.percent(70) { Duration::ZERO } else { self.any_time() }
    }

    fn add_topic(&mut self) {
        let topic = self.plan.topics.len();
        let tenant = format!("tenant-{}", topic % 2);
        let is_retained = self.dice.percent(60);
        let plan = TopicPlan {
            namespace: format!("{tenant}/namespace-{}", topic / 2),
            tenant,
            partitions: self.dice.pick(&[0, 0, 1, 2]),
            deduplication: self.dice.percent(50),
            is_retained,
            message_ttl: self.dice.percent(10).then(|| Duration::from_secs(self.dice.between(2..=20))),
            // A dead letter is kept until its topic's consumer has subscribed only if the namespace has retention.
            has_dead_letters: is_retained && self.dice.percent(25),
        };
        // A Kafka consumer holds no message back, so it needs retention.
        let has_fetcher = plan.is_retained && self.dice.percent(50);
        self.plan.topics.push(plan);

        for _ in 0..self.dice.between(1..=3) {
            self.add(self.client_start(), Action::Produce(self.producer(topic)));
        }
        let subscriptions: Vec<StepId> = (0..self.dice.between(1..=2))
            .map(|_| self.add(self.client_start(), Action::Subscribe(self.subscription(topic))))
            .collect();
        if has_fetcher {
            self.add(self.client_start(), Action::Fetch { topic, commits: self.dice.percent(60) });
        }
        if self.dice.percent(15) {
            self.add(self.client_start(), Action::Group { topic, members: self.dice.between(2..=3) as u32 });
        }
        self.add_operations(topic, &subscriptions, has_fetcher);
    }

    fn producer(&self, topic: TopicId) -> ProducerPlan {
        use CompressionType::{Lz4, None, Snappy, Zlib, Zstd};
        let dice = &self.dice;
        let by_key = dice.percent(50);
        let batchings = [
            Batching::Single,
            Batching::Delayed,
            Batching::Chunks,
            Batching::Java { by_key },
            Batching::Cpp { by_key },
        ];
        let client = if dice.percent(30) {
            ProducerClient::Kafka { is_idempotent: dice.percent(70) }
        } else {
            let batching = dice.pick(&batchings);
            // A chunk is a part of the compressed message, and the clients here check each chunk by itself.
            let is_plain = batching == Batching::Chunks || dice.percent(50);
            let compression = if is_plain { None } else { dice.pick(&[Lz4, Zlib, Zstd, Snappy]) };
            ProducerClient::Pulsar { batching, compression }
        };
        ProducerPlan {
            topic,
            partition: dice.index(self.plan.topics[topic].partition_indexes().len()) as u32,
            client,
            messages: dice.pick(&[10, 100, 300]),
            payload_bytes_max: dice.pick(&[10, 10, 300, 5_000]),
        }
    }

    fn subscription(&self, topic: TopicId) -> SubscriptionPlan {
        let dice = &self.dice;
        let kind = dice.pick(&[SubType::Exclusive, SubType::Failover, SubType::Shared, SubType::KeyShared]);
        let acks = [Acks::Individual, Acks::BatchIndex, Acks::Cumulative];
        let is_shared = matches!(kind, SubType::Shared | SubType::KeyShared);
        SubscriptionPlan {
            topic,
            kind,
            consumers: if kind == SubType::Exclusive { 1 } else { dice.between(1..=3) as u32 },
            acks: dice.pick(if is_shared { &acks[..2] } else { &acks }),
            ack_receipts: dice.percent(60),
            hesitation_percent: dice.pick(&[0, 5, 30]),
            permits: dice.pick(&[1, 10, 1_000]),
        }
    }

    fn add_operations(&mut self, topic: TopicId, subscriptions: &[StepId], has_fetcher: bool) {
        let plan = &self.plan.topics[topic];
        let mut operations =
            vec![Operation::UnloadTopic, Operation::UnloadNamespace, Operation::SplitBundle, Operation::Trim];
        // Kafka's consumers read the compacted view, which the checks do not model.
        operations.extend((!has_fetcher).then_some(Operation::Compact));
        operations.extend((plan.partitions > 0).then_some(Operation::AddPartition));
        let is_recreated = plan.is_retained && self.dice.percent(25);
        if plan.is_retained && !is_recreated {
            operations.push(Operation::Rewind { subscription: self.dice.pick(subscriptions) });
        }
        operations.retain(|_| self.dice.percent(35));
        if is_recreated {
            self.add(self.any_time(), Action::Operate { topic, operation: Operation::Recreate });
        }
        for operation in operations {
            for _ in 0..self.dice.between(1..=2) {
                self.add(self.any_time(), Action::Operate { topic, operation: operation.clone() });
            }
        }
        if self.dice.percent(20) {
            let at = self.any_time();
            for (path, on_topic) in POLICIES.into_iter().filter(|(_, on_topic)| !(*on_topic && is_recreated))
            {
                self.add(at, Action::Operate { topic, operation: Operation::SetPolicy { path, on_topic } });
            }
        }
    }

    fn add_faults(&mut self) {
        let kinds: Vec<usize> = (0..FAULT_KINDS).filter(|_| self.dice.percent(40)).collect();
        let count = if kinds.is_empty() { 0 } else { self.dice.pick(&[1, 3, 6, 10]) };
        for _ in 0..count {
            self.add(self.any_time(), Action::Inject(self.fault(self.dice.pick(&kinds))));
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
            0 => Fault::Kill { nodes: vec![node], downtime: duration },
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
