use std::future::{pending, ready};

use futures::FutureExt;
use futures::future::join_all;
use magnetar_broker_message::compression::deflate;
use magnetar_broker_message::entry::parse;
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use magnetar_proto_pulsar::api::{CompressionType, MessageMetadata};
use magnetar_proto_pulsar::entry;

use super::*;

const SHARE: usize = 1 << 20;

/// An entry size that is too large for the lane and the pool of ordinary entries.
const LARGE: usize = 9 << 20;

fn converters() -> Converters {
    Converters::new(Accounts::new(32 * SHARE))
}

fn topic(converters: &Converters, tenant: &str) -> Converter {
    converters.for_topic(&format!("persistent://{tenant}/namespace/topic"))
}

fn compressed(entry_id: u64, size: usize) -> Entry {
    let metadata = MessageMetadata {
        compression: Some(CompressionType::Zstd as i32),
        uncompressed_size: Some(size as u32),
        ..Default::default()
    };
    let payload = deflate(CompressionType::Zstd, vec![7; size].into()).unwrap();
    parse(Position::new(LedgerId(1), EntryId(entry_id)), entry::build(&metadata, &payload))
}

/// Converts one entry, and returns `None` instead of waiting for memory.
async fn try_convert(converter: &Converter, entry_id: u64, size: usize) -> Option<Bytes> {
    let converted = converter.convert(&[compressed(entry_id, size)], Form::Kafka, ready(())).await;
    converted.unwrap().pop().map(|entry| entry.bytes)
}

#[tokio::test]
async fn readers_of_one_entry_share_one_conversion_and_one_charge() {
    let converter = topic(&converters(), "a");
    let entries = [compressed(0, LARGE)];
    let answers = join_all((0..20).map(|_| converter.convert(&entries, Form::Kafka, pending()))).await;
    let answers = Vec::from_iter(answers.into_iter().map(|answer| answer.unwrap().remove(0).bytes));
    assert!(answers.iter().all(|answer| answer.len() > LARGE && answer.as_ptr() == answers[0].as_ptr()));
    assert!((LARGE..LARGE + 1_000).contains(&converter.0.tenant.cache.held()));
}

#[tokio::test]
async fn an_entry_in_the_readers_form_is_neither_copied_nor_charged() {
    let converter = topic(&converters(), "a");
    let entry = compressed(0, SHARE);
    assert_eq!(converter.ready(&entry, Form::Pulsar).unwrap().bytes.as_ptr(), entry.bytes.as_ptr());
    assert_eq!(converter.0.tenant.cache.held(), 0);
}

#[tokio::test]
async fn an_unread_answer_holds_up_its_tenant_until_its_last_byte_is_gone() {
    let converters = converters();
    let first = topic(&converters, "a");
    let second = topic(&converters, "a");
    let last_byte = try_convert(&first, 0, SHARE).await.unwrap().slice(SHARE..=SHARE);
    let entries = [compressed(1, 100)];
    let mut waiting = pin!(second.convert(&entries, Form::Kafka, pending()));
    assert!(waiting.as_mut().now_or_never().is_none());
    assert!(try_convert(&second, 2, 100).await.is_none());
    assert!(try_convert(&first, 0, SHARE).await.is_some(), "another reader of that entry needs no memory");
    assert!(try_convert(&topic(&converters, "b"), 0, SHARE).await.is_some());
    drop(last_byte);
    assert_eq!(waiting.await.unwrap().len(), 1);
}

#[tokio::test]
async fn an_unread_large_answer_stops_neither_ordinary_entries_nor_another_tenant() {
    let converters = converters();
    let converter = topic(&converters, "a");
    let _unread = try_convert(&converter, 0, LARGE).await.unwrap();
    assert!(try_convert(&converter, 1, LARGE).await.is_none());
    assert!(try_convert(&converter, 2, 100).await.is_some());
    assert!(try_convert(&topic(&converters, "b"), 0, LARGE).await.is_some());
}

#[tokio::test]
async fn a_full_pool_leaves_every_tenant_a_little_and_wakes_the_others_when_it_opens() {
    let converters = converters();
    let mut unread = Vec::new();
    for tenant in 0..converters.caches.shares() {
        unread.push(try_convert(&topic(&converters, &tenant.to_string()), 0, SHARE).await.unwrap());
    }
    let converter = topic(&converters, "late");
    let _own = try_convert(&converter, 0, SHARE / 2).await.unwrap();
    let entries = [compressed(1, 100)];
    let mut waiting = pin!(converter.convert(&entries, Form::Kafka, pending()));
    assert!(waiting.as_mut().now_or_never().is_none());
    unread.pop();
    assert_eq!(waiting.await.unwrap().len(), 1);
}

#[tokio::test]
async fn an_unread_answer_stays_charged_when_its_topic_is_unloaded() {
    let converters = converters();
    let _unread = try_convert(&topic(&converters, "a"), 0, SHARE).await.unwrap();
    assert!(try_convert(&topic(&converters, "a"), 1, 100).await.is_none());
}

#[tokio::test]
async fn cached_entries_are_evicted_and_are_dropped_with_their_topic() {
    let converter = topic(&converters(), "a");
    let account = Arc::clone(&converter.0.tenant.cache);
    for entry_id in 0..5 {
        assert!(try_convert(&converter, entry_id, SHARE).await.is_some());
    }
    assert!(converter.ready(&compressed(4, SHARE), Form::Kafka).is_some());
    assert!((SHARE..2 * SHARE).contains(&account.held()));
    drop(converter);
    assert_eq!(account.held(), 0);
}

#[tokio::test]
async fn other_bytes_at_the_same_position_are_converted_again() {
    let converter = topic(&converters(), "a");
    let before = try_convert(&converter, 0, 2_000).await.unwrap();
    assert!(try_convert(&converter, 0, 1_000).await.unwrap().len() < before.len());
}

#[tokio::test]
async fn a_tenant_with_a_long_queue_does_not_delay_another_by_more_than_a_turn() {
    let converters = converters();
    let busy = topic(&converters, "a");
    let other = topic(&converters, "b");
    for size in [Size::Small, Size::Large] {
        let mut queue = Vec::from_iter((0..1_000).map(|_| Box::pin(busy.0.tenant.lanes.turn(size))));
        let mut running = Vec::new();
        for turn in &mut queue {
            running.push(tokio::task::unconstrained(turn).now_or_never());
        }
        let mut turn = pin!(other.0.tenant.lanes.turn(size));
        let is_served_at_once = turn.as_mut().now_or_never().is_some();
        drop(running.remove(0));
        assert!(is_served_at_once || turn.as_mut().now_or_never().is_some());
    }
}

#[tokio::test]
async fn work_leaves_the_callers_thread_unless_it_is_tiny_and_gets_the_limit_that_it_needs() {
    let converter = topic(&converters(), "a");
    let here = std::thread::current().id();
    let work = move |bytes: &usize, expansion: &mut Expansion| {
        (expansion.take(*bytes).is_some(), std::thread::current().id() == here)
    };
    for (bytes, expected) in
        [(100, (true, true)), (SHARE, (true, false)), (100 << 20, (true, false)), (1 << 30, (false, false))]
    {
        assert_eq!(converter.run(bytes, work).await.unwrap(), expected, "{bytes}");
    }
}
