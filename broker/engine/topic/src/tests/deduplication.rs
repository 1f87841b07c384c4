use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use magnetar_broker_log::cursor::{Cursor, CursorStore};
use magnetar_broker_log::managed_ledger::test_store::FailingStore;
use magnetar_broker_message::Format;
use magnetar_common::budget::ByteBudget;
use magnetar_proto_pulsar::{api, entry};

use crate::policies::{Fixed, TopicPolicies};
use crate::publishing::DEDUPLICATION_CURSOR;
use crate::testing::*;
use crate::*;

async fn with_deduplication() -> World {
    let mut world = World::start().await;
    let policies = TopicPolicies { deduplication: true, ..Default::default() };
    world.env.policies = Arc::new(Fixed(policies));
    world
}

/// Connects producer 0 under the name `p`, and returns the last sequence id that the topic reports.
async fn connect(peer: &Peer) -> i64 {
    let request = AddProducer { name: Some("p".into()), ..peer.add_producer(0) };
    peer.topic.add_producer(request).await.unwrap().last_sequence_id
}

/// Regression test: a new topic with the same name dropped a producer's new messages as duplicates.
#[tokio::test]
async fn a_table_that_could_not_be_deleted_goes_with_the_topic() {
    let mut world = with_deduplication().await;
    let store = Arc::clone(&world.env.managed_ledgers.metadata);
    let lost = Arc::new(FailingStore { store, left: AtomicUsize::new(usize::MAX), applies: false });
    world.env.managed_ledgers.metadata = lost.clone();
    let topic = open(world.env.clone(), TOPIC.parse().unwrap(), Purpose::Publish).await.unwrap();
    let mut peer = Peer::new(&topic);
    connect(&peer).await;
    send(&peer, 7);
    peer.receipts(1).await;
    topic.set_policies(TopicPolicies::default());
    lost.left.store(0, Ordering::Release);
    let refused = topic.add_producer(Peer::new(&topic).add_producer(1)).await;
    assert!(matches!(refused, Err(TopicError::Persistence(_))), "{:?}", refused.err());
    lost.left.store(usize::MAX, Ordering::Release);
    topic.close_producer(peer.producer(0)).await.unwrap();
    topic.close(CloseReason::Delete { force: true }).await.unwrap();
    topic.closed().await;
    let topic = world.topic().await;
    assert_eq!(connect(&Peer::new(&topic)).await, -1);
}

fn send(peer: &Peer, sequence_id: u64) {
    send_with(peer, metadata(sequence_id), sequence_id.to_string().as_bytes());
}

fn metadata(sequence_id: u64) -> api::MessageMetadata {
    api::MessageMetadata { producer_name: "p".into(), sequence_id, publish_time: 1, ..Default::default() }
}

fn send_with(peer: &Peer, metadata: api::MessageMetadata, payload: &[u8]) {
    peer.topic.publish(Publish {
        transaction: None,
        key: peer.producer(0),
        sequence_id: metadata.sequence_id,
        highest_sequence_id: metadata.highest_sequence_id,
        is_chunk: false,
        format: Format::Pulsar,
        headers_and_payload: entry::build(&metadata, payload),
        ticket: ByteBudget::new(64).try_acquire(1).unwrap(),
    });
}

/// Waits for `n` receipts. Returns the sequence id of each, and whether its message was stored.
async fn receipts(peer: &mut Peer, n: usize) -> Vec<(u64, bool)> {
    let mut receipts = Vec::new();
    for _ in 0..n {
        let receipt = peer.receipt().await;
        receipts.push((receipt.sequence_id, receipt.position.is_some()));
    }
    receipts
}

