//! Tests producers and consumers on a topic that another broker owns, with two brokers and three bookies in
//! one process.

use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_core::client::{
    ClientError, Consumer, ConsumerOptions, Producer, ProducerEvent, ProducerOptions, Stored,
};
use magnetar_broker_metadata::config::{BrokerConfig, Membership};
use magnetar_broker_topic::{Acked, Acks, InitialPosition, SubscriptionType};
use magnetar_common::Environment;
use magnetar_common::net::{BindError, Listener, Network, Stream, TcpNetwork};
use magnetar_common::topic_name::TopicName;
use magnetar_ledger::{Client, ClientConfig};
use magnetar_proto_base::ids::Position;
use magnetar_proto_pulsar::{api, entry};
use magnetar_test_bookies::Bookies;
use tokio::io::{copy, duplex};
use tokio::sync::{mpsc, watch};
use tokio::task::unconstrained;

use super::Broker;

/// Timeout for every wait in these tests. Reaching it means that the test has failed.
const TIMEOUT: Duration = Duration::from_secs(60);

const MESSAGE_BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Copy, PartialEq)]
enum LinkState {
    Working,
    /// Requests are delivered, but responses are held back.
    ResponsesStalled,
    /// All open connections are broken.
    Cut,
}

/// A TCP network whose outgoing connections a test can stall or break.
struct UnreliableNetwork(watch::Sender<LinkState>);

impl Network for UnreliableNetwork {
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let Stream { mut reader, mut writer, peer } = TcpNetwork.connect(address).await?;
            let (sent, mut to_send) = duplex(64 << 10);
            let (mut to_receive, received) = duplex(64 << 10);
            let mut links = self.0.subscribe();
            tokio::spawn(async move {
                let answers = async {
                    tokio::select! {
                        biased;
                        _ = links.changed() => {}
                        _ = copy(&mut reader, &mut to_receive) => return,
                    }
                    if *links.borrow_and_update() == LinkState::ResponsesStalled {
                        links.changed().await.expect("the network outlives its connections");
                    }
                };
                tokio::select! {
                    () = answers => {}
                    _ = copy(&mut to_send, &mut writer) => {}
                }
            });
            Ok(Stream { reader: Box::new(received), writer: Box::new(sent), peer })
        })
    }

    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, Result<Box<dyn Listener>, BindError>> {
        TcpNetwork.bind(address)
    }
}

/// A cluster of two brokers. The tests connect through the first one, and the second one initially owns the
/// namespace's only bundle.
struct TwoBrokers {
    brokers: Vec<Broker>,
    network: Arc<UnreliableNetwork>,
    topic: TopicName,
    _bookies: Bookies,
}

impl TwoBrokers {
    async fn start() -> Self {
        let bookies = Bookies::start(3).await;
        let network = Arc::new(UnreliableNetwork(watch::Sender::new(LinkState::Working)));
        let unreliable = Environment { network: Arc::clone(&network) as _, ..Environment::system() };
        let mut brokers = Vec::new();
        for environment in [unreliable, Environment::system()] {
            let config = BrokerConfig {
                broker_port: 0,
                http_port: 0,
                membership: Membership::Cluster { lease: TIMEOUT },
                default_bundles: 1,
                max_message_bytes: MESSAGE_BYTES_MAX,
                amqp_max_message_bytes: MESSAGE_BYTES_MAX,
                ..BrokerConfig::default()
            };
            let ledgers =
                Client::new(bookies.metadata.clone(), Environment::system(), ClientConfig::default());
            let ledgers = ledgers.await.expect("a ledger client");
            brokers.push(
                Broker::start(
                    config,
                    Default::default(),
                    crate::Stores { metadata: bookies.metadata.clone(), ledgers, tier: None },
                    environment,
                )
                .await
                .expect("a start"),
            );
        }
        let topic = "persistent://public/default/t".parse().expect("a name");
        let two = TwoBrokers { brokers, network, topic, _bookies: bookies };
        for broker in &two.brokers {
            let cluster = broker.service().cluster.as_ref().expect("a cluster");
            until(async || cluster.directory().now().len() == 2).await;
        }
        // The subscription gives the bundle an owner, and keeps all messages.
        drop(two.consumer().await);
        two.move_to(1).await;
        two
    }

