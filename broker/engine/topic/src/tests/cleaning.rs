//! Tests that retention and compaction run on time on small topics, for readers of both protocols.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use magnetar_broker_log::managed_ledger::Retention;
use magnetar_broker_message::{Format, conversion};
use magnetar_common::budget::ByteBudget;
use magnetar_common::metadata::Expect;
use magnetar_proto_kafka_batch::batch;
use magnetar_proto_kafka_batch::record::Record;
use serde_json::{Map, Value, json};

use crate::policies::{Fixed, TopicPolicies};
use crate::testing::*;
use crate::*;

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);

fn retained(time: Option<Duration>, size_bytes: Option<u64>) -> TopicPolicies {
    TopicPolicies { retention: Retention { time, size_bytes }, ..Default::default() }
}

/// Returns the policies of a compacted topic, as Kafka's admin requests store them.
fn compacted(mut configs: Value) -> TopicPolicies {
    configs.as_object_mut().unwrap().entry("cleanup.policy").or_insert(json!("compact"));
    own(json!({
        "kafka": {"configs": configs},
        "retention_policies": {"retentionTimeInMinutes": 1_440, "retentionSizeInMB": -1},
        "compaction_threshold": 64 << 20,
    }))
}

fn own(record: Value) -> TopicPolicies {
    TopicPolicies::new(&Map::new(), record.as_object().unwrap())
}

async fn world_with(policies: TopicPolicies) -> World {
    let mut world = World::start().await;
    world.env.policies = Arc::new(Fixed(policies));
    world
}

/// Advances the clock in steps, and lets the topic finish its due work after each step.
async fn pass(world: &World, topic: &Handle, time: Duration) {
    let step = (time / 30).max(Duration::from_secs(5)).min(time);
    for _ in 0..time.as_millis() / step.as_millis() {
        world.clock.advance(step);
        topic.stats().await.unwrap();
        until("the topic is idle", async || {
            // Advance the clock slightly, because cursors are written after a short delay.
            let is_at_rest = topic.at_rest().await.unwrap().is_some();
            world.clock.advance(Duration::from_micros(if is_at_rest { 0 } else { 50 }));
            is_at_rest
        })
        .await;
    }
}

pub(super) async fn kafka_producer(topic: &Handle) -> Peer {
    topic.index().await.unwrap();
    Peer::producing(topic).await
}

/// Builds Kafka records from texts. `key=value` is a record with a value, and a key alone is a tombstone.
fn records(texts: &[&str]) -> Vec<Record> {
    let record = |(offset_delta, text): (u32, &&str)| {
        let mut parts = text.split('=').map(|part| Bytes::from(part.to_owned()));
        Record { offset_delta, timestamp: 1, key: parts.next(), value: parts.next(), headers: Vec::new() }
    };
    (0..).zip(texts).map(record).collect()
}

pub(super) async fn produce(producer: &mut Peer, texts: &[&str]) -> u64 {
    produce_batch(producer, batch::build(&records(texts), texts.len() as u32 - 1)).await
}

async fn produce_batch(producer: &mut Peer, batch: Bytes) -> u64 {
    producer.topic.publish(Publish {
        transaction: None,
        key: producer.producer(0),
        sequence_id: 0,
        highest_sequence_id: None,
        is_chunk: false,
        format: Format::Kafka,
        headers_and_payload: batch,
        ticket: ByteBudget::new(1 << 20).try_acquire(1).unwrap(),
    });
    producer.receipt().await.index.unwrap()
}

async fn bounds(topic: &Handle) -> (u64, u64) {
    let Bounds { start, end, .. } = *topic.index().await.unwrap().borrow();
    (start, end)
}

async fn fetch_records(topic: &Handle) -> Vec<(u64, Record)> {
    let mut reader = topic.index_reader().await.unwrap();
    let Bounds { mut start, end, .. } = reader.bounds().unwrap();
    let mut found = Vec::new();
    while start < end {
        let Read::Entries(entries) = reader.read(start, 1 << 20, Isolation::Uncommitted).await.unwrap()
        else {
            break;
        };
        for entry in entries {
            let records = conversion::records(&entry).unwrap().into_iter();
            found.extend(records.map(|record| (entry.index + u64::from(record.offset_delta), record)));
            start = entry.end_index();
        }
    }
    found
}

