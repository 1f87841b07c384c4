use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use magnetar_broker_log::managed_ledger::test_store::FailingStore;
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_proto_base::ids::Position;
use magnetar_proto_pulsar::api;

use crate::testing::*;
use crate::*;

/// Simulates a crash by opening the topic again. The new owner fences the old one, which never closes, so
/// only durable state survives.
async fn crash(world: &World) -> Handle {
    world.topic().await
}

#[tokio::test]
async fn after_a_crash_confirmed_acknowledgements_hold_and_others_are_delivered_again() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut producer = Peer::producing(&topic).await;
    producer.send_all(numbers(0..20)).await;
    let mut consumer = Peer::consuming(&topic, SubscriptionType::Shared).await;
    let got = consumer.messages(20).await;
    let acked: Vec<_> = [0, 1, 2, 5, 7, 8, 19].map(|n| got[n].position).into();
    consumer.ack(0, &acked).await;

    let topic = crash(&world).await;
    let mut consumer = Peer::consuming(&topic, SubscriptionType::Shared).await;
    let again = consumer.texts(13).await;
    let expected: Vec<u32> = (0..20).filter(|n| ![0, 1, 2, 5, 7, 8, 19].contains(n)).collect();
    assert_eq!(again, expected.iter().map(|n| n.to_string()).collect::<Vec<_>>());
    assert!(consumer.pending().await.is_empty());
}

#[tokio::test]
async fn acknowledgements_without_an_answer_are_written_after_a_while_and_at_closing() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut producer = Peer::producing(&topic).await;
    producer.send_all(numbers(0..3)).await;
    let mut consumer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    let got = consumer.messages(3).await;
    let quietly = |position| Acks { cumulative: false, entries: whole(&[position]) };
    // Let the topic write its gauges one last time.
    topic.subscriptions().await.unwrap();
    world.clock.advance(Duration::from_secs(5));
    until("the gauges are written", || async { !topic.last_gauges(Default::default()).1 }).await;
    topic.subscriptions().await.unwrap();
    assert!(
        world.clock.sleepers() <= 1,
        "an idle topic should have no timer except the one for its ledger's age"
    );
    topic.ack(consumer.consumer(0), quietly(got[0].position), None);
    topic.subscriptions().await.unwrap();
    topic.ack(consumer.consumer(0), quietly(got[1].position), None);
    let topic = world.reload(&topic).await;
    let mut consumer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    assert_eq!(consumer.texts(1).await, ["2"]);
    assert!(consumer.pending().await.is_empty());
}

#[tokio::test]
async fn a_cumulative_acknowledgement_covers_all_before_and_is_not_for_shared() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut producer = Peer::producing(&topic).await;
    producer.send_all(numbers(0..10)).await;
    let mut consumer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    let got = consumer.messages(10).await;
    let all_before = |message: &Received| Acks { cumulative: true, entries: whole(&[message.position]) };
    assert_eq!(consumer.ack_with(0, all_before(&got[6])).await, Ok(()));
    let mut shared = Peer::new(&topic);
    shared.join(0, "shared", SubscriptionType::Shared, 100).await;
    let also = shared.messages(10).await;
    let refused = shared.ack_with(0, all_before(&also[6])).await;
    assert!(matches!(refused, Err(AckError::NotAllowed(_))), "{refused:?}");

    let topic = crash(&world).await;
    let mut consumer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    assert_eq!(consumer.texts(3).await, ["7", "8", "9"]);
    assert_eq!(topic.stats().await.unwrap().subscriptions["shared"].msg_backlog, 10);
}

