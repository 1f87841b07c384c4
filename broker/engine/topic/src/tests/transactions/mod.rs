//! Tests a topic's part in transactions. The tests take the coordinator's place, and send each outcome themselves.

mod acknowledging;
mod handover;
mod reading;
mod writing;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::BoxFuture;
use magnetar_broker_log::managed_ledger::MlConfig;
use magnetar_proto_base::ids::Position;
use magnetar_proto_pulsar::api::MessageMetadata;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::testing::*;
use crate::transactions::Outcome::{Aborted, Committed};
use crate::transactions::*;
use crate::*;

/// The outcomes that the test has decided. Every other transaction is open.
#[derive(Default)]
struct Decisions {
    outcomes: Mutex<BTreeMap<TransactionId, Outcome>>,
    /// While this is true, the responses to joins are delayed.
    is_slow: watch::Sender<bool>,
}

fn info(id: TransactionId) -> TransactionInfo {
    TransactionInfo { id, role: Some("cashier".into()), began_ms: 0, timeout_ms: 60_000 }
}

impl Coordinators for Decisions {
    fn join(
        &self,
        claim: Claim,
        _: Participant,
        _: Option<TransactionId>,
    ) -> BoxFuture<'static, Result<TransactionInfo, TransactionError>> {
        let Claim::Id { id, .. } = claim else { unreachable!("these tests name transactions by id") };
        let ended = |outcome: &Outcome| Err(TransactionError::Ended { outcome: *outcome, by_client: true });
        let result = self.outcomes.lock().get(&id).map_or(Ok(info(id)), ended);
        let mut is_slow = self.is_slow.subscribe();
        Box::pin(async move {
            drop(is_slow.wait_for(|is_slow| !is_slow).await);
            result
        })
    }

    fn status(&self, id: TransactionId) -> BoxFuture<'static, Result<Status, TransactionError>> {
        let status =
            self.outcomes.lock().get(&id).map_or(Status::Open(info(id)), |outcome| Status::Ended(*outcome));
        Box::pin(std::future::ready(Ok(status)))
    }
}

fn id(number: u64) -> TransactionId {
    TransactionId { coordinator: 3, number }
}

fn claim(number: u64) -> Claim {
    Claim::Id { id: id(number), role: None }
}

/// A topic with small ledgers, one producer, and a subscription `s` that keeps its log.
struct Stage {
    world: World,
    decisions: Arc<Decisions>,
    topic: Handle,
    producer: Peer,
}

impl Stage {
    async fn start() -> Stage {
        let mut world = World::start().await;
        let decisions = Arc::<Decisions>::default();
        world.env.coordinators = Some(decisions.clone());
        world.env.config = MlConfig { max_entries_per_ledger: 3, ..MlConfig::default() };
        let topic = world.topic().await;
        topic.create_subscription("s", StartPosition::Earliest, Default::default()).await.unwrap();
        Stage { producer: Peer::producing(&topic).await, world, decisions, topic }
    }

    /// Loads the topic again. After a crash, the previous owner has written no final snapshot.
    async fn reload(&mut self, is_crash: bool) {
        self.topic = if is_crash { self.world.topic().await } else { self.world.reload(&self.topic).await };
        self.producer = Peer::producing(&self.topic).await;
    }

    fn send_in(&mut self, number: u64, text: &str, metadata: MessageMetadata) {
        let metadata =
            MessageMetadata { txnid_most_bits: Some(3), txnid_least_bits: Some(number), ..metadata };
        let transaction = Some(Box::new(claim(number)));
        self.topic.publish(Publish { transaction, ..self.producer.next_publish(text, metadata) });
    }

    async fn write(&mut self, number: u64, text: &str) -> Position {
        self.send_in(number, text, keyed("key"));
        self.producer.receipts(1).await[0]
    }

    async fn write_plain(&mut self, text: &str) -> Position {
        self.producer.send_all([text]).await[0]
    }

    async fn end(&self, number: u64, outcome: Outcome) {
        self.decisions.outcomes.lock().insert(id(number), outcome);
        self.topic.end_transaction(Decision { id: id(number), outcome, producer: None }).await.unwrap();
    }

    /// Reads from the start to the last message id, as a table view does.
    async fn read_all(&self, read_compacted: bool) -> Vec<String> {
        let mut reader = Peer::new(&self.topic);
        let subscribe = reader.subscribe(0, "reader", SubscriptionType::Exclusive);
        let start = Some(StartPosition::Earliest);
        self.topic.subscribe(Subscribe { durable: false, start, read_compacted, ..subscribe }).await.unwrap();
        self.topic.flow(reader.consumer(0), 1_000);
        let last = self.topic.last_message_id(reader.consumer(0)).await.unwrap().position;
        let mut messages: Vec<Received> = Vec::new();
        while messages.last().map(|message| message.position) < last {
            messages.push(reader.message().await);
        }
        assert!(deliveries(&mut reader).await == 0, "nothing should follow the last message");
        self.topic.close_consumer(reader.consumer(0)).await.unwrap();
        messages.into_iter().map(|message| message.text).collect()
    }

    async fn backlog(&self) -> u64 {
        self.topic.stats().await.unwrap().subscriptions["s"].msg_backlog
    }
}

/// Returns the number of messages that were delivered and not yet received.
async fn deliveries(consumer: &mut Peer) -> usize {
    consumer.pending().await.iter().filter(|event| matches!(event, TopicEvent::Delivered(_))).count()
}

const KINDS: [SubscriptionType; 4] = [
    SubscriptionType::Exclusive,
    SubscriptionType::Failover,
    SubscriptionType::Shared,
    SubscriptionType::KeyShared,
];
