//! Tests compaction of random logs against a model of the key-value table that a reader would build.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use magnetar_broker_message::compression::{deflate, inflate};
use magnetar_broker_message::entry::parse;
use magnetar_broker_message::{Expansion, Form, contents, conversion};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use magnetar_proto_kafka_batch::batch::{self as kafka, Header};
use magnetar_proto_kafka_batch::record::Record;
use magnetar_proto_pulsar::api::{CompressionType, EncryptionKeys, MessageMetadata, SingleMessageMetadata};
use magnetar_proto_pulsar::stamp::Stamp;
use magnetar_proto_pulsar::{batch, entry};
use proptest::prelude::*;

use super::entry::CompactedEntry;
use super::marking::Marking;
use super::numbering::Part;
use super::thinning::{outline, thin};

type Log = Vec<(Position, Bytes)>;

/// Limits on memory that give nearly each key a round of its own, that fit a few keys, and that fit all.
const MEMORY: [usize; 3] = [0, 400, PLENTY];
const PLENTY: usize = 1 << 20;

/// A message with a key and a value. A value of `None` is a tombstone.
#[derive(Clone, Debug)]
struct Message {
    key: Option<u8>,
    value: Option<u16>,
}

#[derive(Clone, Debug)]
enum Entry {
    Single(Message),
    Batch(Vec<Message>, CompressionType),
    Kafka(Vec<Message>),
    Encrypted,
    Marker,
}

fn message() -> impl Strategy<Value = Message> {
    (proptest::option::weighted(0.9, 0..6_u8), proptest::option::weighted(0.75, any::<u16>()))
        .prop_map(|(key, value)| Message { key, value })
}

fn entry() -> impl Strategy<Value = Entry> {
    let compression = prop::sample::select(vec![
        CompressionType::None,
        CompressionType::Lz4,
        CompressionType::Zlib,
        CompressionType::Zstd,
        CompressionType::Snappy,
    ]);
    prop_oneof![
        8 => message().prop_map(Entry::Single),
        6 => (prop::collection::vec(message(), 1..6), compression).prop_map(|(all, with)| Entry::Batch(all, with)),
        4 => prop::collection::vec(message(), 1..6).prop_map(Entry::Kafka),
        1 => Just(Entry::Marker),
    ]
}

fn key(message: &Message) -> Option<String> {
    message.key.map(|key| format!("key-{key}"))
}

fn payload(message: &Message) -> Bytes {
    message.value.map_or(Bytes::new(), |value| format!("value-{value}").into())
}

fn metadata() -> MessageMetadata {
    MessageMetadata { producer_name: "p".into(), sequence_id: 1, publish_time: 1, ..Default::default() }
}

fn encode(content: &Entry) -> Bytes {
    match content {
        Entry::Single(message) => {
            entry::build(&MessageMetadata { partition_key: key(message), ..metadata() }, &payload(message))
        }
        Entry::Batch(messages, compression) => {
            let payloads: Vec<Bytes> = messages.iter().map(payload).collect();
            let all = messages.iter().zip(&payloads).map(|(message, payload)| {
                (SingleMessageMetadata { partition_key: key(message), ..Default::default() }, &payload[..])
            });
            let mut plain = BytesMut::new();
            batch::encode(all, &mut plain);
            let size = plain.len() as u32;
            let metadata = MessageMetadata {
                num_messages_in_batch: Some(messages.len() as i32),
                compression: Some(i32::from(*compression)),
                uncompressed_size: Some(size),
                ..metadata()
            };
            entry::build(&metadata, &deflate(*compression, plain.freeze()).unwrap())
        }
        Entry::Kafka(messages) => kafka_entry(
            messages
                .iter()
                .map(|message| (key(message).map(Bytes::from), message.value.map(|_| payload(message)))),
        ),
        Entry::Encrypted => {
            let encryption_keys =
                vec![EncryptionKeys { key: "k".into(), value: vec![1].into(), ..Default::default() }];
            let metadata = MessageMetadata { num_messages_in_batch: Some(3), encryption_keys, ..metadata() };
            entry::build(&metadata, b"nobody knows")
        }
        Entry::Marker => entry::build(&MessageMetadata { marker_type: Some(1), ..metadata() }, b""),
    }
}

