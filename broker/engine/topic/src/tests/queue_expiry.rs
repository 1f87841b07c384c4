//! Tests the expiry of the messages that wait behind a queue's first one.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use magnetar_broker_message::Entry;
use magnetar_proto_pulsar::api::MessageMetadata;

use super::queues::{Letters, Protocol, both_kinds, describe, plain};
use crate::dispatch::MessageId;
use crate::testing::*;
use crate::*;

const PAST_THE_TTL: Duration = Duration::from_secs(61);

fn expiring_anywhere(letters: Option<&Arc<Letters>>) -> QueueOptions {
    let dead_letters = letters.map(|letters| Arc::clone(letters) as Arc<dyn DeadLetterTarget>);
    QueueOptions { expires_anywhere: true, dead_letters, ..plain() }
}

async fn publish_now(world: &World, topic: &Handle, texts: &[&str]) -> Vec<MessageId> {
    let mut producer = Peer::producing(topic).await;
    let publish_time = world.env.environment.clock.unix_ms();
    for text in texts {
        producer.send_with(text, MessageMetadata { publish_time, ..Default::default() });
    }
    producer.receipts(texts.len()).await.into_iter().map(MessageId::from).collect()
}

async fn until_ready(queue: &Protocol, messages: u64) {
    until("the expired messages have left", || async {
        let status = queue.status(true).await;
        (status.ready.messages, status.leaving) == (messages, 0)
    })
    .await;
}

#[tokio::test]
async fn a_message_expires_behind_one_without_expiry_only_if_the_queue_says_so() {
    for (expires_anywhere, priority_max) in [(false, 0), (true, 0), (true, 1)] {
        let world = World::start().await;
        for topic in both_kinds(&world).await {
            let letters = Arc::new(Letters::default());
            let options =
                QueueOptions { expires_anywhere, priority_max, ..expiring_anywhere(Some(&letters)) };
            let queue = Protocol::attach(&topic, options).await;
            publish_now(&world, &topic, &["first", "~old", "last"]).await;
            assert_eq!(queue.status(true).await.ready.messages, 3);
            world.clock.advance(PAST_THE_TTL);
            publish_now(&world, &topic, &["~young"]).await;
            until_ready(&queue, 4 - u64::from(expires_anywhere)).await;
            let expected = Vec::from_iter(expires_anywhere.then(|| ("~old".to_owned(), Exit::Expired)));
            assert_eq!(*letters.stored.lock().unwrap(), expected);
            queue.join(1, &[]);
            assert_eq!(queue.pull_texts().await, ["first", "last", "~young"]);
        }
    }
}

#[tokio::test]
async fn a_deep_backlog_expires_after_a_move_also_if_its_dead_letters_were_refused_before() {
    let world = World::start().await;
    let topic = world.topic().await;
    let letters = Arc::new(Letters { is_full: true.into(), ..Letters::default() });
    let queue = Protocol::attach(&topic, expiring_anywhere(Some(&letters))).await;
    publish_now(&world, &topic, &["kept", "~gone"].repeat(1_500)).await;
    queue.status(true).await;
    world.clock.advance(PAST_THE_TTL);
    until("the dead letters wait", || async { queue.status(true).await.leaving >= 1_000 }).await;
    let topic = world.reload(&topic).await;
    *letters.is_full.lock().unwrap() = false;
    let queue = Protocol::attach(&topic, expiring_anywhere(Some(&letters))).await;
    until_ready(&queue, 1_500).await;
    assert_eq!(*letters.stored.lock().unwrap(), vec![("~gone".to_owned(), Exit::Expired); 1_500]);
}

#[tokio::test]
async fn a_held_message_expires_only_after_its_return() {
    let world = World::start().await;
    let topic = world.topic().await;
    let queue = Protocol::attach(&topic, expiring_anywhere(None)).await;
    queue.join(1, &[]);
    let held = publish_now(&world, &topic, &["first", "~held"]).await;
    assert_eq!(queue.pull_texts().await.len(), 2);
    publish_now(&world, &topic, &["second", "~waiting"]).await;
    world.clock.advance(PAST_THE_TTL);
    until_ready(&queue, 1).await;
    assert_eq!(queue.status(true).await.unacknowledged, 2);
    for message in held {
        queue.settle(1, message, Settlement::Release);
    }
    assert_eq!(queue.status(true).await.ready.messages, 3);
    world.clock.advance(PAST_THE_TTL);
    until_ready(&queue, 2).await;
    assert_eq!(queue.pull_texts().await, ["first", "second"]);
}

#[tokio::test]
async fn the_backlog_before_the_first_expiring_message_is_not_examined_again_after_a_move() {
    static EXAMINED: AtomicUsize = AtomicUsize::new(0);
    fn counting(entry: &Entry) -> Traits {
        EXAMINED.fetch_add(usize::from(entry.bytes.ends_with(b"kept")), Ordering::Relaxed);
        describe(entry)
    }
    let world = World::start().await;
    let topic = world.topic().await;
    let queue = Protocol::attach(&topic, expiring_anywhere(None)).await;
    publish_now(&world, &topic, &["first", "kept", "kept", "~gone"]).await;
    queue.status(true).await;
    let topic = world.reload(&topic).await;
    world.clock.advance(PAST_THE_TTL);
    let queue =
        Protocol::attach(&topic, QueueOptions { describe: counting, ..expiring_anywhere(None) }).await;
    until_ready(&queue, 3).await;
    assert_eq!(EXAMINED.load(Ordering::Relaxed), 0);
}