#[tokio::test]
async fn a_repeated_send_is_receipted_in_its_turn_and_stored_once() {
    let world = with_deduplication().await;
    let topic = world.topic().await;
    let mut peer = Peer::new(&topic);
    assert_eq!(connect(&peer).await, -1);
    // The duplicates arrive while the originals are still in flight.
    for n in [0, 1, 2, 1, 2, 3] {
        send(&peer, n);
    }
    let expected = [(0, true), (1, true), (2, true), (1, false), (2, false), (3, true)];
    assert_eq!(receipts(&mut peer, 6).await, expected);
    send(&peer, 3);
    assert_eq!(receipts(&mut peer, 1).await, [(3, false)]);
    let mut consumer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    assert_eq!(consumer.texts(4).await, numbers(0..4));
    assert!(consumer.pending().await.is_empty());
    assert_eq!(topic.subscriptions().await.unwrap(), ["s"]);
}

/// Regression test: the successor reused the sequence ids in flight, and its messages were dropped as duplicates.
#[tokio::test]
async fn a_restarted_producer_never_learns_an_id_below_its_predecessors_entries() {
    let world = with_deduplication().await;
    let topic = world.topic().await;
    let predecessor = Peer::new(&topic);
    connect(&predecessor).await;
    for n in 0..3 {
        send(&predecessor, n);
    }
    topic.connection_closed(predecessor.producer(0).connection);
    let successor = Peer::new(&topic);
    let last_sequence_id = loop {
        match topic.add_producer(AddProducer { name: Some("p".into()), ..successor.add_producer(0) }).await {
            Err(TopicError::NotReady(_)) => tokio::task::yield_now().await,
            other => break other.unwrap().last_sequence_id,
        }
    };
    assert_eq!(last_sequence_id, 2);
}

#[tokio::test]
async fn the_next_owner_knows_what_the_log_holds_and_nothing_else() {
    let world = with_deduplication().await;
    let mut topic = world.topic().await;
    topic.create_subscription("s", StartPosition::Earliest, Default::default()).await.unwrap();
    let mut next = 0;
    // The first owners crash, with and without a new snapshot. The last one closes cleanly.
    for (entries, vanishes) in [(5, true), (1_200, true), (30, true), (30, false)] {
        let mut peer = Peer::new(&topic);
        assert_eq!(connect(&peer).await, next as i64 - 1);
        for n in next.max(1) - 1..next + entries {
            send(&peer, n);
        }
        let repeated = u64::from(next > 0);
        let got = receipts(&mut peer, (entries + repeated) as usize).await;
        assert_eq!(got.iter().filter(|(_, stored)| *stored).count() as u64, entries);
        next += entries;
        world.clock.advance(Duration::from_secs(1));
        topic = if vanishes { world.topic().await } else { world.reload(&topic).await };
    }
    assert_eq!(topic.stats().await.unwrap().subscriptions["s"].msg_backlog, next);
}

#[tokio::test]
async fn what_deduplication_needs_is_not_trimmed_and_the_rest_is() {
    let mut world = with_deduplication().await;
    world.env.config.max_entries_per_ledger = 100;
    let topic = world.topic().await;
    let mut peer = Peer::new(&topic);
    connect(&peer).await;
    for n in 0..500 {
        send(&peer, n);
    }
    receipts(&mut peer, 500).await;
    let entries = || async { topic.internal_stats().await.unwrap().number_of_entries };
    assert_eq!(entries().await, 500);
    world.clock.advance(Duration::from_secs(121));
    until("a snapshot is taken", || async {
        world.clock.advance(Duration::from_secs(1));
        entries().await <= 100
    })
    .await;
    let topic = world.topic().await;
    let peer = Peer::new(&topic);
    assert_eq!(connect(&peer).await, 499);
}