/// Reads the topic as a Kafka consumer does, and formats each record as `offset:key=value`.
async fn fetch(topic: &Handle) -> Vec<String> {
    let text = |bytes: Bytes| String::from_utf8(bytes.to_vec()).unwrap();
    let spelled = |(offset, record): (u64, Record)| {
        let parts = Vec::from_iter([record.key, record.value].into_iter().flatten().map(text));
        format!("{offset}:{}", parts.join("="))
    };
    fetch_records(topic).await.into_iter().map(spelled).collect()
}

/// Returns the first message that a Pulsar reader receives from `start`.
async fn first_message(topic: &Handle, start: StartPosition, read_compacted: bool) -> Received {
    let mut reader = Peer::new(topic);
    let request = reader.subscribe(0, "reader", SubscriptionType::Exclusive);
    topic
        .subscribe(Subscribe { durable: false, start: Some(start), read_compacted, ..request })
        .await
        .unwrap();
    topic.flow(reader.consumer(0), 100);
    let first = reader.message().await;
    topic.close_consumer(reader.consumer(0)).await.unwrap();
    first
}

async fn stored_bytes(topic: &Handle) -> u64 {
    topic.stats().await.unwrap().storage_size
}

#[tokio::test]
async fn entries_expire_one_by_one_for_both_protocols_and_the_last_ledger_follows() {
    let world = world_with(retained(Some(HOUR), None)).await;
    let topic = world.topic().await;
    let mut producer = kafka_producer(&topic).await;
    let old = producer.send_all(["old"]).await[0];
    pass(&world, &topic, HOUR / 2).await;
    producer.send_all(["young"]).await;
    pass(&world, &topic, HOUR / 2 - MINUTE).await;
    assert_eq!(fetch(&topic).await, ["0:old", "1:young"]);
    pass(&world, &topic, MINUTE * 2).await;

    assert_eq!(fetch(&topic).await, ["1:young"]);
    for start in [StartPosition::Earliest, StartPosition::At { position: old, ack_set: Vec::new() }] {
        assert_eq!(first_message(&topic, start, false).await.text, "young");
    }
    assert!(topic.read(old).await.unwrap().is_none());
    let topic = world.reload(&topic).await;
    topic.set_policies(retained(Some(HOUR * 2), None));
    assert_eq!(bounds(&topic).await, (1, 2), "a longer retention must not restore expired entries");

    pass(&world, &topic, HOUR * 2).await;
    assert_eq!((stored_bytes(&topic).await, bounds(&topic).await), (0, (2, 2)));
    let topic = world.reload(&topic).await;
    assert_eq!(produce(&mut kafka_producer(&topic).await, &["a=1"]).await, 2);
}

#[tokio::test]
async fn entries_that_expired_while_the_topic_was_not_in_memory_are_never_served() {
    let world = world_with(retained(Some(HOUR), None)).await;
    let topic = world.topic().await;
    let mut producer = Peer::producing(&topic).await;
    for text in ["old", "young"] {
        let publish_time = world.env.environment.clock.unix_ms();
        producer.send_with(
            text,
            magnetar_proto_pulsar::api::MessageMetadata { publish_time, ..Default::default() },
        );
        producer.receipts(1).await;
        world.clock.advance(MINUTE * 20);
    }
    topic.close(CloseReason::Unload).await.unwrap();
    world.clock.advance(MINUTE * 30);
    let topic = world.topic().await;
    assert_eq!(first_message(&topic, StartPosition::Earliest, false).await.text, "young");
    assert_eq!(
        fetch(&topic).await,
        ["1:young"],
        "expired entries must also be hidden from a protocol that is used later"
    );
}

#[tokio::test]
async fn the_first_reader_by_index_sees_no_expired_entry_that_a_subscription_keeps() {
    let world = world_with(retained(Some(MINUTE), None)).await;
    let topic = world.topic().await;
    topic.create_subscription("s", StartPosition::Earliest, Default::default()).await.unwrap();
    Peer::producing(&topic).await.send_all(["a", "b"]).await;
    pass(&world, &topic, MINUTE * 2).await;
    assert_eq!(bounds(&topic).await, (2, 2));
}