#[tokio::test]
async fn what_is_left_of_a_batch_is_delivered_with_its_ack_set() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut producer = Peer::producing(&topic).await;
    producer.send_with("batch", batch_of(10));
    producer.receipts(1).await;
    let mut consumer = Peer::consuming(&topic, SubscriptionType::Shared).await;
    let got = consumer.message().await;
    let partly = |left| {
        let acked = Acked { position: got.position, remaining: vec![left], batch_size: Some(10) };
        Acks { cumulative: false, entries: vec![acked] }
    };
    consumer.ack_with(0, partly(0b11_1111_0000)).await.unwrap();
    assert_eq!(topic.stats().await.unwrap().subscriptions["s"].unacked_messages, 6);
    topic.redeliver(consumer.consumer(0), vec![], None);
    assert_eq!(consumer.message().await.ack_set, [0b11_1111_0000]);

    let topic = crash(&world).await;
    let mut consumer = Peer::new(&topic);
    consumer.join(0, "s", SubscriptionType::Exclusive, 100).await;
    assert_eq!(consumer.message().await.ack_set, [0b11_1111_0000]);
    let stats = topic.stats().await.unwrap();
    assert_eq!(stats.subscriptions["s"].consumers[0].available_permits, 94);
    consumer.ack_with(0, partly(0b1111)).await.unwrap();
    assert_eq!(topic.stats().await.unwrap().subscriptions["s"].msg_backlog, 0);
}

#[tokio::test]
async fn seek_disconnects_consumers_and_starts_at_the_requested_entry() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut producer = Peer::producing(&topic).await;
    for n in 0..10u64 {
        let metadata = api::MessageMetadata { publish_time: 1_000 + n * 10, ..Default::default() };
        producer.send_with(&n.to_string(), metadata);
    }
    let at = producer.receipts(10).await;
    let cases = [
        (SeekTarget::Id(StartPosition::At { position: at[4], ack_set: vec![] }), 4),
        (SeekTarget::Id(StartPosition::Earliest), 0),
        (SeekTarget::Id(StartPosition::Latest), 10),
        (SeekTarget::PublishTime(1_055), 6),
        (SeekTarget::PublishTime(1_060), 6),
        (SeekTarget::PublishTime(0), 0),
        (SeekTarget::PublishTime(9_999), 10),
    ];
    for kind in [SubscriptionType::Exclusive, SubscriptionType::Shared] {
        for (target, first) in cases.clone() {
            let mut peer = Peer::new(&topic);
            peer.join(0, "s", kind, 0).await;
            topic.seek(peer.consumer(0), target.clone()).await.unwrap();
            let closed = peer.pending_now();
            assert!(
                matches!(closed.last(), Some(TopicEvent::Detached { attached: Attached::Consumer(0), .. })),
                "{closed:?}"
            );
            peer.join(0, "s", kind, 100).await;
            assert_eq!(peer.texts(10 - first as usize).await, numbers(first..10), "{target:?}");
            topic.close_consumer(peer.consumer(0)).await.unwrap();
        }
    }
    let gone = topic.seek(Peer::new(&topic).consumer(0), SeekTarget::PublishTime(1)).await;
    assert!(matches!(gone, Err(TopicError::Invalid(_))), "{gone:?}");
}

#[tokio::test]
async fn a_reader_that_seeks_is_waited_for_a_while() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut producer = Peer::producing(&topic).await;
    producer.send_all(numbers(0..3)).await;
    let mut peer = Peer::new(&topic);
    let read =
        |peer: &Peer| Subscribe { durable: false, ..peer.subscribe(0, "r", SubscriptionType::Exclusive) };
    topic.subscribe(read(&peer)).await.unwrap();
    topic.seek(peer.consumer(0), SeekTarget::Id(StartPosition::Latest)).await.unwrap();
    assert!(matches!(peer.next().await, TopicEvent::Detached { attached: Attached::Consumer(_), .. }));
    topic.subscribe(read(&peer)).await.unwrap();
    topic.flow(peer.consumer(0), 10);
    producer.send_all(["new"]).await;
    assert_eq!(peer.texts(1).await, ["new"]);
    topic.seek(peer.consumer(0), SeekTarget::Id(StartPosition::Earliest)).await.unwrap();
    world.clock.advance(Duration::from_secs(60));
    while !topic.subscriptions().await.unwrap().is_empty() {}
}

#[tokio::test]
async fn a_seek_is_durable_and_forgets_what_was_acknowledged() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut producer = Peer::producing(&topic).await;
    producer.send_all(numbers(0..5)).await;
    let mut consumer = Peer::consuming(&topic, SubscriptionType::Shared).await;
    let got = consumer.messages(5).await;
    consumer.ack(0, &got.iter().map(|m| m.position).collect::<Vec<_>>()).await;
    topic.seek(consumer.consumer(0), SeekTarget::Id(StartPosition::Earliest)).await.unwrap();
    let topic = crash(&world).await;
    let mut consumer = Peer::consuming(&topic, SubscriptionType::Shared).await;
    assert_eq!(consumer.texts(5).await, numbers(0..5));
}

