//! Draws the clients that write in transactions.

use magnetar_proto_pulsar::api::CompressionType;

use super::{Focus, Generator};
use crate::plan::{
    Action, Batching, CompactionPlan, ProducerClient, ProducerPlan, PulsarProducer, Recovery, Stage, TopicId,
    TopicKind, TransactionPlan, TransactionProtocol, TransactorPlan,
};

impl Generator {
    /// The longest timeout ends before the cluster counts as healed.
    pub(super) fn transactions(&self) -> TransactionPlan {
        TransactionPlan {
            timeout: self.dice.millis(1_000..=20_000),
            abort_percent: self.dice.pick(&[0, 20, 50]),
            abandon_percent: self.dice.pick(&[0, 5, 20]),
        }
    }

    pub(super) fn add_transactors(&mut self) {
        if !self.chance(25, Focus::Transactions, 100) {
            return;
        }
        for _ in 0..self.dice.between(1..=3) {
            let kafka = TransactionProtocol::Kafka { has_epoch_per_transaction: self.dice.percent(50) };
            let protocol = self.dice.pick(&[TransactionProtocol::Pulsar, kafka]);
            let is_usable = |topic: &TopicId| match self.plan.topics[*topic].kind {
                TopicKind::Regular => true,
                TopicKind::NonPersistent => false,
                TopicKind::Scalable { .. } | TopicKind::Migrating => protocol == TransactionProtocol::Pulsar,
            };
            let topics = Vec::from_iter(
                (0..self.plan.topics.len())
                    .filter(is_usable)
                    .filter(|topic| !self.has_exclusive_producer(*topic)),
            );
            if topics.is_empty() {
                continue;
            }
            let mut producers = Vec::from_iter(
                (0..3).map(|_| self.transactional_producer(self.dice.pick(&topics), protocol)),
            );
            producers.sort_by_key(|producer| (producer.topic, producer.partition));
            producers.dedup_by_key(|producer| (producer.topic, producer.partition));
            let transactor = TransactorPlan { protocol, producers, transactions: self.transactions() };
            self.add(Stage::Turbulence, self.client_start(), Action::Transact(transactor));
        }
    }

    pub(super) fn has_exclusive_producer(&self, topic: TopicId) -> bool {
        self.plan.producers().any(|(_, producer)| {
            producer.topic == topic
                && matches!(producer.client, ProducerClient::Pulsar(client) if client.is_exclusive)
        })
    }

    pub(super) fn transactional_producer(
        &self,
        topic: TopicId,
        protocol: TransactionProtocol,
    ) -> ProducerPlan {
        let dice = &self.dice;
        let plan = &self.plan.topics[topic];
        let client = match protocol {
            TransactionProtocol::Pulsar => ProducerClient::Pulsar(PulsarProducer {
                batching: dice.pick(&[Batching::Single, Batching::Delayed, Batching::Java { by_key: false }]),
                compression: CompressionType::None,
                recovery: Recovery::Resend,
                is_exclusive: false,
            }),
            TransactionProtocol::Amqp => ProducerClient::Amqp { uses_exchanges: dice.percent(50) },
            TransactionProtocol::Kafka { .. } => {
                ProducerClient::Kafka { is_idempotent: true, is_compressed: dice.percent(40) }
            }
        };
        ProducerPlan {
            topic,
            partition: dice.index(if plan.has_segments() { 1 << 16 } else { plan.partition_indexes().len() })
                as u32,
            client,
            messages: dice.pick(&[30, 100, 200]),
            payload_bytes_max: dice.pick(&[10, 300]),
            tombstone_percent: if plan.compaction == CompactionPlan::None { 0 } else { dice.pick(&[0, 20]) },
            mishap_percent: dice.pick(&[0, 0, 15]),
        }
    }
}
