//! Draws the producers and readers of a topic.

use std::time::Duration;

use magnetar_proto_pulsar::api::CompressionType;
use magnetar_proto_pulsar::api::command_subscribe::SubType;

use super::{Focus, Generator};
use crate::plan::{
    Acks, Action, Batching, CompactionPlan, GroupProtocol, Operation, ProducerClient, ProducerPlan,
    PulsarProducer, ReaderClient, Recovery, Restriction, Stage, StepId, SubscriptionPlan, TopicId, TopicKind,
};

impl Generator {
    /// Clients mostly start at once, and sometimes find a backlog or an idle topic.
    pub(super) fn client_start(&self) -> Duration {
        if self.dice.percent(70) { Duration::ZERO } else { self.any_time() }
    }

    pub(super) fn add_reader(&mut self, action: Action) -> StepId {
        if self.dice.percent(15) {
            self.add(Stage::Calm, Duration::ZERO, action)
        } else {
            self.add(Stage::Turbulence, self.client_start(), action)
        }
    }

    /// Returns the steps of the subscriptions.
    pub(super) fn add_readers(&mut self, topic: TopicId) -> Vec<StepId> {
        if self.plan.topics[topic].kind == TopicKind::Regular {
            if self.dice.percent(if matches!(self.focus, Focus::None | Focus::Resending) { 35 } else { 80 }) {
                self.add_reader(Action::Read {
                    topic,
                    client: ReaderClient::Kafka { commits: self.dice.percent(60) },
                });
            }
            let is_compacted = self.plan.topics[topic].compaction != CompactionPlan::None;
            if self.dice.percent(if is_compacted { 60 } else { 15 }) {
                let client = ReaderClient::Pulsar { reads_compacted: self.dice.percent(70) };
                self.add_reader(Action::Read { topic, client });
            }
            if self.dice.percent(20) {
                let protocol = self.dice.pick(&[GroupProtocol::Classic, GroupProtocol::Consumer]);
                let group = Action::Group { topic, members: self.dice.between(2..=3) as u32, protocol };
                self.add(Stage::Turbulence, self.client_start(), group);
            }
        }
        let count = self.dice.pick(&[0, 1, 1, 1, 1, 1, 2, 2, 2]);
        (0..count).map(|_| self.add_reader(Action::Subscribe(self.subscription(topic)))).collect()
    }

    /// Adds readers that start when the run is over. They notice the loss of a message that was delivered before.
    pub(super) fn add_reviewers(&mut self, topic: TopicId) {
        let plan = &self.plan.topics[topic];
        if plan.kind != TopicKind::Regular {
            return;
        }
        let reads_compacted = plan.compaction != CompactionPlan::None && self.dice.percent(70);
        let pulsar = self.dice.percent(60).then_some(ReaderClient::Pulsar { reads_compacted });
        let kafka = self.chance(60, Focus::Cleanup, 100).then_some(ReaderClient::Kafka { commits: false });
        for client in pulsar.into_iter().chain(kafka) {
            self.add(Stage::Review, Duration::ZERO, Action::Read { topic, client });
        }
    }

    pub(super) fn subscription(&self, topic: TopicId) -> SubscriptionPlan {
        let dice = &self.dice;
        let plan = &self.plan.topics[topic];
        let kinds = [SubType::Exclusive, SubType::Shared, SubType::Failover, SubType::KeyShared];
        let kind = dice.pick(if plan.has_segments() { &kinds[..2] } else { &kinds });
        let acks = [Acks::Individual, Acks::BatchIndex, Acks::Cumulative];
        let is_shared = matches!(kind, SubType::Shared | SubType::KeyShared);
        // The order of an exclusive subscription survives an abort only with cumulative acknowledgements.
        let acks = dice.pick(if is_shared { &acks[..2] } else { &acks });
        let may_use_transactions = plan.kind == TopicKind::Regular && (is_shared || acks == Acks::Cumulative);
        let uses_transactions = may_use_transactions && self.chance(12, Focus::Transactions, 70);
        SubscriptionPlan {
            topic,
            kind,
            consumers: if kind == SubType::Exclusive && !plan.has_segments() {
                1
            } else {
                dice.between(1..=3) as u32
            },
            acks,
            ack_receipts: self.chance(60, Focus::Failover, 100),
            hesitation_percent: dice.pick(&[0, 5, 30]),
            seeks: plan.kind == TopicKind::Regular && dice.percent(10),
            permits: dice.pick(&[1, 10, 1_000]),
            transactions: uses_transactions.then(|| self.transactions()),
            rocketmq: None,
            unselected: None,
        }
    }

