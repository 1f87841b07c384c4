use magnetar_broker_message::Format;
use magnetar_common::budget::ByteBudget;
use magnetar_proto_pulsar::entry;

use crate::testing::*;
use crate::*;

#[tokio::test]
async fn each_send_gets_its_receipt_in_order_with_its_own_numbers() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut peer = Peer::producing(&topic).await;
    for n in 0..10u64 {
        topic.publish(Publish {
            transaction: None,
            key: peer.producer(0),
            sequence_id: n * 10,
            highest_sequence_id: Some(n * 10 + 9),
            is_chunk: false,
            format: Format::Pulsar,
            headers_and_payload: entry::build(&batch_of(10), b"x"),
            ticket: ByteBudget::new(64).try_acquire(1).unwrap(),
        });
    }
    let mut last = None;
    for n in 0..10 {
        let receipt = peer.receipt().await;
        assert_eq!((receipt.sequence_id, receipt.highest_sequence_id), (n * 10, Some(n * 10 + 9)));
        assert!(last < receipt.position);
        last = receipt.position;
    }
}

#[tokio::test]
async fn a_burst_leaves_no_large_queue_behind() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut peer = Peer::producing(&topic).await;
    peer.send_all(numbers(0..2_000)).await;
    let capacity = topic.run_sync(|topic| Ok(topic.publishing.in_flight_capacity())).await.unwrap();
    assert!(capacity <= magnetar_common::collections::KEPT_CAPACITY, "{capacity}");
}

#[tokio::test]
async fn names_are_made_up_and_a_taken_one_is_refused_with_its_holder() {
    let world = World::start().await;
    let topic = world.topic().await;
    let one = Peer::new(&topic);
    let two = Peer::new(&topic);
    let first = topic.add_producer(one.add_producer(0)).await.unwrap();
    let second = topic.add_producer(two.add_producer(0)).await.unwrap();
    assert_ne!(first.name, second.name);
    assert_eq!((first.last_sequence_id, first.topic_epoch, first.ready), (-1, None, true));

    let named = |peer: &Peer, id, epoch| AddProducer {
        name: Some("mine".into()),
        user_provided_name: true,
        epoch,
        ..peer.add_producer(id)
    };
    topic.add_producer(named(&one, 1, 0)).await.unwrap();
    let refused = topic.add_producer(named(&two, 1, 0)).await;
    let Err(TopicError::ProducerBusy { holder: Some(holder), .. }) = refused else { panic!("busy") };
    assert_eq!(holder, Holder(one.id));
    // The same producer is accepted again, both for a repeated command and for a reconnect.
    topic.add_producer(named(&one, 1, 0)).await.unwrap();
    topic.add_producer(named(&one, 1, 1)).await.unwrap();
    topic.connection_closed(one.id);
    topic.add_producer(named(&two, 1, 0)).await.unwrap();
}

#[tokio::test]
async fn a_generated_name_follows_its_client_to_a_new_connection() {
    let world = World::start().await;
    let topic = world.topic().await;
    let old = Peer::new(&topic);
    let new = Peer::new(&topic);
    let name = topic.add_producer(old.add_producer(0)).await.unwrap().name;
    let again = AddProducer { name: Some(name.clone()), epoch: 1, ..new.add_producer(0) };
    assert_eq!(topic.add_producer(again).await.unwrap().name, name);
}

