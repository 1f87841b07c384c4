use magnetar_proto_pulsar::api;

use crate::dispatch::{Routing, STICKY_RANGE, key_hash};
use crate::in_process::QUEUED_BYTES_MAX;
use crate::testing::*;
use crate::*;

#[tokio::test]
async fn an_exclusive_consumer_gets_everything_in_order() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut consumer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    let mut producer = Peer::producing(&topic).await;
    let positions = producer.send_all(numbers(0..500)).await;
    let got = consumer.messages(500).await;
    assert_eq!(got.iter().map(|m| m.position).collect::<Vec<_>>(), positions);
    assert_eq!(got.iter().map(|m| m.text.clone()).collect::<Vec<_>>(), numbers(0..500));
    assert!(got.iter().all(|m| m.redeliveries == 0 && m.ack_set.is_empty()));
}

/// Regression test: each consumer sent a whole run of its backlog before it noticed that the shared
/// connection was full. With a few hundred consumers, that exceeded the connection's queue limit.
#[tokio::test]
async fn consumers_of_one_connection_share_its_queue_limit() {
    const CONSUMERS: u64 = 60;
    let world = World::start().await;
    let topic = world.topic().await;
    let mut peer = Peer::new(&topic);
    for id in 0..CONSUMERS {
        peer.join(id, &format!("s{id}"), SubscriptionType::Exclusive, 0).await;
    }
    let mut producer = Peer::producing(&topic).await;
    let texts: Vec<String> = (0..200).map(|n| format!("{n:01000}")).collect();
    producer.send_all(&texts).await;
    for id in 0..CONSUMERS {
        topic.flow(peer.consumer(id), 1_000);
    }
    until("the connection is full", async || peer.queued_bytes() >= QUEUED_BYTES_MAX).await;
    topic.subscriptions().await.unwrap();
    assert!(peer.queued_bytes() < 2 * QUEUED_BYTES_MAX, "{}", peer.queued_bytes());
    let mut got = vec![Vec::new(); CONSUMERS as usize];
    for message in peer.messages(texts.len() * CONSUMERS as usize).await {
        got[message.consumer as usize].push(message.text);
    }
    assert!(got.iter().all(|got| *got == texts), "every consumer should get all messages in order");
}

#[tokio::test]
async fn entries_that_left_memory_are_read_from_bookies() {
    let mut world = World::start().await;
    world.env.limits.tail_cache_bytes = 1_000;
    world.env.limits.read_ahead_bytes = 2_000;
    let topic = world.topic().await;
    let mut producer = Peer::producing(&topic).await;
    producer.send_all(numbers(0..600)).await;
    let mut consumer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    assert_eq!(consumer.texts(600).await, numbers(0..600));
    let mut shared = Peer::new(&topic);
    shared.join(0, "shared", SubscriptionType::Shared, 1_000).await;
    let first = shared.messages(600).await;
    topic.redeliver(
        shared.consumer(0),
        vec![first[3].position, first[4].position, first[200].position],
        None,
    );
    let again = shared.messages(3).await;
    assert_eq!(again.iter().map(|m| m.text.as_str()).collect::<Vec<_>>(), ["3", "4", "200"]);
    assert!(again.iter().all(|m| m.redeliveries == 1));
}

/// A consumer can acknowledge messages from an earlier connection before it grants permits on the new one.
#[tokio::test]
async fn dispatch_continues_after_acknowledgements_that_overtake_it_by_whole_ledgers() {
    use SubscriptionType::{Exclusive, Failover, KeyShared, Shared};
    for kind in [Exclusive, Failover, Shared, KeyShared] {
        let mut world = World::start().await;
        world.env.config.max_entries_per_ledger = 3;
        let topic = world.topic().await;
        let mut consumer = Peer::new(&topic);
        consumer.join(0, "s", kind, 0).await;
        let mut producer = Peer::producing(&topic).await;
        let mut positions: Vec<magnetar_proto_base::ids::Position> = Vec::new();
        while positions.len() < 2 || positions[0].ledger_id == positions[positions.len() - 1].ledger_id {
            positions.extend(producer.send_all(["acknowledged"]).await);
        }
        producer.send_all(["next"]).await;
        consumer.ack(0, &positions).await;
        topic.flow(consumer.consumer(0), 10);
        assert_eq!(consumer.texts(1).await, ["next"], "{kind:?}");
    }
}