#[tokio::test]
async fn deduplication_is_switched_on_and_off_while_the_topic_is_used() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut peer = Peer::new(&topic);
    for (deduplication, stored) in [(false, true), (true, false), (false, true)] {
        topic.set_policies(TopicPolicies { deduplication, ..Default::default() });
        topic.close_producer(peer.producer(0)).await.unwrap();
        connect(&peer).await;
        for n in [7, 7] {
            send(&peer, n);
        }
        assert_eq!(receipts(&mut peer, 2).await, [(7, true), (7, stored)]);
    }
    let names = CursorStore::list(&world.env.managed_ledgers, "public/default/persistent/t");
    assert!(names.await.unwrap().is_empty());
}

#[tokio::test]
async fn a_copy_of_a_producers_message_does_not_count_as_its_own_after_a_crash() {
    let world = with_deduplication().await;
    let mut copier = Peer::producing(&world.topic().await).await;
    send(&copier, 1_000);
    copier.receipts(1).await;
    let mut peer = Peer::new(&world.topic().await);
    assert_eq!(connect(&peer).await, -1);
    send(&peer, 0);
    assert_eq!(receipts(&mut peer, 1).await, [(0, true)]);
}

#[tokio::test]
async fn nothing_is_stored_behind_a_refused_message_until_the_producer_reconnects() {
    let world = with_deduplication().await;
    let topic = world.topic().await;
    topic.set_policies(TopicPolicies {
        deduplication: true,
        message_bytes_max: Some(100),
        ..Default::default()
    });
    let mut peer = Peer::new(&topic);
    connect(&peer).await;
    send(&peer, 0);
    send_with(&peer, metadata(1), &[0; 200]);
    send(&peer, 2);
    assert_eq!(receipts(&mut peer, 1).await, [(0, true)]);
    assert!(matches!(peer.next().await, TopicEvent::Refused { sequence_id: 1, .. }));
    assert!(matches!(peer.next().await, TopicEvent::Detached { .. }));

    // The same holds for a message that arrives with a wrong checksum.
    assert_eq!(connect(&peer).await, 0);
    topic.note_refused_send(peer.producer(0));
    send(&peer, 2);
    assert!(matches!(peer.next().await, TopicEvent::Detached { .. }));

    assert_eq!(connect(&peer).await, 0);
    for n in [1, 2] {
        send(&peer, n);
    }
    assert_eq!(receipts(&mut peer, 2).await, [(1, true), (2, true)]);
}

/// A release before format version 1 added the size of a batch to the id of its last message, and kept the sum in its snapshots.
#[tokio::test]
async fn an_overestimated_id_in_an_unversioned_snapshot_is_corrected_from_the_log() {
    let mut world = World::start().await;
    let topic = world.topic().await;
    topic.create_subscription("s", StartPosition::Earliest, Default::default()).await.unwrap();
    let mut peer = Peer::new(&topic);
    connect(&peer).await;
    let by_key = api::MessageMetadata {
        highest_sequence_id: Some(99),
        num_messages_in_batch: Some(100),
        ..metadata(99)
    };
    send_with(&peer, by_key, b"");
    for n in 0..200 {
        send_with(&peer, api::MessageMetadata { producer_name: "q".into(), ..metadata(n) }, b"");
    }
    let last = *peer.receipts(201).await.last().unwrap();
    topic.close(CloseReason::Unload).await.unwrap();
    topic.closed().await;
    let mut cursor = Cursor::new(last.into());
    cursor.set_properties(vec![("p".into(), 198), ("q".into(), 199)]);
    let env = &world.env;
    let log = "public/default/persistent/t";
    let store = CursorStore::create(
        &env.managed_ledgers,
        &env.config,
        log,
        DEDUPLICATION_CURSOR,
        cursor.snapshot(),
        Default::default(),
    );
    drop(store.await.unwrap());

    world.env.policies = Arc::new(Fixed(TopicPolicies { deduplication: true, ..Default::default() }));
    let mut peer = Peer::new(&world.topic().await);
    assert_eq!(connect(&peer).await, 99);
    for n in [99, 100] {
        send(&peer, n);
    }
    assert_eq!(receipts(&mut peer, 2).await, [(99, false), (100, true)]);
}