    async fn move_to(&self, broker: usize) {
        let cluster = |broker: usize| self.brokers[broker].service().cluster.as_ref().expect("a cluster");
        for (namespace, range) in cluster(1 - broker).held() {
            cluster(1 - broker).unload(&namespace, range, Some(cluster(broker).id())).await.expect("a move");
        }
        assert!(self.brokers[broker].service().ownership.is_owned(&self.topic));
    }

    async fn producer(&self) -> TestProducer {
        let (sender, events) = mpsc::unbounded_channel();
        let opened = Producer::open(
            &self.brokers[0].service().messaging,
            &self.topic,
            ProducerOptions::default(),
            sender,
        );
        TestProducer { producer: opened.await.expect("a producer"), events }
    }

    async fn consumer(&self) -> Consumer {
        let options = ConsumerOptions {
            start: None,
            subscription: "s".into(),
            consumer_name: None,
            kind: SubscriptionType::Failover,
            initial_position: InitialPosition::Earliest,
            is_durable: true,
        };
        Consumer::subscribe(&self.brokers[0].service().messaging, &self.topic, options)
            .await
            .expect("a consumer")
    }

    /// Returns the numbers of all stored messages up to and including the position `last`.
    async fn stored_up_to(&self, last: Position) -> Vec<u64> {
        let mut consumer = self.consumer().await;
        consumer.grant(u32::MAX);
        let mut numbers = Vec::new();
        loop {
            let (number, position) = receive(&mut consumer).await;
            numbers.push(number);
            if position == last {
                return numbers;
            }
        }
    }

    /// Returns how many messages the topic has stored and delivered since it was loaded.
    async fn counters(&self, owner: usize) -> (u64, u64) {
        let handle = self.brokers[owner].service().topics.get(&self.topic).expect("a loaded topic");
        let stats = handle.stats().await.expect("statistics");
        (stats.msg_in_counter, stats.msg_out_counter)
    }
}

struct TestProducer {
    producer: Producer,
    events: mpsc::UnboundedReceiver<ProducerEvent>,
}

impl TestProducer {
    async fn send(&mut self, numbers: Range<u64>) {
        for number in numbers {
            self.producer.send(number, message(number, 0)).await;
        }
    }

    async fn outcome(&mut self, expected_tag: u64) -> Result<Stored, ClientError> {
        match tokio::time::timeout(TIMEOUT, self.events.recv()).await {
            Ok(Some(ProducerEvent::Outcome { tag, result })) if tag == expected_tag => result,
            other => panic!("expected the outcome of {expected_tag}, got {other:?}"),
        }
    }

    /// Checks that the entries are confirmed in order at increasing positions, and returns the last position.
    async fn confirmed(&mut self, numbers: Range<u64>) -> Position {
        let mut last = None;
        for number in numbers {
            let position = self.outcome(number).await.expect("a receipt").position;
            assert!(position > last, "entry {number} is at {position:?}, after {last:?}");
            last = position;
        }
        last.expect("an entry")
    }
}

fn message(number: u64, padding: usize) -> Bytes {
    let payload = [&number.to_be_bytes()[..], &vec![0; padding]].concat();
    entry::build(&api::MessageMetadata { publish_time: 1, ..Default::default() }, &payload)
}

async fn receive(consumer: &mut Consumer) -> (u64, Position) {
    let delivery =
        tokio::time::timeout(TIMEOUT, consumer.receive()).await.expect("in time").expect("an entry");
    let payload = entry::split(&delivery.bytes).expect("an entry").payload;
    (u64::from_be_bytes(*payload.first_chunk().expect("a number")), delivery.position)
}

async fn receive_numbers(consumer: &mut Consumer, expected: Range<u64>) -> Position {
    let mut last = None;
    for number in expected {
        let (received, position) = receive(consumer).await;
        assert_eq!(received, number);
        last = Some(position);
    }
    last.expect("an entry")
}

fn up_to(position: Position) -> Acks {
    Acks { cumulative: true, entries: vec![Acked { position, remaining: Vec::new(), batch_size: None }] }
}

async fn until(mut holds: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !holds().await {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, waiting).await.expect("in time");
}

