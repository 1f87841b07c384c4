use std::sync::Arc;

use magnetar_proto_pulsar::api;

use crate::testing::*;
use crate::*;

#[tokio::test]
async fn closing_notifies_all_clients_and_keeps_all_data() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut producer = Peer::producing(&topic).await;
    let mut consumer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    for n in 0..100 {
        producer.send(&n.to_string());
    }
    topic.close(CloseReason::Shutdown).await.unwrap();
    topic.closed().await;
    assert!(topic.is_closed());
    producer.receipts(100).await;
    assert!(matches!(producer.next().await, TopicEvent::Detached { attached: Attached::Producer(_), .. }));
    assert!(matches!(
        consumer.pending_now().last(),
        Some(TopicEvent::Detached { attached: Attached::Consumer(_), .. })
    ));
    // Closing again succeeds. Any other request gets `NotReady`, which makes the client look up the topic
    // again.
    topic.close(CloseReason::Unload).await.unwrap();
    let late = topic.stats().await;
    assert!(matches!(late, Err(TopicError::NotReady(_))), "{late:?}");

    let topic = world.topic().await;
    let mut consumer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    assert_eq!(consumer.texts(100).await, numbers(0..100));
}

/// Regression test: SUCCESS was sent from the request's own task, so CLOSE_CONSUMER could overtake it. The Go
/// client does not know a consumer before its SUCCESS, so it dropped the close and then waited for messages
/// forever.
#[tokio::test]
async fn a_client_gets_its_success_response_before_it_is_disconnected() {
    for name in [TOPIC, "non-persistent://public/default/t"] {
        let world = World::start().await;
        let topic = world.named(name).await;
        let mut peer = Peer::new(&topic);
        let subscribe = peer.subscribe(0, "s", SubscriptionType::Exclusive);
        let add_producer = peer.add_producer(0);
        // Any notification works here, because only the order matters.
        let answer = |request_id| {
            let client = Arc::clone(&subscribe.client);
            move || client.acknowledged(0, request_id, Ok(()))
        };
        let consumer = answer(1);
        let producer = answer(2);
        let subscribe = Subscribe { welcome: Welcome::new(move |()| consumer()), ..subscribe };
        let add_producer = AddProducer { welcome: Welcome::new(move |_| producer()), ..add_producer };
        // All requests are queued before the topic handles the first, and the callers do not resume before
        // the topic has closed.
        let (subscribed, added, closed) = tokio::join!(
            topic.subscribe(subscribe),
            topic.add_producer(add_producer),
            topic.close(CloseReason::Unload)
        );
        assert!(subscribed.is_ok() && added.is_ok() && closed.is_ok());
        let events = peer.pending_now();
        let answered = |id| {
            events.iter().position(
                |event| matches!(event, TopicEvent::Acknowledged { request_id, .. } if *request_id == id),
            )
        };
        let sent_away = |whom| {
            events
                .iter()
                .position(|event| matches!(event, TopicEvent::Detached { attached, .. } if *attached == whom))
        };
        assert!(answered(1).expect("told") < sent_away(Attached::Consumer(0)).expect("told"));
        assert!(answered(2).expect("told") < sent_away(Attached::Producer(0)).expect("told"));
    }
}

#[tokio::test]
async fn clients_of_a_moving_topic_are_redirected_once_the_next_owner_is_known() {
    let world = World::start().await;
    for next in [Some("pulsar://next:6650"), None] {
        let topic = world.topic().await;
        let mut producer = Peer::producing(&topic).await;
        let mut consumer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
        producer.send_all(["x"]).await;
        let departed = topic.hand_over().await;
        topic.closed().await;
        assert!(departed.has_producers());
        let is_close = |event: &TopicEvent| matches!(event, TopicEvent::Detached { .. });
        assert!(
            !producer.pending_now().iter().any(is_close),
            "the producer was disconnected before the next owner was known"
        );
        assert!(
            !consumer.pending_now().iter().any(is_close),
            "the consumer was disconnected before the next owner was known"
        );
        match next {
            Some(next) => departed.send_to(next),
            None => drop(departed),
        }
        for peer in [&mut producer, &mut consumer] {
            let TopicEvent::Detached { next: url, .. } = peer.next().await else {
                panic!("expected the client to be disconnected")
            };
            assert_eq!(url.as_deref(), next);
        }
    }
}

#[tokio::test]
async fn a_topic_can_have_its_ledger_before_its_first_producer() {
    let world = World::start().await;
    let topic = world.topic().await;
    let before = topic.internal_stats().await.unwrap().ledgers.len();
    topic.prepare().await.unwrap();
    let after = topic.internal_stats().await.unwrap().ledgers.len();
    assert_eq!((before, after), (0, 1));
    Peer::producing(&topic).await.send_all(["x"]).await;
    assert_eq!(topic.internal_stats().await.unwrap().ledgers.len(), 1);
}

#[tokio::test]
async fn a_topic_opened_for_writing_has_its_ledger_at_once() {
    let world = World::start().await;
    let topic = open(world.env.clone(), TOPIC.parse().unwrap(), Purpose::Publish).await.unwrap();
    assert_eq!(topic.internal_stats().await.unwrap().ledgers.len(), 1);
    Peer::producing(&topic).await.send_all(["x"]).await;
    assert_eq!(topic.internal_stats().await.unwrap().ledgers.len(), 1);
}