/// Returns the stored form of a Kafka batch with these keys and values.
fn kafka_entry(pairs: impl IntoIterator<Item = (Option<Bytes>, Option<Bytes>)>) -> Bytes {
    let mut records = Vec::new();
    for (offset_delta, (key, value)) in (0..).zip(pairs) {
        records.push(Record { offset_delta, key, value, ..Record::default() });
    }
    let built = kafka::build(&records, records.len() as u32 - 1);
    let mut stored = BytesMut::new();
    Stamp::default().write(&mut stored);
    conversion::write_metadata(&conversion::summary(&Header::read(&built).unwrap(), 1), &mut stored);
    stored.extend_from_slice(&built);
    stored.freeze()
}

fn log_of(entries: &[Entry], first: u64) -> Log {
    let at = |n: u64| Position::new(LedgerId(1 + n / 7), EntryId(n % 7));
    entries.iter().zip(first..).map(|(content, n)| (at(n), encode(content))).collect()
}

fn compact(log: &Log) -> Log {
    run(&Log::new(), log, false, PLENTY).0
}

/// Compacts a log behind a compacted ledger as the job does. Also returns the number of scans that marked messages.
fn run(former: &Log, log: &Log, is_former_unique: bool, bytes_max: usize) -> (Log, usize) {
    run_with(Marking::new(is_former_unique, false, bytes_max), former, log)
}

fn run_with(mut marking: Marking, former: &Log, log: &Log) -> (Log, usize) {
    let entries_of = |part: Part| if part == Part::Former { former } else { log };
    let mut scans = 0;
    while let Some(part) = marking.part() {
        let filter = marking.filter();
        for (position, bytes) in entries_of(part) {
            marking.observe(*position, filter.apply(bytes, &mut Expansion::largest())).unwrap();
        }
        marking.end_scan().unwrap();
        scans += 1;
    }
    let mut survivors = marking.into_survivors(false);
    let mut compacted = Log::new();
    for part in [Part::Former, Part::Log] {
        for (position, bytes) in entries_of(part).iter().cloned() {
            let stored = CompactedEntry { position, bytes, compacted_ms: None };
            let outline = outline(&stored, true, &mut Expansion::largest());
            if let Some(retained) = survivors.choose(part, position, outline, false).unwrap().retained {
                compacted
                    .push((position, thin(&stored.bytes, &retained, &mut Expansion::largest()).unwrap()));
            }
        }
    }
    survivors.finish().unwrap();
    (compacted, scans)
}

/// Returns the messages that a client would receive, as (position, batch index, key, payload).
fn delivered(log: &Log) -> Vec<(Position, i32, Option<String>, Bytes)> {
    let mut messages = Vec::new();
    for (position, bytes) in log {
        entry::verify_checksum(bytes).unwrap();
        let (metadata, stored) = contents::open(bytes).unwrap();
        if metadata.marker_type.is_some() || !metadata.encryption_keys.is_empty() {
            continue;
        }
        let Some(count) = metadata.num_messages_in_batch else {
            messages.push((*position, -1, metadata.partition_key, stored));
            continue;
        };
        let plain = inflate(metadata.compression(), &stored, metadata.uncompressed_size()).unwrap();
        for (index, single) in batch::decode(plain, count as u32).enumerate() {
            let (single, payload) = single.unwrap();
            if !single.compacted_out() {
                messages.push((*position, index as i32, single.partition_key, payload));
            }
        }
    }
    messages
}

/// Returns the table that a reader would build: the position, batch index and payload of each key's newest
/// message.
fn table(log: &Log) -> BTreeMap<String, (Position, i32, Bytes)> {
    let mut table = BTreeMap::new();
    for (position, index, key, payload) in delivered(log) {
        let Some(key) = key else { continue };
        if payload.is_empty() {
            drop(table.remove(&key))
        } else {
            drop(table.insert(key, (position, index, payload)))
        }
    }
    table
}