#[tokio::test]
async fn exclusive_access_is_refused_waited_for_or_taken_by_force() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut peers: Vec<Peer> = (0..4).map(|_| Peer::new(&topic)).collect();
    let with = |peer: &Peer, access_mode| AddProducer { access_mode, ..peer.add_producer(0) };
    let holder = topic.add_producer(with(&peers[0], AccessMode::Exclusive)).await.unwrap();
    assert_eq!(holder.topic_epoch, Some(0));
    let shared = topic.add_producer(with(&peers[1], AccessMode::Shared)).await;
    assert!(matches!(shared, Err(TopicError::ProducerBusy { .. })), "{shared:?}");
    let exclusive = topic.add_producer(with(&peers[1], AccessMode::Exclusive)).await;
    assert!(matches!(exclusive, Err(TopicError::ProducerFenced(_))), "{exclusive:?}");

    let waits = topic.add_producer(with(&peers[1], AccessMode::WaitForExclusive)).await.unwrap();
    assert_eq!((waits.ready, waits.topic_epoch), (false, None));
    topic.close_producer(peers[0].producer(0)).await.unwrap();
    let TopicEvent::Admitted { request_id: 1_000, outcome } = peers[1].next().await else {
        panic!("expected the second response for the waiting producer")
    };
    let admitted = outcome.unwrap();
    assert_eq!((admitted.topic_epoch, admitted.ready), (Some(1), true));

    let waits = topic.add_producer(with(&peers[3], AccessMode::WaitForExclusive)).await.unwrap();
    assert!(!waits.ready);
    let fencing = topic.add_producer(with(&peers[2], AccessMode::ExclusiveWithFencing)).await.unwrap();
    assert_eq!(fencing.topic_epoch, Some(2));
    // The waiting producer must get an error, or Apache's Java client would hang.
    let fenced = peers[3].next().await;
    let is_fenced = matches!(
        fenced,
        TopicEvent::Admitted { request_id: 1_000, outcome: Err(TopicError::ProducerFenced(_)) }
    );
    assert!(is_fenced, "{fenced:?}");
    assert!(matches!(peers[1].next().await, TopicEvent::Detached { attached: Attached::Producer(_), .. }));
    let returns = AddProducer { topic_epoch: Some(1), ..with(&peers[1], AccessMode::Exclusive) };
    let fenced = topic.add_producer(returns).await;
    assert!(matches!(fenced, Err(TopicError::ProducerFenced(_))), "{fenced:?}");

    // The epoch outlives the topic's task.
    let topic = world.reload(&topic).await;
    let later = topic.add_producer(with(&peers[3], AccessMode::Exclusive)).await.unwrap();
    assert_eq!(later.topic_epoch, Some(3));
}

/// Regression test: no producer was connected, but the waiting producer was never admitted.
#[tokio::test]
async fn a_waiting_producer_gets_exclusive_access_when_the_holder_reconnects() {
    for name in [TOPIC, "non-persistent://public/default/t"] {
        let world = World::start().await;
        let topic = world.named(name).await;
        let old = Peer::new(&topic);
        let mut waiting = Peer::new(&topic);
        let new = Peer::new(&topic);
        let with = |peer: &Peer, access_mode| AddProducer { access_mode, ..peer.add_producer(0) };
        let holder = topic.add_producer(with(&old, AccessMode::Exclusive)).await.unwrap();
        let waits = topic.add_producer(with(&waiting, AccessMode::WaitForExclusive)).await.unwrap();
        assert!(!waits.ready);
        let again = AddProducer { name: Some(holder.name), epoch: 1, ..with(&new, AccessMode::Exclusive) };
        let refused = topic.add_producer(again).await;
        assert!(matches!(refused, Err(TopicError::ProducerFenced(_))), "{refused:?}");
        let TopicEvent::Admitted { outcome, .. } = waiting.next().await else {
            panic!("expected the waiting producer to be admitted")
        };
        assert!(outcome.unwrap().ready);
    }
}

/// Regression test: waiting producers got only CLOSE_PRODUCER, which is not a response, so the Go client
/// waited until its connection closed.
#[tokio::test]
async fn a_waiting_producer_gets_an_error_when_the_topic_closes() {
    for name in [TOPIC, "non-persistent://public/default/t"] {
        let world = World::start().await;
        let topic = world.named(name).await;
        let holder = Peer::new(&topic);
        let mut waiting = Peer::new(&topic);
        let with = |peer: &Peer, access_mode| AddProducer { access_mode, ..peer.add_producer(0) };
        topic.add_producer(with(&holder, AccessMode::Exclusive)).await.unwrap();
        topic.add_producer(with(&waiting, AccessMode::WaitForExclusive)).await.unwrap();
        topic.close(CloseReason::Unload).await.unwrap();
        let answer = waiting.next().await;
        let is_rejected = matches!(
            answer,
            TopicEvent::Admitted { request_id: 1_000, outcome: Err(TopicError::NotReady(_)) }
        );
        assert!(is_rejected, "{answer:?}");
    }
}

