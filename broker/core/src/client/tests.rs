//! Tests a producer of a local topic, with in-process bookies and a manual clock.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use magnetar_broker_cluster::loading::Loader;
use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::config::BrokerConfig;
use magnetar_broker_metadata::namespace::{ClusterData, bootstrap};
use magnetar_broker_topic::policies::{Fixed, Rate, TopicPolicies};
use magnetar_broker_topic::testing::{World, until};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_pulsar::{api, entry};
use tokio::sync::mpsc;

use super::retry::{PROGRESS_TIMEOUT, RETRY_DELAY_MIN};
use super::{BatchWriter, ClientError, Messaging, Producer, ProducerEvent, ProducerOptions};

fn is_timeout(event: Option<ProducerEvent>, expected: u64) -> bool {
    let Some(ProducerEvent::Outcome { tag, result }) = event else { return false };
    tag == expected && matches!(result, Err(ClientError::Timeout(_)))
}

async fn messaging_with(world: &World, policies: TopicPolicies) -> Arc<Messaging> {
    let mut env = world.env.clone();
    env.policies = Arc::new(Fixed(policies));
    let config = BrokerConfig::default();
    let metadata = Arc::clone(&env.managed_ledgers.metadata);
    bootstrap(&metadata, &config.cluster, &ClusterData::default(), 1).await.unwrap();
    let environment = env.environment.clone();
    let node = Node::alone(config, metadata, environment, Owner::default(), Arc::new(Loader(env)));
    Arc::new(Messaging::new(&node, Default::default()))
}

#[tokio::test]
async fn a_batch_writer_keeps_its_producer_between_batches_and_leaves_the_topic_when_it_closes() {
    let world = World::start().await;
    let messaging = messaging_with(&world, TopicPolicies::default()).await;
    let topic: TopicName = "persistent://public/default/t".parse().unwrap();
    let message = entry::build(&api::MessageMetadata::default(), &[0; 10_000]);
    let mut writer = BatchWriter::new(&messaging, ProducerOptions::default());
    let mut positions = Vec::new();
    for _ in 0..2 {
        // The batch is larger than the first send window.
        for outcome in writer.write(vec![(topic.clone(), message.clone()); 5]).await {
            positions.push(outcome.unwrap().position.unwrap());
        }
    }
    assert!(positions.len() == 10 && positions.is_sorted_by(|a, b| a < b), "{positions:?}");
    let handle = messaging.node.topics.get(&topic).unwrap();
    assert_eq!(handle.stats().await.unwrap().publishers.len(), 1);
    writer.close().await;
    assert!(handle.stats().await.unwrap().publishers.is_empty());
}

#[tokio::test]
async fn a_batch_writer_follows_a_topic_that_was_unloaded_between_batches_and_stores_each_entry_once() {
    let world = World::start().await;
    let messaging = messaging_with(&world, TopicPolicies::default()).await;
    let topic: TopicName = "persistent://public/default/t".parse().unwrap();
    let batch = vec![(topic.clone(), entry::build(&api::MessageMetadata::default(), &[0; 10_000])); 5];
    let mut writer = BatchWriter::new(&messaging, ProducerOptions::default());
    let mut outcomes = writer.write(batch.clone()).await;
    messaging.node.topics.unload(&topic).await.unwrap();
    {
        let mut writing = pin!(writer.write(batch));
        assert!((&mut writing).now_or_never().is_none());
        world.clock.advance(RETRY_DELAY_MIN);
        outcomes.extend(writing.await);
    }
    let positions = Vec::from_iter(outcomes.into_iter().map(|outcome| outcome.unwrap().position.unwrap()));
    assert!(positions.len() == 10 && positions.is_sorted_by(|a, b| a < b), "{positions:?}");
    let stats = messaging.node.topics.get(&topic).unwrap().stats().await.unwrap();
    assert_eq!(stats.publishers.len(), 1);
    assert_eq!(stats.msg_in_counter, 5);
}

#[tokio::test]
async fn a_producer_without_progress_fails_its_entries_and_leaves_the_topic() {
    let world = World::start().await;
    let publish_rate = Rate { messages: Some(1), bytes: None, period: Duration::from_secs(3_600) };
    let messaging = messaging_with(&world, TopicPolicies { publish_rate, ..Default::default() }).await;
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