#[tokio::test]
async fn reading_goes_on_over_ledgers() {
    let mut world = World::start().await;
    world.env.config.max_entries_per_ledger = 10;
    let topic = world.topic().await;
    let mut live = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    let mut producer = Peer::producing(&topic).await;
    for n in 0..7 {
        producer.send_all(numbers(n * 5..n * 5 + 5)).await;
    }
    assert_eq!(live.texts(35).await, numbers(0..35));
    let topic = world.reload(&topic).await;
    let mut later = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    let got = later.messages(35).await;
    assert_eq!(got.iter().map(|m| m.text.clone()).collect::<Vec<_>>(), numbers(0..35));
    assert!(got[0].position.ledger_id < got[34].position.ledger_id);
    later.ack(0, &got[..34].iter().map(|m| m.position).collect::<Vec<_>>()).await;
    assert_eq!(topic.stats().await.unwrap().subscriptions["s"].msg_backlog, 1);
}

#[tokio::test]
async fn nothing_is_sent_without_permits_and_a_batch_may_overdraw_them() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut consumer = Peer::new(&topic);
    consumer.join(0, "s", SubscriptionType::Exclusive, 0).await;
    let mut producer = Peer::producing(&topic).await;
    for n in 0..4 {
        producer.send_with(&n.to_string(), batch_of(10));
    }
    producer.receipts(4).await;
    assert!(consumer.pending().await.is_empty());
    topic.flow(consumer.consumer(0), 15);
    assert_eq!(consumer.texts(2).await, ["0", "1"]);
    topic.flow(consumer.consumer(0), 5);
    assert!(consumer.pending().await.is_empty());
    topic.flow(consumer.consumer(0), 1);
    assert_eq!(consumer.texts(1).await, ["2"]);
}

#[tokio::test]
async fn a_connection_that_does_not_drain_gets_no_more_until_it_does() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut producer = Peer::producing(&topic).await;
    let big = "x".repeat(QUEUED_BYTES_MAX / 4);
    producer.send_all(vec![big; 12]).await;
    let mut consumer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    topic.subscriptions().await.unwrap();
    assert!(consumer.queued_bytes() < QUEUED_BYTES_MAX + QUEUED_BYTES_MAX / 2);
    assert_eq!(consumer.messages(12).await.len(), 12);
}

#[tokio::test]
async fn a_second_exclusive_consumer_and_another_type_are_refused() {
    let world = World::start().await;
    let topic = world.topic().await;
    let first = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    // Repeating the same subscribe command succeeds.
    topic.subscribe(first.subscribe(0, "s", SubscriptionType::Exclusive)).await.unwrap();
    let second = Peer::new(&topic);
    let refused = topic.subscribe(second.subscribe(0, "s", SubscriptionType::Exclusive)).await;
    let Err(TopicError::ConsumerBusy { holder: Some(holder), .. }) = refused else { panic!("busy") };
    assert_eq!(holder, Holder(first.id));
    let refused = topic.subscribe(second.subscribe(0, "s", SubscriptionType::Shared)).await;
    assert!(matches!(refused, Err(TopicError::ConsumerBusy { .. })), "{refused:?}");
    topic.close_consumer(first.consumer(0)).await.unwrap();
    topic.subscribe(second.subscribe(0, "s", SubscriptionType::Shared)).await.unwrap();
}

#[tokio::test]
async fn failover_goes_to_the_next_consumer_with_what_was_not_acknowledged() {
    let world = World::start().await;
    let topic = world.named("persistent://public/default/t-partition-0").await;
    let mut peer = Peer::new(&topic);
    peer.join(0, "s", SubscriptionType::Failover, 1_000).await;
    assert!(matches!(peer.next().await, TopicEvent::Active { is_active: true, .. }));
    peer.join(1, "s", SubscriptionType::Failover, 1_000).await;
    assert!(matches!(peer.next().await, TopicEvent::Active { consumer_id: 1, is_active: false }));
    let mut producer = Peer::producing(&topic).await;
    producer.send_all(numbers(0..10)).await;
    let got = peer.messages(10).await;
    assert!(got.iter().all(|m| m.consumer == 0));
    peer.ack(0, &[got[0].position, got[1].position, got[3].position]).await;
    topic.close_consumer(peer.consumer(0)).await.unwrap();
    let rest = peer.messages(7).await;
    assert!(rest.iter().all(|m| m.consumer == 1));
    assert_eq!(rest[..3].iter().map(|m| m.text.as_str()).collect::<Vec<_>>(), ["2", "4", "5"]);
}