#[tokio::test]
async fn a_reader_by_index_learns_which_entries_have_exceeded_the_ttl_right_after_a_load() {
    let world = world_with(TopicPolicies { message_ttl: Some(MINUTE), ..Default::default() }).await;
    let topic = world.topic().await;
    topic.create_subscription("s", StartPosition::Earliest, Default::default()).await.unwrap();
    let mut producer = Peer::producing(&topic).await;
    let mut entries = Vec::new();
    for text in ["old", "young"] {
        entries.push((producer.send_all([text]).await[0], world.env.environment.clock.unix_ms()));
        world.clock.advance(MINUTE * 2 / 3);
    }
    let topic = world.reload(&topic).await;
    assert_eq!(topic.screen("s", entries.clone()).await.unwrap().expired, [true, false]);
    topic.reset_cursor("s", SeekTarget::Id(StartPosition::Earliest)).await.unwrap();
    assert_eq!(
        topic.screen("s", entries.clone()).await.unwrap().expired,
        [false, false],
        "a seek renews the TTL"
    );
    let after_crash = world.topic().await;
    assert_eq!(
        after_crash.screen("s", entries).await.unwrap().expired,
        [false, false],
        "the renewal is saved"
    );
}

#[tokio::test]
async fn a_size_limit_keeps_the_newest_entries_that_reach_it() {
    let world = world_with(retained(None, Some(2_500))).await;
    let topic = world.topic().await;
    let mut producer = kafka_producer(&topic).await;
    producer.send_all([10_000, 1, 1, 1_000, 1_000, 1_000].map(|size| "x".repeat(size))).await;
    pass(&world, &topic, MINUTE).await;
    assert_eq!(bounds(&topic).await, (3, 6));
    producer.send_all(["x".repeat(3_000)]).await;
    pass(&world, &topic, MINUTE).await;
    assert_eq!(bounds(&topic).await, (6, 7));
    assert!(stored_bytes(&topic).await < 4_000);
}

#[tokio::test]
async fn a_subscription_gets_what_it_waits_for_however_old() {
    let world = world_with(retained(Some(MINUTE), None)).await;
    let topic = world.topic().await;
    topic.create_subscription("s", StartPosition::Earliest, Default::default()).await.unwrap();
    let positions = kafka_producer(&topic).await.send_all(["a", "b"]).await;
    pass(&world, &topic, MINUTE * 2).await;
    assert_eq!(bounds(&topic).await, (2, 2));
    let topic = world.reload(&topic).await;
    let mut consumer = Peer::consuming(&topic, SubscriptionType::Shared).await;
    assert_eq!(consumer.texts(2).await, ["a", "b"]);
    consumer.ack(0, &positions[..1]).await;
    pass(&world, &topic, MINUTE).await;
    assert_eq!(first_message(&topic, StartPosition::Earliest, false).await.text, "b");
    consumer.ack(0, &positions[1..]).await;
    pass(&world, &topic, MINUTE).await;
    assert_eq!(stored_bytes(&topic).await, 0);
}

#[tokio::test]
async fn producers_are_deduplicated_after_all_their_entries_have_expired() {
    let world = world_with(TopicPolicies { deduplication: true, ..retained(Some(MINUTE / 6), None) }).await;
    let mut idempotent = BytesMut::from(batch::build(&records(&["a=1"]), 0));
    // The producer id, the epoch and the first sequence become 0.
    idempotent[43..57].fill(0);
    let join = async |topic: &Handle| {
        let peer = Peer::new(topic);
        topic.index().await.unwrap();
        let named = AddProducer { name: Some("p".into()), user_provided_name: true, ..peer.add_producer(0) };
        topic.add_producer(named).await.unwrap();
        peer
    };
    let topic = world.topic().await;
    let mut producer = join(&topic).await;
    assert_eq!(produce_batch(&mut producer, idempotent.clone().freeze()).await, 0);
    producer.send_all(["b"]).await;
    pass(&world, &topic, MINUTE).await;
    until("the snapshot is durable and the log is gone", async || stored_bytes(&topic).await == 0).await;

    let after_crash = world.topic().await;
    let mut producer = join(&after_crash).await;
    assert_eq!(produce_batch(&mut producer, idempotent.freeze()).await, 0);
    producer.send("b");
    assert_eq!(producer.receipt().await.position, None);
    assert_eq!(bounds(&after_crash).await, (2, 2));
}