proptest! {
    #[test]
    fn what_stays_is_the_newest_of_each_key_where_it_was(entries in prop::collection::vec(entry(), 0..40)) {
        let log = log_of(&entries, 0);
        let compacted = compact(&log);
        prop_assert_eq!(table(&compacted), table(&log));
        let left = delivered(&compacted);
        prop_assert_eq!(left.len(), table(&log).len(), "expected one message per key: {:?}", left);
        prop_assert!(compacted.is_sorted_by(|a, b| a.0 < b.0));
        prop_assert_eq!(compact(&compacted), compacted);
    }

    #[test]
    fn compacting_step_by_step_ends_where_one_step_does(
        before in prop::collection::vec(entry(), 0..20),
        after in prop::collection::vec(entry(), 0..20),
    ) {
        let first = log_of(&before, 0);
        let second = log_of(&after, before.len() as u64);
        let step_by_step = compact(&[compact(&first), second.clone()].concat());
        let at_once = compact(&[first, second].concat());
        prop_assert_eq!(delivered(&step_by_step), delivered(&at_once));
    }

    #[test]
    fn any_number_of_rounds_leaves_exactly_the_table_of_the_model(
        before in prop::collection::vec(entry(), 0..20),
        after in prop::collection::vec(entry(), 0..20),
        bytes_max in prop::sample::select(MEMORY.to_vec()),
        is_former_unique in any::<bool>(),
    ) {
        let first = log_of(&before, 0);
        let second = log_of(&after, before.len() as u64);
        let former = if is_former_unique { compact(&first) } else { first.clone() };
        let (compacted, _) = run(&former, &second, is_former_unique, bytes_max);
        let expected = table(&[first, second].concat());
        prop_assert_eq!(delivered(&compacted).len(), expected.len());
        prop_assert_eq!(table(&compacted), expected);
    }

    #[test]
    fn an_encrypted_batch_stays_and_what_is_deleted_behind_it_stays_deleted(
        before in prop::collection::vec(entry(), 0..10),
        after in prop::collection::vec(entry(), 0..10),
        bytes_max in prop::sample::select(MEMORY.to_vec()),
    ) {
        let entries = [before, vec![Entry::Encrypted], after.clone()].concat();
        let log = log_of(&entries, 0);
        let (compacted, _) = run(&Log::new(), &log, false, bytes_max);
        let is_encrypted = |bytes: &Bytes| *bytes == encode(&Entry::Encrypted);
        prop_assert_eq!(compacted.iter().filter(|(_, bytes)| is_encrypted(bytes)).count(), 1);
        prop_assert_eq!(table(&compacted), table(&log));
        // The encrypted batch may contain any key, so the last message of each key after it must survive,
        // even a tombstone.
        let last_payloads = |log: &Log| -> BTreeMap<String, Bytes> {
            delivered(log).into_iter().filter_map(|(_, _, key, payload)| Some((key?, payload))).collect()
        };
        let behind = last_payloads(&log_of(&after, 0));
        let compacted_payloads = last_payloads(&compacted);
        prop_assert!(behind.iter().all(|(key, word)| compacted_payloads.get(key) == Some(word)), "{:?} {:?}", behind, compacted_payloads);
    }
}

fn chunk(key: &str, uuid: &str, id: i32, total: i32) -> Bytes {
    let metadata = MessageMetadata {
        partition_key: Some(key.into()),
        uuid: Some(uuid.into()),
        chunk_id: Some(id),
        num_chunks_from_msg: Some(total),
        ..metadata()
    };
    entry::build(&metadata, format!("{uuid}-{id}").as_bytes())
}

fn numbered(entries: impl IntoIterator<Item = Bytes>) -> Log {
    entries.into_iter().zip(0..).map(|(bytes, n)| (Position::new(LedgerId(1), EntryId(n)), bytes)).collect()
}

fn entry_ids(log: &Log) -> Vec<u64> {
    log.iter().map(|(position, _)| position.entry_id.0).collect()
}

fn keyed_entry(key: u8, value: Option<u16>) -> Bytes {
    encode(&Entry::Single(Message { key: Some(key), value }))
}