#[tokio::test]
async fn a_new_subscription_starts_where_it_was_asked_to_and_keeps_its_place() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut producer = Peer::producing(&topic).await;
    producer.send_all(["old"]).await;
    let peer = Peer::new(&topic);
    let latest = peer.subscribe(0, "latest", SubscriptionType::Shared);
    let latest = Subscribe { initial_position: InitialPosition::Latest, ..latest };
    topic.subscribe(latest).await.unwrap();
    producer.send_all(["new"]).await;
    let missing = Subscribe { create_missing: false, ..peer.subscribe(1, "nope", SubscriptionType::Shared) };
    let refused = topic.subscribe(missing).await;
    assert!(matches!(refused, Err(TopicError::SubscriptionNotFound(_))), "{refused:?}");

    let topic = crash(&world).await;
    let mut peer = Peer::new(&topic);
    peer.join(0, "latest", SubscriptionType::Shared, 10).await;
    assert_eq!(peer.texts(1).await, ["new"]);
}

#[tokio::test]
async fn unsubscribing_deletes_the_cursor_unless_others_use_it() {
    let world = World::start().await;
    let topic = world.topic().await;
    let one = Peer::new(&topic);
    let mut two = Peer::new(&topic);
    one.join(0, "s", SubscriptionType::Shared, 1).await;
    two.join(0, "s", SubscriptionType::Shared, 1).await;
    let refused = topic.unsubscribe(one.consumer(0), false).await;
    assert!(matches!(refused, Err(TopicError::ConsumerBusy { .. })), "{refused:?}");
    topic.unsubscribe(one.consumer(0), true).await.unwrap();
    assert!(matches!(two.next().await, TopicEvent::Detached { attached: Attached::Consumer(_), .. }));
    assert!(topic.subscriptions().await.unwrap().is_empty());
    let topic = crash(&world).await;
    assert!(topic.subscriptions().await.unwrap().is_empty());
}

#[tokio::test]
async fn administrators_skip_expire_peek_and_reset() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut producer = Peer::producing(&topic).await;
    let at = producer.send_all(numbers(0..10)).await;
    topic.create_subscription("s", StartPosition::Earliest, Default::default()).await.unwrap();
    let again = topic.create_subscription("s", StartPosition::Earliest, Default::default()).await;
    assert!(matches!(again, Err(TopicError::Exists(_))), "{again:?}");
    let backlog = async || topic.stats().await.unwrap().subscriptions["s"].msg_backlog;
    assert_eq!(backlog().await, 10);
    topic.skip("s", 3).await.unwrap();
    assert_eq!(backlog().await, 7);
    assert_eq!(topic.peek("s", 1).await.unwrap().map(|e| e.position), Some(at[3]));
    assert_eq!(topic.peek("s", 7).await.unwrap().map(|e| e.position), Some(at[9]));
    assert_eq!(topic.peek("s", 8).await.unwrap().map(|e| e.position), None);
    assert_eq!(topic.read(at[2]).await.unwrap().map(|e| e.position), Some(at[2]));
    topic
        .reset_cursor("s", SeekTarget::Id(StartPosition::At { position: at[1], ack_set: vec![] }))
        .await
        .unwrap();
    assert_eq!(backlog().await, 9);
    topic.expire("s", 60).await.unwrap();
    assert_eq!(backlog().await, 9, "no entry should be old enough to expire");
    world.clock.advance(Duration::from_secs(61));
    topic.expire("s", 60).await.unwrap();
    assert_eq!(backlog().await, 0);
    topic.reset_cursor("s", SeekTarget::Id(StartPosition::Earliest)).await.unwrap();
    topic.skip_all("s").await.unwrap();
    assert_eq!(backlog().await, 0);
    let consumer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    let refused = topic.delete_subscription("s", false).await;
    assert!(matches!(refused, Err(TopicError::InUse(_))), "{refused:?}");
    topic.close_consumer(consumer.consumer(0)).await.unwrap();
    topic.delete_subscription("s", false).await.unwrap();
    assert!(topic.subscriptions().await.unwrap().is_empty());
}