/// Returns a batch of one record from an idempotent producer in epoch 0.
fn idempotent(producer_id: i64, sequence: i32) -> Bytes {
    let mut batch = BytesMut::from(batch::build(&records(&["a=1"]), 0));
    batch[43..51].copy_from_slice(&producer_id.to_be_bytes());
    batch[51..53].fill(0);
    batch[53..57].copy_from_slice(&sequence.to_be_bytes());
    batch.freeze()
}

#[tokio::test]
async fn producers_are_deduplicated_after_their_ledgers_are_deleted_behind_a_held_message() {
    // Message 10 has the snapshot of the producers. Message 0 holds a ledger before it.
    for (held, acknowledged_later) in [(vec![10], None), (vec![0], None), (vec![0, 10], Some(0))] {
        let mut world = World::start().await;
        world.env.config.max_entries_per_ledger = 2;
        let topic = world.topic().await;
        let mut consumer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
        let mut producer = kafka_producer(&topic).await;
        for index in 0..30 {
            if (10..20).contains(&index) {
                produce_batch(&mut producer, idempotent(0, index - 10)).await;
            } else {
                produce(&mut producer, &["b=1"]).await;
            }
        }
        let messages = consumer.messages(30).await;
        for (index, message) in messages.iter().enumerate() {
            if !held.contains(&index) {
                consumer.ack(0, &[message.position]).await;
            }
        }
        let entries = async || topic.internal_stats().await.unwrap().number_of_entries;
        pass(&world, &topic, MINUTE).await;
        until("the consumed ledgers are deleted", async || entries().await < 10).await;
        if let Some(index) = acknowledged_later {
            let before = entries().await;
            consumer.ack(0, &[messages[index].position]).await;
            pass(&world, &topic, MINUTE).await;
            until("the first ledger is deleted", async || entries().await < before).await;
        }

        let topic = world.reload(&topic).await;
        let mut producer = kafka_producer(&topic).await;
        assert_eq!(produce_batch(&mut producer, idempotent(0, 9)).await, 19, "{held:?}");
        assert_eq!(produce_batch(&mut producer, idempotent(0, 10)).await, 30, "{held:?}");
    }
}

#[tokio::test]
async fn stored_batches_of_many_producers_are_deduplicated_whichever_ledgers_are_deleted() {
    /// Each ledger has more producers than a snapshot of format version 4 holds.
    const PER_LEDGER: usize = 140;
    // Producer 0 writes the first batch of each ledger. Every other batch has a producer of its own.
    let batch_at = |index: usize| match index % PER_LEDGER {
        0 => idempotent(0, (index / PER_LEDGER) as i32),
        _ => idempotent(index as i64, 0),
    };
    for held in [vec![0], vec![1], vec![2], vec![0, 1], vec![0, 2], vec![1, 2]] {
        let mut world = World::start().await;
        world.env.config.max_entries_per_ledger = PER_LEDGER as u64;
        let topic = world.topic().await;
        let mut consumer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
        let mut producer = kafka_producer(&topic).await;
        for index in 0..3 * PER_LEDGER {
            produce_batch(&mut producer, batch_at(index)).await;
        }
        produce(&mut producer, &["b=1"]).await;
        let mut kept = Vec::new();
        for (index, message) in consumer.messages(3 * PER_LEDGER).await.iter().enumerate() {
            if held.contains(&(index / PER_LEDGER)) {
                kept.push(index);
            } else {
                consumer.ack(0, &[message.position]).await;
            }
        }
        pass(&world, &topic, MINUTE).await;
        let entries = async || topic.internal_stats().await.unwrap().number_of_entries as usize;
        until("the consumed ledgers are deleted", async || entries().await == kept.len() + 1).await;

        let topic = world.reload(&topic).await;
        let mut producer = kafka_producer(&topic).await;
        for index in 0..3 * PER_LEDGER {
            assert_eq!(produce_batch(&mut producer, batch_at(index)).await, index as u64, "{held:?}");
        }
        let next = produce_batch(&mut producer, batch_at(3 * PER_LEDGER)).await;
        assert_eq!(next, 3 * PER_LEDGER as u64 + 1, "{held:?}");

        let topic = world.reload(&topic).await;
        let mut producer = kafka_producer(&topic).await;
        for (sequence, index) in [(0, 0), (1, PER_LEDGER as u64), (3, next), (4, next + 1)] {
            assert_eq!(produce_batch(&mut producer, idempotent(0, sequence)).await, index, "{held:?}");
        }
    }
}