#[tokio::test]
async fn deleting_needs_force_while_a_client_is_connected_and_leaves_nothing() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut producer = Peer::producing(&topic).await;
    producer.send_all(["x"]).await;
    topic.create_subscription("s", StartPosition::Earliest, Default::default()).await.unwrap();
    let refused = topic.close(CloseReason::Delete { force: false }).await;
    assert!(matches!(refused, Err(TopicError::InUse(_))), "{refused:?}");
    topic.close(CloseReason::Delete { force: true }).await.unwrap();
    assert!(matches!(producer.next().await, TopicEvent::Detached { attached: Attached::Producer(_), .. }));
    topic.closed().await;
    let left = world.env.managed_ledgers.metadata.children("/managed-ledgers").await.unwrap();
    assert!(left.is_empty(), "{left:?}");
    let topic = world.topic().await;
    assert!(topic.subscriptions().await.unwrap().is_empty());
    assert_eq!(topic.last_position().await.unwrap(), None);
}

/// A reader has no durable cursor, and the next owner trims ledgers before the reader can reconnect.
#[tokio::test]
async fn what_only_a_reader_still_needs_outlives_a_move_of_the_topic() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut peer = Peer::producing(&topic).await;
    let sent = peer.send_all(["a", "b", "c"]).await;
    let mut reader = Peer::new(&topic);
    let from_the_first =
        Subscribe { durable: false, ..reader.subscribe(0, "reader", SubscriptionType::Exclusive) };
    topic.subscribe(from_the_first).await.unwrap();
    topic.flow(reader.consumer(0), 1);
    assert_eq!(reader.texts(1).await, ["a"]);
    let mut consumer = Peer::consuming(&topic, SubscriptionType::Shared).await;
    consumer.messages(3).await;
    consumer.ack(0, &sent).await;

    let topic = world.reload(&topic).await;
    // Open a new ledger, so that the previous one is not the last and could be trimmed.
    topic.prepare().await.unwrap();
    let entries = async || {
        serde_json::to_value(topic.internal_stats().await.unwrap()).unwrap()["numberOfEntries"].clone()
    };
    assert_eq!(entries().await, 3);
    world.clock.advance(READER_GRACE_PERIOD);
    until("the fully read entries are trimmed", async || entries().await == 0).await;
}

#[tokio::test]
async fn stats_have_the_names_that_tools_read() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut producer = Peer::producing(&topic).await;
    let mut consumer = Peer::consuming(&topic, SubscriptionType::Shared).await;
    producer.send_all(["a", "b"]).await;
    let got = consumer.messages(2).await;
    consumer.ack(0, &[got[0].position]).await;
    let stats = serde_json::to_value(topic.stats().await.unwrap()).unwrap();
    assert_eq!(stats["msgInCounter"], 2);
    assert_eq!(stats["publishers"][0]["accessMode"], "Shared");
    assert_eq!(stats["publishers"][0]["producerName"], "test-0-0");
    let subscription = &stats["subscriptions"]["s"];
    assert_eq!((&subscription["type"], &subscription["msgBacklog"]), (&"Shared".into(), &1.into()));
    assert_eq!((&subscription["isDurable"], &subscription["unackedMessages"]), (&true.into(), &1.into()));
    let one = &subscription["consumers"][0];
    assert_eq!((&one["consumerName"], &one["availablePermits"]), (&"consumer-0".into(), &998.into()));
    let internal = serde_json::to_value(topic.internal_stats().await.unwrap()).unwrap();
    assert_eq!((&internal["numberOfEntries"], &internal["state"]), (&2.into(), &"LedgerOpened".into()));
    assert_eq!(internal["lastConfirmedEntry"], got[1].position.to_string());
    assert_eq!(internal["cursors"]["s"]["markDeletePosition"], got[0].position.to_string());
}

#[tokio::test]
async fn an_incomplete_chunked_message_does_not_block_the_end_of_a_terminated_topic() {
    let chunk = |uuid: &str, id| api::MessageMetadata {
        uuid: Some(uuid.into()),
        chunk_id: Some(id),
        num_chunks_from_msg: Some(3),
        ..Default::default()
    };
    let world = World::start().await;
    let mut topic = world.topic().await;
    let mut producer = Peer::producing(&topic).await;
    for id in 0..3 {
        producer.send_with("whole", chunk("a", id));
    }
    for id in 0..2 {
        producer.send_with("cut off", chunk("b", id));
    }
    let positions = producer.receipts(5).await;
    let _keeps_all = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    topic.seal().await.unwrap();

    for (subscription, kind) in [("now", SubscriptionType::Exclusive), ("reloaded", SubscriptionType::Shared)]
    {
        let mut consumer = Peer::new(&topic);
        consumer.join(0, subscription, kind, 10).await;
        assert_eq!(consumer.texts(3).await, ["whole"; 3]);
        let last = topic.last_message_id(consumer.consumer(0)).await.unwrap();
        assert_eq!(last.position, Some(positions[2]));
        assert!(!topic.is_drained(subscription).await.unwrap());
        consumer.ack(0, &positions[..3]).await;
        assert!(topic.is_drained(subscription).await.unwrap());
        topic = world.reload(&topic).await;
    }
}
