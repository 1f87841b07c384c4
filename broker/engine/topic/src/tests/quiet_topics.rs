//! Tests that a topic with one message in ten minutes takes little of the metadata store.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_log::managed_ledger::{LedgerGrowth, Retention};
use magnetar_proto_base::ids::Position;

use crate::policies::{Fixed, TopicPolicies};
use crate::testing::{Peer, World, until};
use crate::*;

const PAUSE: Duration = Duration::from_secs(10 * 60);
const WEEK: Duration = Duration::from_secs(7 * 24 * 60 * 60);
const MESSAGES_PER_WEEK: usize = 1_008;
const METADATA_BYTES_MAX: usize = 4_000;

async fn world_with_a_week_of_retention() -> World {
    let mut world = World::start().await;
    world.env.config.growth = LedgerGrowth::ALL;
    let retention = Retention { time: Some(WEEK), size_bytes: None };
    world.env.policies = Arc::new(Fixed(TopicPolicies { retention, ..TopicPolicies::default() }));
    world
}

async fn metadata_bytes(world: &World) -> usize {
    let records = world.env.managed_ledgers.metadata.scan("/", None, usize::MAX).await.unwrap();
    records.iter().map(|(key, value)| key.len() + value.bytes.len()).sum()
}

#[tokio::test]
async fn a_topic_that_is_unloaded_between_its_messages_takes_at_most_4_kb_for_a_week() {
    let world = world_with_a_week_of_retention().await;
    let before = metadata_bytes(&world).await;
    let mut sent = Vec::<(Position, String)>::new();
    for number in 0..MESSAGES_PER_WEEK {
        let topic = world.topic().await;
        if number == 0 {
            topic.create_subscription("s", StartPosition::Earliest, Default::default()).await.unwrap();
        }
        let text = number.to_string();
        sent.push((Peer::producing(&topic).await.send_all([&text]).await[0], text));
        topic.close(CloseReason::Shutdown).await.unwrap();
        topic.closed().await;
        world.clock.advance(PAUSE);
    }
    let bytes = metadata_bytes(&world).await - before;
    println!("the topic takes {bytes} bytes of metadata");
    assert!(bytes <= METADATA_BYTES_MAX, "{bytes}");
    let mut consumer = Peer::new(&world.topic().await);
    consumer.join(0, "s", SubscriptionType::Exclusive, 2_000).await;
    let received = consumer.messages(MESSAGES_PER_WEEK).await;
    assert_eq!(Vec::from_iter(received.into_iter().map(|message| (message.position, message.text))), sent);
}

#[tokio::test]
async fn the_count_of_a_resumed_ledger_includes_the_messages_of_its_earlier_owners() {
    let world = world_with_a_week_of_retention().await;
    let mut sent = Vec::new();
    for _ in 0..3 {
        let topic = world.topic().await;
        sent.extend(Peer::producing(&topic).await.send_all(["a", "b"]).await);
        let history = topic.history(None).await.unwrap();
        for (skipped, from) in sent.iter().enumerate() {
            assert_eq!(history.count_from(*from).await.messages as usize, sent.len() - skipped);
        }
        topic.close(CloseReason::Shutdown).await.unwrap();
        topic.closed().await;
    }
    assert!(sent.iter().all(|position| position.ledger_id == sent[0].ledger_id), "{sent:?}");
}

#[tokio::test]
async fn a_loaded_topic_whose_consumer_keeps_up_has_few_ledgers_and_still_deletes_old_messages() {
    let world = world_with_a_week_of_retention().await;
    let topic = world.topic().await;
    let mut consumer = Peer::new(&topic);
    consumer.join(0, "s", SubscriptionType::Exclusive, 10_000).await;
    let mut producer = Peer::producing(&topic).await;
    for _ in 0..MESSAGES_PER_WEEK * 3 / 2 {
        producer.send_all(["x".repeat(1_000)]).await;
        let position = consumer.message().await.position;
        consumer.ack(0, &[position]).await;
        world.clock.advance(PAUSE);
        let ledgers = topic.internal_stats().await.unwrap().ledgers.len();
        assert!(ledgers <= 8, "{ledgers}");
    }
    let entries = || async { topic.internal_stats().await.unwrap().number_of_entries as usize };
    until("the oldest ledgers are deleted", || async { entries().await <= MESSAGES_PER_WEEK * 5 / 4 + 10 })
        .await;
    assert!(entries().await >= MESSAGES_PER_WEEK);
}