#[tokio::test]
async fn deleted_records_stay_stored_until_their_idempotent_producers_are_saved() {
    let world = world_with(retained(None, None)).await;
    let mut idempotent = BytesMut::from(batch::build(&records(&["a=1"]), 0));
    // The producer id, the epoch and the first sequence become 0.
    idempotent[43..57].fill(0);
    let topic = world.topic().await;
    assert_eq!(produce_batch(&mut kafka_producer(&topic).await, idempotent.clone().freeze()).await, 0);
    let topic = world.reload(&topic).await;

    let metadata = &world.env.managed_ledgers.metadata;
    let (key, record) = metadata.scan("/ledgers/00/", None, 1).await.unwrap().remove(0);
    metadata.put(&key, "unreadable".into(), Expect::Any).await.unwrap();
    topic.delete_before(1).await.unwrap();
    // The topic tries to trim between these two requests at the latest.
    topic.stats().await.unwrap();
    assert_ne!(stored_bytes(&topic).await, 0);
    metadata.put(&key, record.bytes, Expect::Any).await.unwrap();
    assert_eq!(produce_batch(&mut kafka_producer(&topic).await, idempotent.freeze()).await, 0);
}

#[tokio::test]
async fn a_topic_whose_entries_have_all_expired_has_no_timer() {
    let world = world_with(TopicPolicies { inactive: None, ..retained(Some(MINUTE), Some(1 << 20)) }).await;
    let topic = world.topic().await;
    let mut producer = Peer::producing(&topic).await;
    producer.send_all(["a"]).await;
    pass(&world, &topic, MINUTE * 5).await;
    assert_eq!((stored_bytes(&topic).await, world.clock.sleepers()), (0, 0));
}

#[tokio::test]
async fn replaced_values_go_after_the_maximum_lag_and_tombstones_after_their_own_time() {
    let world =
        world_with(compacted(json!({"max.compaction.lag.ms": "120000", "delete.retention.ms": "600000"})))
            .await;
    let topic = world.topic().await;
    let mut producer = kafka_producer(&topic).await;
    produce(&mut producer, &["a=secret", "b=1"]).await;
    produce(&mut producer, &["a", "c=1", "c"]).await;
    pass(&world, &topic, MINUTE).await;
    assert_eq!(fetch(&topic).await.len(), 5);
    pass(&world, &topic, MINUTE * 2).await;
    assert_eq!(fetch(&topic).await, ["1:b=1", "2:a", "4:c"]);
    assert_eq!(stored_bytes(&topic).await, 0, "the log should be deleted");

    let topic = world.reload(&topic).await;
    pass(&world, &topic, MINUTE * 8).await;
    assert_eq!(fetch(&topic).await, ["1:b=1", "2:a", "4:c"]);
    pass(&world, &topic, MINUTE * 2).await;
    assert_eq!(fetch(&topic).await, ["1:b=1", "4:c"], "the topic should still end in a record");
    produce(&mut kafka_producer(&topic).await, &["d=1"]).await;
    pass(&world, &topic, MINUTE * 3).await;
    assert_eq!((fetch(&topic).await, bounds(&topic).await), (vec!["1:b=1".into(), "5:d=1".into()], (0, 6)));
}

#[tokio::test]
async fn compaction_waits_for_the_minimum_lag_and_for_the_dirty_ratio() {
    let world = world_with(compacted(json!({"min.compaction.lag.ms": "300000", "segment.ms": "1000"}))).await;
    let topic = world.topic().await;
    let mut producer = kafka_producer(&topic).await;
    let large = format!("large={}", "x".repeat(5_000));
    produce(&mut producer, &[&large, "a=1", "a=2"]).await;
    pass(&world, &topic, MINUTE * 4).await;
    produce(&mut producer, &["a=3"]).await;
    assert_eq!(fetch(&topic).await[1..], ["1:a=1", "2:a=2", "3:a=3"]);
    pass(&world, &topic, MINUTE * 2).await;
    assert_eq!(
        fetch(&topic).await[1..],
        ["2:a=2", "3:a=3"],
        "the last record should be too new to replace a value"
    );
    pass(&world, &topic, HOUR).await;
    assert_eq!(
        fetch(&topic).await[1..],
        ["2:a=2", "3:a=3"],
        "the dirty ratio should be too low for a compaction"
    );
    for _ in 0..2 {
        produce(&mut producer, &[&large]).await;
    }
    pass(&world, &topic, MINUTE * 6).await;
    assert_eq!(fetch(&topic).await, ["3:a=3".into(), format!("5:{large}")]);
}

