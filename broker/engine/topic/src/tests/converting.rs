//! Tests that entries converted on a worker thread reach subscriptions in order, and stay charged until they
//! are sent.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use magnetar_broker_message::compression::deflate;
use magnetar_broker_message::{Form, Format};
use magnetar_common::budget::ByteBudget;
use magnetar_proto_base::ids::Position;
use magnetar_proto_kafka_batch::batch;
use magnetar_proto_kafka_batch::record::Record;
use magnetar_proto_pulsar::api::{CompressionType, MessageMetadata, SingleMessageMetadata};
use magnetar_proto_pulsar::entry;

use crate::policies::{Fixed, TopicPolicies};
use crate::testing::*;
use crate::*;

/// A value size that is too large to be converted in the topic's task.
const VALUE_BYTES: usize = 20_000;

async fn publish(producer: &mut Peer, format: Format, headers_and_payload: Bytes) -> Position {
    producer.topic.publish(Publish {
        transaction: None,
        key: producer.producer(0),
        sequence_id: 0,
        highest_sequence_id: None,
        is_chunk: false,
        format,
        headers_and_payload,
        ticket: ByteBudget::new(1 << 20).try_acquire(1).unwrap(),
    });
    producer.receipt().await.position.unwrap()
}

fn kafka_batch(key: &str, size: usize) -> Bytes {
    let record =
        Record { key: Some(key.to_owned().into()), value: Some(vec![7; size].into()), ..Record::default() };
    batch::build(&[record], 0)
}

fn compressed_batch(key: &str) -> Bytes {
    let mut plain = BytesMut::new();
    let single = SingleMessageMetadata { partition_key: Some(key.into()), ..Default::default() };
    magnetar_proto_pulsar::batch::encode([(single, &[7; VALUE_BYTES][..])], &mut plain);
    let metadata = MessageMetadata {
        compression: Some(CompressionType::Zstd as i32),
        uncompressed_size: Some(plain.len() as u32),
        ..batch_of(1)
    };
    entry::build(&metadata, &deflate(CompressionType::Zstd, plain.freeze()).unwrap())
}

async fn kafka_producer(topic: &Handle) -> Peer {
    topic.index().await.unwrap();
    Peer::producing(topic).await
}

async fn deliveries(peer: &mut Peer, count: usize) -> Vec<Delivery> {
    let mut deliveries = Vec::new();
    while deliveries.len() < count {
        if let TopicEvent::Delivered(delivery) = peer.next().await {
            deliveries.push(delivery);
        }
    }
    deliveries
}

fn positions(deliveries: &[Delivery]) -> Vec<Position> {
    deliveries.iter().map(|delivery| delivery.position).collect()
}

#[tokio::test]
async fn entries_of_both_formats_keep_their_order_from_the_cache_from_bookies_and_when_redelivered() {
    let world = World::start().await;
    let mut topic = world.topic().await;
    topic.create_subscription("keeper", StartPosition::Earliest, BTreeMap::new()).await.unwrap();
    let mut producer = kafka_producer(&topic).await;
    let mut sent = Vec::new();
    for _ in 0..5 {
        sent.push(publish(&mut producer, Format::Kafka, kafka_batch("k", VALUE_BYTES)).await);
        sent.push(publish(&mut producer, Format::Pulsar, compressed_batch("k")).await);
        sent.push(publish(&mut producer, Format::Kafka, kafka_batch("k", 10)).await);
    }
    for round in 0..2 {
        for kind in [SubscriptionType::Exclusive, SubscriptionType::Shared, SubscriptionType::KeyShared] {
            let mut peer = Peer::new(&topic);
            peer.join(0, &format!("{kind:?}-{round}"), kind, 1_000).await;
            assert_eq!(positions(&deliveries(&mut peer, sent.len()).await), sent, "{kind:?}");
            topic.redeliver(peer.consumer(0), Vec::new(), None);
            assert_eq!(positions(&deliveries(&mut peer, sent.len()).await), sent, "{kind:?}");
        }
        topic = world.reload(&topic).await;
    }
}

#[tokio::test]
async fn subscriptions_share_a_conversion_that_stays_charged_until_the_last_of_them_has_sent_it() {
    let mut world = World::start().await;
    world.env.accounts = accounts::Accounts::new(16 * VALUE_BYTES);
    let topic = world.topic().await;
    let mut peer = Peer::new(&topic);
    peer.join(0, "first", SubscriptionType::Exclusive, 1).await;
    peer.join(1, "second", SubscriptionType::Shared, 1).await;
    let mut producer = kafka_producer(&topic).await;
    publish(&mut producer, Format::Kafka, kafka_batch("k", VALUE_BYTES)).await;
    let next = publish(&mut producer, Format::Kafka, kafka_batch("k", 2 << 20)).await;
    let mut unsent = deliveries(&mut peer, 2).await;
    assert_eq!(unsent[0].bytes.as_ptr(), unsent[1].bytes.as_ptr());

    let other = [topic.read_as(next, Form::Kafka).await.unwrap().unwrap()];
    let converter = topic.converter().await.unwrap();
    unsent.pop();
    assert!(converter.convert(&other, Form::Pulsar, ready(())).await.unwrap().is_empty());
    topic.flow(peer.consumer(0), 1);
    assert!(peer.pending().await.is_empty());
    unsent.pop();
    assert_eq!(positions(&deliveries(&mut peer, 1).await), [next]);
}

#[tokio::test]
async fn the_filter_looks_into_compressed_and_converted_batches() {
    let mut world = World::start().await;
    world.env.policies = Arc::new(Fixed(TopicPolicies { filter_by_properties: true, ..Default::default() }));
    let topic = world.topic().await;
    let mut peer = Peer::new(&topic);
    let properties = BTreeMap::from([("filter.key".to_owned(), "red".to_owned())]);
    topic
        .subscribe(Subscribe { properties, ..peer.subscribe(0, "s", SubscriptionType::Exclusive) })
        .await
        .unwrap();
    let mut producer = kafka_producer(&topic).await;
    let mut sent = Vec::new();
    for key in ["blue", "red", "blue", "red"] {
        sent.push(publish(&mut producer, Format::Pulsar, compressed_batch(key)).await);
        sent.push(publish(&mut producer, Format::Kafka, kafka_batch(key, VALUE_BYTES)).await);
    }
    topic.flow(peer.consumer(0), 10);
    assert_eq!(positions(&deliveries(&mut peer, 4).await), [sent[2], sent[3], sent[6], sent[7]]);
}