#[tokio::test]
async fn redelivery_on_an_exclusive_subscription_rewinds_with_the_new_epoch() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut peer = Peer::new(&topic);
    let subscribe = peer.subscribe(0, "s", SubscriptionType::Exclusive);
    topic.subscribe(Subscribe { consumer_epoch: Some(3), ..subscribe }).await.unwrap();
    topic.flow(peer.consumer(0), 100);
    let mut producer = Peer::producing(&topic).await;
    producer.send_all(["a", "b", "c"]).await;
    let got = peer.messages(3).await;
    assert!(got.iter().all(|m| m.epoch == Some(3)));
    peer.ack(0, &[got[1].position]).await;
    topic.redeliver(peer.consumer(0), vec![], Some(4));
    let again = peer.messages(2).await;
    assert_eq!(
        again.iter().map(|m| (m.text.as_str(), m.epoch)).collect::<Vec<_>>(),
        [("a", Some(4)), ("c", Some(4))]
    );
}

#[tokio::test]
async fn readers_start_at_the_requested_position_and_leave_no_subscription() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut producer = Peer::producing(&topic).await;
    let at = producer.send_all(numbers(0..5)).await;
    let mut peer = Peer::new(&topic);
    let starts = [
        (StartPosition::Earliest, 5),
        (StartPosition::Latest, 0),
        (StartPosition::At { position: at[2], ack_set: vec![] }, 3),
        (StartPosition::At { position: delivery::after(at[4]), ack_set: vec![] }, 0),
    ];
    for (n, (start, expected)) in starts.into_iter().enumerate() {
        let id = n as u64;
        let subscribe = peer.subscribe(id, &format!("reader-{n}"), SubscriptionType::Exclusive);
        topic.subscribe(Subscribe { durable: false, start: Some(start), ..subscribe }).await.unwrap();
        topic.flow(peer.consumer(id), 100);
        let got = peer.texts(expected).await;
        assert_eq!(got, numbers(5 - expected as u32..5));
        assert!(peer.pending().await.is_empty());
    }
    assert_eq!(topic.subscriptions().await.unwrap().len(), 4);
    topic.connection_closed(peer.id);
    assert!(topic.subscriptions().await.unwrap().is_empty());
}

const HALF: u32 = STICKY_RANGE / 2;

/// Publishes one message for each of several keys. Returns the keys in the lower and in the upper half of the
/// hash range.
async fn keys_of_both_halves(topic: &Handle) -> (Vec<String>, Vec<String>) {
    let mut producer = Peer::producing(topic).await;
    let keys = numbers(0..20);
    for key in &keys {
        producer.send_with(key, keyed(key));
    }
    producer.receipts(keys.len()).await;
    keys.into_iter().partition(|key| key_hash(key.as_bytes()) % STICKY_RANGE < HALF)
}

/// Java readers request a subset of the keys by sending Key_Shared hash ranges on an Exclusive subscription.
#[tokio::test]
async fn a_reader_gets_the_keys_that_it_asked_for() {
    let world = World::start().await;
    let topic = world.topic().await;
    let (low, high) = keys_of_both_halves(&topic).await;
    for (id, (range, expected)) in
        [((0, HALF - 1), low), ((HALF, STICKY_RANGE - 1), high)].into_iter().enumerate()
    {
        let mut reader = Peer::new(&topic);
        let subscribe = reader.subscribe(0, &format!("reader-{id}"), SubscriptionType::Exclusive);
        let key_shared =
            KeySharedPolicy { routing: Routing::Sticky, ranges: vec![range], out_of_order: false };
        topic.subscribe(Subscribe { durable: false, key_shared, ..subscribe }).await.unwrap();
        topic.flow(reader.consumer(0), 100);
        assert!(!expected.is_empty());
        assert_eq!(reader.texts(expected.len()).await, expected);
        assert!(reader.pending().await.is_empty());
    }
}