#[tokio::test]
async fn the_newest_value_expires_with_compact_and_delete_and_after_compaction_is_switched_off() {
    let eager =
        |policy| json!({"cleanup.policy": policy, "max.compaction.lag.ms": "1", "retention.ms": "600000"});
    let switched = own(json!({
        "kafka": {"configs": eager("delete"), "wasCompacted": true},
        "retention_policies": {"retentionTimeInMinutes": 10, "retentionSizeInMB": -1},
    }));
    for (later, keeps_cursor) in [(compacted(eager("compact,delete")), true), (switched, false)] {
        let world = world_with(compacted(eager("compact"))).await;
        let topic = world.topic().await;
        let mut producer = kafka_producer(&topic).await;
        producer.send_with("old", keyed("a"));
        producer.receipts(1).await;
        pass(&world, &topic, MINUTE * 15).await;
        producer.send_with(&"young".repeat(500), keyed("b"));
        let young = producer.receipts(1).await[0];
        pass(&world, &topic, MINUTE).await;
        assert_eq!(fetch(&topic).await.len(), 2, "compaction without delete must not expire anything");

        topic.set_policies(later);
        pass(&world, &topic, MINUTE).await;
        assert_eq!((fetch(&topic).await.len(), bounds(&topic).await), (1, (1, 2)));
        assert_eq!(first_message(&topic, StartPosition::Earliest, true).await.position, young);
        pass(&world, &topic, MINUTE * 10).await;
        assert_eq!((stored_bytes(&topic).await, bounds(&topic).await), (0, (2, 2)));
        let cursor = topic.internal_stats().await.unwrap().cursors.remove("__compaction");
        assert_eq!(
            cursor.map(|cursor| cursor.properties["magnetar.CompactedBytes"]),
            keeps_cursor.then_some(0)
        );
    }
}

#[tokio::test]
async fn compaction_keeps_records_exactly_and_a_search_by_time_finds_them() {
    let world = world_with(compacted(json!({"max.compaction.lag.ms": "1"}))).await;
    let topic = world.topic().await;
    let mut sent = records(&["a=1", "b=1", "a=2", "c=1"]);
    let headers =
        [(&b"h"[..], None), (b"h", Some("")), (b"\xff", Some("x")), (b"magnetar.kafka.null", Some("[]"))];
    for (record, timestamp) in sent.iter_mut().zip([90, 0, 70, 50]) {
        record.timestamp = timestamp;
        record.headers = headers.map(|(name, value)| (Bytes::from(name), value.map(Bytes::from))).into();
    }
    produce_batch(&mut kafka_producer(&topic).await, batch::build(&sent, 3)).await;
    pass(&world, &topic, MINUTE).await;
    assert_eq!(fetch_records(&topic).await, Vec::from_iter((0..).zip(sent).skip(1)));
    let mut reader = topic.index_reader().await.unwrap();
    assert_eq!(reader.first_since(40).await.unwrap(), Some((2, 70)));
    assert_eq!(reader.latest().await.unwrap(), Some((2, 70)));
}

#[tokio::test]
async fn messages_from_before_the_index_keep_their_offsets_and_a_subscription_keeps_the_log() {
    let world = world_with(compacted(json!({"max.compaction.lag.ms": "1000"}))).await;
    let topic = world.topic().await;
    topic.create_subscription("s", StartPosition::Earliest, Default::default()).await.unwrap();
    let mut producer = Peer::producing(&topic).await;
    for (key, value) in &[("a", "1"), ("a", "2"), ("b", "1")] {
        producer.send_with(value, keyed(key));
    }
    producer.receipts(3).await;
    pass(&world, &topic, MINUTE).await;
    assert_eq!(fetch(&topic).await, ["1:a=2", "2:b=1"]);
    assert_eq!(Peer::consuming(&topic, SubscriptionType::Shared).await.texts(3).await, ["1", "2", "1"]);
}

