//! Tests the `encryptionRequired` policy.

use magnetar_proto_pulsar::api;

use crate::policies::TopicPolicies;
use crate::testing::{Peer, World};
use crate::{AccessMode, AddProducer, Attached, Origin, TopicError, TopicEvent};

fn required() -> TopicPolicies {
    TopicPolicies { encryption_required: true, ..Default::default() }
}

#[tokio::test]
async fn an_open_unencrypted_producer_gets_its_receipts_and_is_closed_when_encryption_becomes_required() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut producer = Peer::producing(&topic).await;
    producer.send("before");
    topic.set_policies(required());
    producer.send("after");
    let stored = producer.receipt().await.position;
    let event = producer.next().await;
    assert!(matches!(event, TopicEvent::Detached { attached: Attached::Producer(0), .. }), "{event:?}");
    assert_eq!(topic.last_position().await.unwrap(), stored);
}

#[tokio::test]
async fn an_unencrypted_producer_that_waits_for_exclusive_access_is_refused_when_encryption_becomes_required()
{
    let world = World::start().await;
    let topic = world.topic().await;
    let holder = Peer::new(&topic);
    topic.add_producer(AddProducer { encrypted: true, ..holder.add_producer(0) }).await.unwrap();
    let mut waiting = Peer::new(&topic);
    let request = AddProducer { access_mode: AccessMode::WaitForExclusive, ..waiting.add_producer(0) };
    assert!(!topic.add_producer(request).await.unwrap().ready);
    topic.set_policies(required());
    let event = waiting.pending().await;
    assert!(
        matches!(event[..], [TopicEvent::Admitted { outcome: Err(TopicError::NotAllowed(_)), .. }]),
        "{event:?}"
    );
}

#[tokio::test]
async fn a_producer_that_declares_encryption_cannot_store_plaintext() {
    let world = World::start().await;
    let topic = world.topic().await;
    topic.set_policies(required());
    let mut producer = Peer::new(&topic);
    topic.add_producer(AddProducer { encrypted: true, ..producer.add_producer(0) }).await.unwrap();
    producer.send("plain");
    let event = producer.next().await;
    assert!(matches!(event, TopicEvent::Refused { error: TopicError::NotAllowed(_), .. }), "{event:?}");
    let encrypted = api::MessageMetadata { encryption_keys: vec![Default::default()], ..Default::default() };
    producer.send_with("cipher", encrypted);
    producer.receipts(1).await;
}

#[tokio::test]
async fn the_broker_writes_its_own_records_without_encryption() {
    let world = World::start().await;
    let topic = world.topic().await;
    let mut early = Peer::new(&topic);
    topic.add_producer_of(Origin::Broker, early.add_producer(0)).await.unwrap();
    topic.set_policies(required());
    let mut late = Peer::new(&topic);
    topic.add_producer_of(Origin::Broker, late.add_producer(0)).await.unwrap();
    early.send_all(["state"]).await;
    late.send_all(["state"]).await;
}