/// Regression test: deferred messages were dropped, and a closing producer with nothing else in flight never
/// got a response.
#[tokio::test]
async fn deferred_messages_are_stored_before_their_producer_closes() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut peer = Peer::producing(&topic).await;
    // Send more than a ledger can have in flight.
    let large = "x".repeat(4 << 20);
    for _ in 0..18 {
        peer.send(&large);
    }
    topic.close_producer(peer.producer(0)).await.unwrap();
    peer.receipts(18).await;
    assert!(topic.stats().await.unwrap().publishers.is_empty());
}

#[tokio::test]
async fn closing_a_producer_waits_for_what_it_sent() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut peer = Peer::producing(&topic).await;
    for n in 0..50 {
        peer.send(&n.to_string());
    }
    topic.close_producer(peer.producer(0)).await.unwrap();
    assert_eq!(peer.pending_now().len(), 50);
    peer.send("late");
    assert!(peer.pending().await.is_empty());
}

#[tokio::test]
async fn a_topic_taken_over_by_another_owner_never_receipts_again() {
    let world = World::start().await;
    let old = world.topic().await;
    let mut peer = Peer::producing(&old).await;
    peer.send_all(["before"]).await;
    let new = world.topic().await;
    peer.send("zombie");
    let event = peer.next().await;
    assert!(
        matches!(event, TopicEvent::Detached { attached: Attached::Producer(0), next: None }),
        "{event:?}"
    );
    old.closed().await;
    assert!(old.is_closed());

    let mut consumer = Peer::consuming(&new, SubscriptionType::Exclusive).await;
    let mut producer = Peer::producing(&new).await;
    producer.send_all(["after"]).await;
    assert_eq!(consumer.texts(2).await, ["before", "after"]);
}

#[tokio::test]
async fn unreadable_metadata_is_refused_and_the_topic_lives_on() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut peer = Peer::producing(&topic).await;
    topic.publish(Publish {
        transaction: None,
        key: peer.producer(0),
        sequence_id: 5,
        highest_sequence_id: None,
        is_chunk: false,
        format: Format::Pulsar,
        headers_and_payload: b"\x0e\x01garbage"[..].into(),
        ticket: ByteBudget::new(64).try_acquire(1).unwrap(),
    });
    let refused = peer.next().await;
    let is_rejected =
        matches!(refused, TopicEvent::Refused { sequence_id: 5, error: TopicError::Invalid(_), .. });
    assert!(is_rejected, "{refused:?}");
    peer.send_all(["fine"]).await;
}

#[tokio::test]
async fn a_terminated_topic_rejects_messages_and_notifies_consumers_at_its_end() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut producer = Peer::producing(&topic).await;
    let last = producer.send_all(["a", "b"]).await[1];
    assert_eq!(topic.terminate().await.unwrap(), Some(last));
    assert!(matches!(producer.next().await, TopicEvent::Detached { attached: Attached::Producer(_), .. }));
    let refused = topic.add_producer(producer.add_producer(0)).await;
    assert!(matches!(refused, Err(TopicError::Terminated)), "{refused:?}");
    let mut consumer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    let got = consumer.messages(2).await;
    consumer.ack(0, &[got[0].position]).await;
    assert!(consumer.pending().await.is_empty());
    consumer.ack(0, &[got[1].position]).await;
    assert!(matches!(consumer.next().await, TopicEvent::ReachedEnd { consumer_id: 0 }));
    let topic = world.reload(&topic).await;
    let refused = topic.add_producer(Peer::new(&topic).add_producer(0)).await;
    assert!(matches!(refused, Err(TopicError::Terminated)), "{refused:?}");
}