#[tokio::test]
async fn tombstones_that_only_the_log_has_stay_readable_for_their_time() {
    let world = world_with(retained(None, None)).await;
    let topic = world.topic().await;
    let mut producer = kafka_producer(&topic).await;
    produce(&mut producer, &["a=1", "a", "b=1"]).await;
    topic.compact().await.unwrap();
    pass(&world, &topic, MINUTE).await;
    topic.set_policies(compacted(json!({"max.compaction.lag.ms": "1", "delete.retention.ms": "600000"})));
    produce(&mut producer, &["c=1"]).await;
    pass(&world, &topic, MINUTE * 5).await;
    assert_eq!(fetch(&topic).await, ["0:a=1", "1:a", "2:b=1", "3:c=1"]);
    pass(&world, &topic, MINUTE * 6).await;
    assert_eq!(fetch(&topic).await, ["2:b=1", "3:c=1"]);
}

#[tokio::test]
async fn a_search_by_time_finds_records_of_stored_batches_whose_headers_have_no_latest_time() {
    let world = world_with(retained(None, None)).await;
    let topic = world.topic().await;
    let mut producer = kafka_producer(&topic).await;
    for first in [1_000, 2_000] {
        let mut sent = records(&["a=1"; 3]);
        for record in &mut sent {
            record.timestamp = first + 100 * i64::from(record.offset_delta);
        }
        produce_batch(&mut producer, batch::with_max_timestamp(&batch::build(&sent, 2), -1)).await;
    }
    // Simulate an earlier release, which did not record that its timestamp hints are exact.
    topic.close(CloseReason::Unload).await.unwrap();
    let env = world.env.managed_ledgers.clone();
    let config = world.env.config.clone();
    let name = TOPIC.parse::<magnetar_common::topic_name::TopicName>().unwrap().managed_ledger_name();
    let mut ml = magnetar_broker_log::managed_ledger::ManagedLedger::open(env, &name, config).await.unwrap();
    ml.change_properties(vec![("magnetar.exact-times-index".into(), None)]).await.unwrap();
    ml.close().await.unwrap();

    let mut reader = world.topic().await.index_reader().await.unwrap();
    assert_eq!(reader.first_since(1_100).await.unwrap(), Some((1, 1_100)));
    assert_eq!(reader.first_since(2_050).await.unwrap(), Some((4, 2_100)));
    assert_eq!(reader.latest().await.unwrap(), Some((5, 2_200)));
}

#[tokio::test]
async fn a_search_by_time_bisects_its_ledger_only_once() {
    const ENTRY_BYTES: u64 = 20_000;
    let mut world = world_with(retained(None, None)).await;
    world.env.limits.tail_cache_bytes = 0;
    // Only a client with a rack counts the bytes that it reads.
    let ledgers = world.env.managed_ledgers.ledgers.clone();
    ledgers.set_rack("/rack");
    let bytes_read = || ledgers.bytes_read().map(|read| read.in_own_rack + read.in_other_racks).unwrap();
    let topic = world.topic().await;
    let mut producer = kafka_producer(&topic).await;
    // The timestamps descend within each group of four.
    let times = Vec::from_iter((0..64_i64).map(|number| 1_000 + (number ^ 3)));
    let text = format!("a={}", "x".repeat(ENTRY_BYTES as usize));
    for time in &times {
        let mut sent = records(&[text.as_str()]);
        sent[0].timestamp = *time;
        produce_batch(&mut producer, batch::build(&sent, 0)).await;
    }

    let mut reader = topic.index_reader().await.unwrap();
    for wanted in [1_041_i64, 1_006, 1_063, 1_020, 1_000, 1_064] {
        let expected = (0_u64..).zip(times.iter().copied()).find(|(_, time)| *time >= wanted);
        let before = bytes_read();
        assert_eq!(reader.first_since(wanted.unsigned_abs()).await.unwrap(), expected);
        // One binary search reads seven entries and the scan reads one. A second search would make that 15.
        let entries_read = (bytes_read() - before) / ENTRY_BYTES;
        assert!(entries_read < 15, "the search for {wanted} read {entries_read} entries");
    }
}

#[tokio::test]
async fn a_topic_that_is_reloaded_all_the_time_still_deletes_its_old_ledgers() {
    let world = World::start().await;
    let mut topic = world.topic().await;
    for _ in 0..3 {
        Peer::producing(&topic).await.send_all(["unread"]).await;
        topic.close(CloseReason::Unload).await.unwrap();
        world.clock.advance(HOUR);
        topic = world.topic().await;
    }
    until("only the last ledger is left", async || topic.internal_stats().await.unwrap().ledgers.len() == 1)
        .await;
}