#[test]
fn a_message_in_chunks_stays_or_goes_as_a_whole_wherever_an_earlier_compaction_has_ended() {
    let log = numbered([
        chunk("a", "old", 0, 2),
        chunk("a", "old", 1, 2),
        chunk("key-1", "gone", 0, 2),
        chunk("a", "new", 0, 2),
        chunk("key-1", "gone", 1, 2),
        chunk("b", "half", 0, 2),
        keyed_entry(1, Some(7)),
        chunk("a", "new", 1, 2),
    ]);
    for bytes_max in MEMORY {
        for horizon in 0..=log.len() {
            let former = compact(&log[..horizon].to_vec());
            let (left, _) = run(&former, &log[horizon..].to_vec(), true, bytes_max);
            assert_eq!(
                entry_ids(&left),
                [3, 5, 6, 7],
                "expected both chunks of the newest `a`, the incomplete message and the newest key-1"
            );
        }
    }
}

#[test]
fn a_resent_chunk_and_a_reused_uuid_remove_no_chunk_that_is_needed() {
    let log = numbered([
        chunk("a", "same", 0, 2),
        chunk("a", "same", 1, 2),
        chunk("a", "same", 1, 2),
        chunk("key-1", "same", 0, 2),
        chunk("key-1", "same", 1, 2),
        keyed_entry(1, None),
        chunk("key-1", "same", 0, 2),
    ]);
    for bytes_max in MEMORY {
        assert_eq!(entry_ids(&run(&Log::new(), &log, false, bytes_max).0), [0, 1, 2, 6]);
    }
}

#[test]
fn only_the_keys_of_the_log_need_memory_behind_a_ledger_that_has_each_key_once() {
    let log = numbered((0..=200).map(|n| keyed_entry(n % 200, Some(1))));
    let former = log[..200].to_vec();
    let update = log[200..].to_vec();
    let (known, few_scans) = run(&former, &update, true, 400);
    let (unknown, many_scans) = run(&former, &update, false, 400);
    assert_eq!(entry_ids(&known), Vec::from_iter(1..=200));
    assert_eq!(known, unknown);
    assert_eq!(few_scans, 2);
    assert!(many_scans > 20, "{many_scans}");
}

#[test]
fn a_binary_key_equals_its_converted_form_and_no_text() {
    let of_key = |key: &'static [u8]| kafka_entry([(Some(Bytes::from_static(key)), Some(Bytes::from("v")))]);
    let binary = parse(Position::new(LedgerId(1), EntryId(0)), of_key(b"\xff"));
    let converted = Form::Pulsar.convert(&binary, &mut Expansion::largest()).unwrap();
    let log = numbered([of_key(b"/w=="), of_key(b"\0/w=="), of_key(b"\xff"), converted]);
    assert_eq!(entry_ids(&compact(&log)), [0, 1, 3]);
}

/// Returns a Pulsar message whose key is binary if `is_base64`. An empty value is a tombstone.
fn pulsar_entry(key: Option<&str>, is_base64: bool, ordering_key: Option<&str>, value: &str) -> Bytes {
    let metadata = MessageMetadata {
        partition_key: key.map(String::from),
        partition_key_b64_encoded: Some(is_base64),
        ordering_key: ordering_key.map(|key| Bytes::copy_from_slice(key.as_bytes())),
        null_value: Some(value.is_empty()),
        ..metadata()
    };
    entry::build(&metadata, value.as_bytes())
}

/// Returns a Pulsar message that is empty but not null, so that only Pulsar's readers take it for a tombstone.
fn empty_entry(key: Option<&str>, ordering_key: Option<&str>) -> Bytes {
    let metadata = MessageMetadata {
        partition_key: key.map(String::from),
        ordering_key: ordering_key.map(|key| Bytes::copy_from_slice(key.as_bytes())),
        ..metadata()
    };
    entry::build(&metadata, b"")
}