/// Gives the world a metadata store that can lose responses. The returned store counts down the transactions
/// that still get a response.
fn with_failing_store(world: &mut World, applies: bool) -> Arc<FailingStore> {
    let store = Arc::clone(&world.env.managed_ledgers.metadata);
    let lost = Arc::new(FailingStore { store, left: AtomicUsize::new(usize::MAX), applies });
    world.env.managed_ledgers.metadata = lost.clone();
    lost
}

/// Regression test: the subscription was forgotten at once, and reappeared with its backlog when the topic
/// was reloaded.
#[tokio::test]
async fn a_subscription_that_could_not_be_deleted_is_there_still_and_can_be_deleted_again() {
    for by_consumer in [false, true] {
        let mut world = World::start().await;
        let lost = with_failing_store(&mut world, false);
        let topic = world.topic().await;
        let mut peer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
        let sent = Peer::producing(&topic).await.send_all(numbers(0..2)).await;
        lost.left.store(0, Ordering::Release);
        let refused = if by_consumer {
            topic.unsubscribe(peer.consumer(0), false).await
        } else {
            topic.delete_subscription("s", true).await
        };
        lost.left.store(usize::MAX, Ordering::Release);
        assert!(matches!(refused, Err(TopicError::Persistence(_))), "{refused:?}");
        assert_eq!(topic.subscriptions().await.unwrap(), ["s"]);
        assert_eq!(
            peer.texts(2).await,
            ["0", "1"],
            "the consumer should be unaffected by the failed deletion"
        );
        peer.ack(0, &sent).await;
        topic.unsubscribe(peer.consumer(0), false).await.unwrap();
        assert!(topic.subscriptions().await.unwrap().is_empty());
        assert!(world.reload(&topic).await.subscriptions().await.unwrap().is_empty());
    }
}

#[tokio::test]
async fn a_subscription_whose_deletion_was_not_answered_is_gone() {
    let mut world = World::start().await;
    let lost = with_failing_store(&mut world, true);
    let topic = world.topic().await;
    let peer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    lost.left.store(0, Ordering::Release);
    topic.unsubscribe(peer.consumer(0), false).await.unwrap();
    lost.left.store(usize::MAX, Ordering::Release);
    assert!(topic.subscriptions().await.unwrap().is_empty());
    assert!(world.reload(&topic).await.subscriptions().await.unwrap().is_empty());
}

/// Regression test: a fenced owner took over a cursor that belonged to the new owner.
#[tokio::test]
async fn a_fenced_owner_does_not_take_over_a_cursor_of_the_next_owner() {
    let world = World::start().await;
    let old = world.topic().await;
    let heir = world.topic().await;
    let mut consumer = Peer::consuming(&heir, SubscriptionType::Exclusive).await;
    let sent = Peer::producing(&heir).await.send_all(numbers(0..2)).await;
    assert_eq!(consumer.texts(2).await, ["0", "1"]);
    let late = Peer::new(&old);
    let refused = old.subscribe(late.subscribe(0, "s", SubscriptionType::Exclusive)).await;
    assert!(matches!(refused, Err(TopicError::NotReady(_))), "{refused:?}");
    old.closed().await;
    consumer.ack(0, &sent).await;
    assert_eq!(heir.stats().await.unwrap().subscriptions["s"].msg_backlog, 0);
}

#[tokio::test]
async fn a_recreated_topic_inherits_no_subscription_from_a_fenced_owner() {
    let world = World::start().await;
    let old = world.topic().await;
    world.topic().await.close(CloseReason::Delete { force: false }).await.unwrap();
    let refused = old.create_subscription("s", StartPosition::Earliest, Default::default()).await;
    assert!(matches!(refused, Err(TopicError::NotReady(_))), "{refused:?}");
    old.closed().await;
    assert!(world.topic().await.subscriptions().await.unwrap().is_empty());
}

