//! Tests a producer of a local topic, with in-process bookies and a manual clock.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_cluster::loading::Loader;
use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::config::BrokerConfig;
use magnetar_broker_metadata::namespace::{ClusterData, bootstrap};
use magnetar_broker_topic::policies::{Fixed, Rate, TopicPolicies};
use magnetar_broker_topic::testing::{World, until};
use magnetar_proto_pulsar::{api, entry};
use tokio::sync::mpsc;

use super::retry::PROGRESS_TIMEOUT;
use super::{ClientError, Messaging, Producer, ProducerEvent, ProducerOptions};

fn is_timeout(event: Option<ProducerEvent>, expected: u64) -> bool {
    let Some(ProducerEvent::Outcome { tag, result }) = event else { return false };
    tag == expected && matches!(result, Err(ClientError::Timeout(_)))
}

#[tokio::test]
async fn a_producer_without_progress_fails_its_entries_and_leaves_the_topic() {
    let world = World::start().await;
    let mut env = world.env.clone();
    let publish_rate = Rate { messages: Some(1), bytes: None, period: Duration::from_secs(3_600) };
    env.policies = Arc::new(Fixed(TopicPolicies { publish_rate, ..Default::default() }));
    let config = BrokerConfig::default();
    let metadata = Arc::clone(&env.managed_ledgers.metadata);
    bootstrap(&metadata, &config.cluster, &ClusterData::default(), 1).await.unwrap();
    let environment = env.environment.clone();
    let node = Node::alone(config, metadata, environment, Owner::default(), Arc::new(Loader(env)));
    let messaging = Arc::new(Messaging::new(&node, Default::default()));
    let topic = "persistent://public/default/t".parse().unwrap();
    let (sender, mut events) = mpsc::unbounded_channel();
    let mut producer = Producer::open(&messaging, &topic, ProducerOptions::default(), sender).await.unwrap();
    let message = entry::build(&api::MessageMetadata::default(), b"text");

    producer.send(0, message.clone()).await;
    producer.send(1, message.clone()).await;
    assert!(matches!(events.recv().await, Some(ProducerEvent::Outcome { tag: 0, result: Ok(_) })));
    let handle = messaging.node.topics.get(&topic).unwrap();
    let budget = messaging.budget_for(&handle);
    assert!(budget.used() > 0, "the throttled entry is charged to its tenant");

    world.clock.advance(PROGRESS_TIMEOUT);
    assert!(is_timeout(events.recv().await, 1));
    assert!(matches!(events.recv().await, Some(ProducerEvent::Closed { .. })));
    producer.send(2, message).await;
    assert!(is_timeout(events.recv().await, 2));
    until("the producer leaves", async || handle.stats().await.unwrap().publishers.is_empty()).await;
}