#[tokio::test]
async fn entries_are_stored_once_and_in_order_while_their_topic_moves() {
    let two = TwoBrokers::start().await;
    let mut sending = two.producer().await;
    let moves = async {
        for broker in [0, 1, 0, 1] {
            two.move_to(broker).await;
        }
    };
    let mut sent = 0;
    let sends = async {
        loop {
            sending.send(sent..sent + 1).await;
            sent += 1;
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        () = moves => {}
        () = sends => {}
    }
    sending.send(sent..sent + 100).await;
    let last = sending.confirmed(0..sent + 100).await;
    assert_eq!(two.stored_up_to(last).await, Vec::from_iter(0..sent + 100));
}

#[tokio::test]
async fn entries_without_a_receipt_are_sent_again_in_order_after_the_connection_breaks() {
    let two = TwoBrokers::start().await;
    let mut sending = two.producer().await;
    sending.send(0..10).await;
    sending.confirmed(0..10).await;
    two.network.0.send_replace(LinkState::ResponsesStalled);
    // The owner stores all entries although no receipt arrives, which shows that they are pipelined.
    sending.send(10..20).await;
    until(async || two.counters(1).await.0 == 20).await;
    two.network.0.send_replace(LinkState::Cut);
    sending.send(20..30).await;
    let last = sending.confirmed(10..30).await;
    assert_eq!(two.stored_up_to(last).await, Vec::from_iter((0..20).chain(10..30)));
}

#[tokio::test]
async fn a_producer_waits_when_its_window_is_full() {
    let two = TwoBrokers::start().await;
    let mut sending = two.producer().await;
    two.network.0.send_replace(LinkState::ResponsesStalled);
    let mut sent = 0;
    while unconstrained(sending.producer.send(sent, message(sent, 50_000))).now_or_never().is_some() {
        sent += 1;
        assert!(sent < 100, "the producer keeps 5 MB");
    }
    two.network.0.send_replace(LinkState::Cut);
    sending.confirmed(0..sent).await;
}

#[tokio::test]
async fn producers_share_a_connection_that_an_oversized_entry_does_not_break() {
    let two = TwoBrokers::start().await;
    let mut all = vec![two.producer().await];
    let owner = two.brokers[1].service();
    for _ in 0..20 {
        all.push(two.producer().await);
    }
    all[0].send(0..1).await;
    all[0].producer.send(1, message(1, 2 * MESSAGE_BYTES_MAX)).await;
    all[0].send(2..3).await;
    all[0].confirmed(0..1).await;
    assert!(matches!(all[0].outcome(1).await, Err(ClientError::TooLarge { .. })));
    let last = all[0].confirmed(2..3).await;
    let stats = owner.topics.get(&two.topic).expect("a loaded topic").stats().await.expect("statistics");
    assert_eq!(stats.publishers.len(), 21);
    assert!(stats.publishers.iter().all(|publisher| publisher.address == stats.publishers[0].address));
    assert_eq!(two.stored_up_to(last).await, [0, 2]);
}

#[tokio::test]
async fn a_consumer_receives_what_it_permits_from_a_local_topic_and_from_a_remote_one() {
    for owner in [0, 1] {
        let two = TwoBrokers::start().await;
        two.move_to(owner).await;
        let mut sending = two.producer().await;
        sending.send(0..10).await;
        sending.confirmed(0..10).await;
        let mut consumer = two.consumer().await;
        consumer.grant(4);
        let fourth = receive_numbers(&mut consumer, 0..4).await;
        consumer.acknowledge(up_to(fourth)).await.expect("a durable acknowledgement");
        assert_eq!(two.counters(owner).await, (10, 4));
        drop(consumer);
        let mut consumer = two.consumer().await;
        consumer.grant(6);
        receive_numbers(&mut consumer, 4..10).await;
    }
}

#[tokio::test]
async fn a_consumer_continues_behind_its_acknowledgements_after_a_move_or_a_broken_connection() {
    let two = TwoBrokers::start().await;
    let mut sending = two.producer().await;
    sending.send(0..40).await;
    sending.confirmed(0..40).await;
    let mut consumer = two.consumer().await;
    consumer.grant(10);
    let mut last = receive_numbers(&mut consumer, 0..10).await;
    for (step, owner) in (1..).zip([None, Some(0), Some(1)]) {
        match owner {
            Some(owner) => two.move_to(owner).await,
            None => drop(two.network.0.send_replace(LinkState::Cut)),
        }
        // This acknowledgement is the first call that makes the consumer subscribe again.
        consumer.acknowledge(up_to(last)).await.expect("a durable acknowledgement");
        consumer.grant(10);
        last = receive_numbers(&mut consumer, step * 10..step * 10 + 10).await;
    }
}