/// Regression test: the Go client blocks until its acknowledgement gets a response, so it did not even
/// reconnect.
#[tokio::test]
async fn an_acknowledgement_that_comes_too_late_is_answered_with_an_error() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut peer = Peer::consuming(&topic, SubscriptionType::Shared).await;
    let sent = Peer::producing(&topic).await.send_all(["a"]).await;
    peer.message().await;
    topic.close_consumer(peer.consumer(0)).await.unwrap();
    let refused = answer(&world, &mut peer, sent[0], Duration::ZERO).await;
    assert_eq!(refused, Err(AckError::Gone));
    topic.close(CloseReason::Unload).await.unwrap();
    topic.closed().await;
    let acks = Acks { cumulative: false, entries: whole(&sent) };
    topic.ack(peer.consumer(0), acks, Some(peer.waiter(0, 8)));
    let answers = peer.pending_now();
    let is_rejected =
        |event: &TopicEvent| matches!(event, TopicEvent::Acknowledged { request_id: 8, outcome: Err(_), .. });
    assert!(answers.iter().any(is_rejected), "{answers:?}");
}

/// Regression test: the acknowledgement, and its client, waited for as long as the bookies were unavailable.
#[tokio::test]
async fn an_acknowledgement_that_cannot_be_made_durable_is_answered_with_an_error_and_may_be_repeated() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut peer = Peer::consuming(&topic, SubscriptionType::Shared).await;
    let sent = Peer::producing(&topic).await.send_all(numbers(0..10_000)).await;
    peer.message().await;
    // Create more holes than the cursor can persist in the metadata store.
    let holes: Vec<Position> = sent.iter().copied().skip(1).step_by(2).collect();
    peer.ack(0, &holes).await;
    world.set_read_only(true).await;
    let refused = answer(&world, &mut peer, sent[0], Duration::ZERO).await;
    assert!(matches!(refused, Err(AckError::NotDurable(_))), "{refused:?}");

    world.set_read_only(false).await;
    assert_eq!(answer(&world, &mut peer, sent[0], STEP).await, Ok(()));
}

/// Regression test: full disks stayed full, because consumed entries could be neither acknowledged nor
/// trimmed.
#[tokio::test]
async fn acknowledgements_free_space_while_all_bookies_are_read_only() {
    let world = World::start().await;
    let topic = world.topic().await;
    let sent = Peer::producing(&topic).await.send_all(numbers(0..10)).await;
    topic.create_subscription("s", StartPosition::Earliest, Default::default()).await.unwrap();
    // The reload leaves the topic without a writable ledger, as after a publish that the bookies rejected.
    let topic = world.reload(&topic).await;
    world.set_read_only(true).await;
    let mut peer = Peer::consuming(&topic, SubscriptionType::Shared).await;
    assert_eq!(peer.texts(10).await, numbers(0..10));
    assert_eq!(answer(&world, &mut peer, sent[3], STEP).await, Ok(()));
    let topic = world.reload(&topic).await;
    let backlog = async |topic: &Handle| topic.stats().await.unwrap().subscriptions["s"].msg_backlog;
    assert_eq!(backlog(&topic).await, 9);
    let mut peer = Peer::consuming(&topic, SubscriptionType::Shared).await;
    for position in &sent {
        assert_eq!(answer(&world, &mut peer, *position, Duration::ZERO).await, Ok(()));
    }
    world.clock.advance(READER_GRACE_PERIOD);
    until("the storage is freed", || async { topic.stats().await.unwrap().storage_size == 0 }).await;
    let ledgers = &world.env.managed_ledgers.ledgers;
    until("the ledger is deleted", || async { ledgers.metadata(sent[0].ledger_id).await.is_err() }).await;

    world.set_read_only(false).await;
    let next = Peer::producing(&topic).await.send_all(["next"]).await;
    assert!(next[0] > sent[9]);
    until("the new message is in the backlog", async || backlog(&topic).await == 1).await;
}

/// The step by which the test advances the clock.
const STEP: Duration = Duration::from_millis(100);

/// Acknowledges an entry and returns the response, advancing the clock while it waits. The bookies get
/// `pause` of real time per step.
async fn answer(world: &World, peer: &mut Peer, position: Position, pause: Duration) -> Result<(), AckError> {
    let acks = Acks { cumulative: false, entries: whole(&[position]) };
    peer.topic.ack(peer.consumer(0), acks, Some(peer.waiter(0, 7)));
    let answered = async {
        loop {
            for event in peer.pending().await {
                if let TopicEvent::Acknowledged { outcome, .. } = event {
                    return outcome;
                }
            }
            world.clock.advance(STEP);
            SystemClock::default().sleep(pause).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), answered)
        .await
        .expect("the acknowledgement should get a response")
}