#[tokio::test]
async fn what_a_consumer_did_not_ask_for_is_for_the_next_one() {
    let world = World::start().await;
    let topic = world.topic().await;
    let (low, high) = keys_of_both_halves(&topic).await;
    let mut first = Peer::new(&topic);
    let key_shared =
        KeySharedPolicy { routing: Routing::Sticky, ranges: vec![(0, HALF - 1)], out_of_order: false };
    let subscribe = first.subscribe(0, "s", SubscriptionType::Exclusive);
    topic.subscribe(Subscribe { key_shared, ..subscribe }).await.unwrap();
    topic.flow(first.consumer(0), 100);
    for expected in &low {
        let got = first.message().await;
        assert_eq!(got.text, *expected);
        first.ack(0, &[got.position]).await;
    }
    assert!(first.pending().await.is_empty());
    topic.close_consumer(first.consumer(0)).await.unwrap();
    let mut second = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    assert_eq!(second.texts(high.len()).await, high);
}

#[tokio::test]
async fn the_last_message_id_is_exact() {
    let world = World::start().await;
    let topic = world.named("persistent://public/default/t-partition-2").await;
    let mut consumer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    let empty = topic.last_message_id(consumer.consumer(0)).await.unwrap();
    assert_eq!((empty.position, empty.batch_index, empty.partition), (None, -1, 2));
    let mut producer = Peer::producing(&topic).await;
    let single = producer.send_all(["one"]).await[0];
    let last = topic.last_message_id(consumer.consumer(0)).await.unwrap();
    assert_eq!((last.position, last.batch_index), (Some(single), -1));
    producer.send_with("batch", batch_of(1));
    let batch = producer.receipts(1).await[0];
    producer.send_with("marker", api::MessageMetadata { marker_type: Some(1), ..Default::default() });
    producer.receipts(1).await;
    let last = topic.last_message_id(consumer.consumer(0)).await.unwrap();
    assert_eq!((last.position, last.batch_index), (Some(batch), 0));
    // The marker is not delivered to any consumer.
    assert_eq!(consumer.texts(2).await, ["one", "batch"]);
    consumer.ack(0, &[single, batch]).await;
    assert_eq!(topic.stats().await.unwrap().subscriptions["s"].msg_backlog, 0);
}

#[tokio::test]
async fn a_backlog_is_read_beside_the_topic_without_what_was_acknowledged() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut producer = Peer::producing(&topic).await;
    let mut consumer = Peer::consuming(&topic, SubscriptionType::Shared).await;
    let positions = producer.send_all(numbers(0..500)).await;
    consumer.texts(500).await;
    let acked: Vec<_> = positions.iter().copied().filter(|position| position.entry_id.0 % 5 != 1).collect();
    consumer.ack(0, &acked).await;
    let mut backlog = topic.backlog("s").await.unwrap();
    // The snapshot does not include entries that are published later.
    producer.send_all(["late"]).await;
    backlog.skip_to(positions[100]);
    let mut found = Vec::new();
    loop {
        let entries = backlog.next().await.unwrap();
        if entries.is_empty() {
            break;
        }
        found.extend(entries.into_iter().map(|entry| entry.position));
    }
    let expected: Vec<_> = positions[100..].iter().copied().filter(|p| !acked.contains(p)).collect();
    assert_eq!(found, expected);
}

#[tokio::test]
async fn a_bad_name_is_refused_for_a_new_subscription_and_keeps_working_for_a_stored_one() {
    for name in ["line\nbreak".to_owned(), "n".repeat(2_000)] {
        let world = World::start().await;
        let topic = world.topic().await;
        let peer = Peer::new(&topic);
        let durable = || peer.subscribe(0, &name, SubscriptionType::Shared);
        let producer = AddProducer { initial_subscription: Some(name.clone()), ..peer.add_producer(0) };
        let outcomes = [
            topic.subscribe(durable()).await,
            topic.subscribe(Subscribe { durable: false, ..durable() }).await,
            topic.create_subscription(&name, StartPosition::Earliest, Default::default()).await,
            topic.add_producer(producer).await.map(drop),
        ];
        assert!(
            outcomes.iter().all(|outcome| matches!(outcome, Err(TopicError::NotAllowed(_)))),
            "{outcomes:?}"
        );

        topic.copy_subscription(&name, StartPosition::Earliest, Default::default()).await.unwrap();
        let topic = world.reload(&topic).await;
        let peer = Peer::new(&topic);
        topic.subscribe(peer.subscribe(0, &name, SubscriptionType::Shared)).await.unwrap();
        topic.delete_subscription(&name, true).await.unwrap();
        assert_eq!(topic.subscriptions().await.unwrap(), [""; 0]);
    }
}