    pub(super) fn add_producers(&mut self, topic: TopicId) {
        let count = self.dice.between(if self.focus == Focus::Resending { 3..=6 } else { 1..=3 });
        for _ in 0..count {
            let dice = &self.dice;
            let plan = &self.plan.topics[topic];
            let producer = ProducerPlan {
                topic,
                partition: dice.index(if plan.has_segments() {
                    1 << 16
                } else {
                    plan.partition_indexes().len()
                }) as u32,
                client: self.producer_client(topic, count == 1),
                messages: dice.pick(&[10, 60, 100, 200]),
                payload_bytes_max: dice.pick(&[10, 10, 300, 5_000]),
                tombstone_percent: if plan.compaction == CompactionPlan::None {
                    0
                } else {
                    dice.pick(&[0, 20, 50])
                },
                mishap_percent: if self.chance(40, Focus::Resending, 85) {
                    dice.pick(&[5, 25, 40])
                } else {
                    0
                },
            };
            self.add(Stage::Turbulence, self.client_start(), Action::Produce(producer));
        }
    }

    fn producer_client(&self, topic: TopicId, is_only: bool) -> ProducerClient {
        let dice = &self.dice;
        let plan = &self.plan.topics[topic];
        let is_recreated = self.plan.is_recreated(topic);
        match dice.index(100) {
            0..28 if plan.kind == TopicKind::Regular => {
                ProducerClient::Kafka { is_idempotent: dice.percent(75), is_compressed: dice.percent(40) }
            }
            // A request over HTTP would auto-create a deleted partitioned topic without its partitions.
            28..38 if plan.kind == TopicKind::Regular && !is_recreated => ProducerClient::Http,
            _ => ProducerClient::Pulsar(self.pulsar_producer(topic, is_only, is_recreated)),
        }
    }

    fn pulsar_producer(&self, topic: TopicId, is_only: bool, is_recreated: bool) -> PulsarProducer {
        use CompressionType::{Lz4, None, Snappy, Zlib, Zstd};
        let dice = &self.dice;
        let plan = &self.plan.topics[topic];
        let by_key = dice.percent(50);
        let mut batchings = vec![Batching::Single, Batching::Delayed, Batching::Java { by_key }];
        if !plan.has_segments() {
            batchings.extend([Batching::Java { by_key }, Batching::Cpp { by_key }, Batching::Cpp { by_key }]);
            batchings.extend([Batching::CppWithDelays, Batching::Go, Batching::Replicator]);
            // The history counts each chunk as a message, but compaction keeps or removes all chunks together.
            batchings.extend(
                (!matches!(plan.compaction, CompactionPlan::Kafka { .. })).then_some(Batching::Chunks),
            );
        }
        let batching = dice.pick(&batchings);
        // While deduplication is off, the broker reports no sequence id, and a restarted application would reuse ids.
        let is_suspended =
            |operation: &Operation| matches!(operation, Operation::Restrict(Restriction::NoDeduplication));
        let may_restart =
            !plan.has_segments() && !is_recreated && !self.plan.has_operation(topic, is_suspended);
        let recovery = match batching {
            _ if !may_restart
                || batching == Batching::Replicator
                || self.chance(50, Focus::Resending, 30) =>
            {
                Recovery::Resend
            }
            // As in Apache Pulsar, an application that replays messages must not batch them by key.
            Batching::Single | Batching::Java { by_key: false } | Batching::Cpp { by_key: false }
                if dice.percent(70) =>
            {
                Recovery::Replay
            }
            _ => Recovery::Continue,
        };
        // A chunk is a part of the compressed message, and the clients here check each chunk by itself.
        let is_plain = batching == Batching::Chunks || dice.percent(50);
        let compression = if is_plain { None } else { dice.pick(&[Lz4, Zlib, Zstd, Snappy]) };
        PulsarProducer { batching, compression, recovery, is_exclusive: is_only && dice.percent(30) }
    }
}