/// Generates messages whose keys collide in many ways. "MTIz" is "123" in base64, and "/w==" is the byte 0xff.
fn ambiguous_entry() -> impl Strategy<Value = Bytes> {
    let value = || prop::sample::select(vec!["", "one", "two"]);
    let text = || prop::option::weighted(0.8, prop::sample::select(vec!["123", "MTIz", "a"]));
    let binary = prop::sample::select(vec!["MTIz", "/w=="]);
    let kafka_key = prop::sample::select(vec![Bytes::from("123"), Bytes::from("a"), Bytes::from(vec![0xff])]);
    prop_oneof![
        (text(), value()).prop_map(|(key, value)| pulsar_entry(key, false, None, value)),
        (text(), text(), value())
            .prop_map(|(key, ordering, value)| pulsar_entry(key, false, ordering, value)),
        (text(), text()).prop_map(|(key, ordering)| empty_entry(key, ordering)),
        (binary, value()).prop_map(|(key, value)| pulsar_entry(Some(key), true, None, value)),
        (kafka_key, value()).prop_map(|(key, value)| kafka_entry([(
            Some(key),
            (!value.is_empty()).then(|| Bytes::from(value))
        )])),
    ]
}

/// Returns the table that a Kafka reader would build, with the position of each key's newest record.
fn kafka_table(log: &Log) -> BTreeMap<Bytes, Position> {
    let mut table = BTreeMap::new();
    for (position, stored) in log {
        for record in conversion::records(&parse(*position, stored.clone())).unwrap() {
            match (record.key, record.value) {
                (Some(key), Some(_)) => _ = table.insert(key, *position),
                (Some(key), None) => _ = table.remove(&key),
                (None, _) => {}
            }
        }
    }
    table
}

proptest! {
    #[test]
    fn the_readers_of_both_protocols_keep_their_tables_although_they_see_different_keys(
        entries in prop::collection::vec(ambiguous_entry(), 0..20),
        horizon in 0..20_usize,
        bytes_max in prop::sample::select(MEMORY.to_vec()),
    ) {
        let log = numbered(entries);
        let (before, after) = log.split_at(horizon.min(log.len()));
        let (former, _) = run_with(Marking::new(false, true, bytes_max), &Log::new(), &before.to_vec());
        let (compacted, _) = run_with(Marking::new(true, true, bytes_max), &former, &after.to_vec());
        prop_assert_eq!(table(&compacted), table(&log));
        prop_assert_eq!(kafka_table(&compacted), kafka_table(&log));
    }
}

#[test]
fn a_kafka_tombstone_removes_the_value_of_a_binary_pulsar_key() {
    let tombstone = kafka_entry([(Some(Bytes::from(vec![0xff])), None)]);
    let log = numbered([pulsar_entry(Some("/w=="), true, None, "old"), tombstone]);
    assert!(run_with(Marking::new(false, true, PLENTY), &Log::new(), &log).0.is_empty());
}

#[test]
fn an_empty_pulsar_message_stays_only_while_it_is_a_value_for_kafka_readers() {
    let empty = |key| Message { key: Some(key), value: None };
    let log = numbered([
        keyed_entry(1, Some(7)),
        keyed_entry(1, None),
        encode(&Entry::Batch(vec![empty(2), empty(3)], CompressionType::Lz4)),
        keyed_entry(4, None),
        encode(&Entry::Kafka(vec![empty(3)])),
        pulsar_entry(Some("key-4"), false, None, ""),
    ]);
    let (compacted, _) = run_with(Marking::new(false, true, PLENTY), &Log::new(), &log);
    assert_eq!(entry_ids(&compacted), [1, 2]);
    assert_eq!(kafka_table(&compacted), kafka_table(&log));
    assert!(table(&compacted).is_empty());
    assert!(compact(&log).is_empty());
}

#[test]
fn ordering_keys_matter_only_in_a_topic_with_kafka_readers() {
    let log =
        numbered(["x", "y", "y"].map(|ordering| pulsar_entry(Some("a"), false, Some(ordering), "value")));
    assert_eq!(entry_ids(&compact(&log)), [2]);
    assert_eq!(entry_ids(&run_with(Marking::new(false, true, PLENTY), &Log::new(), &log).0), [0, 2]);
}
