use std::collections::BTreeSet;

use bytes::BytesMut;
use magnetar_proto_pulsar::api::{KeyValue, MessageMetadata, SingleMessageMetadata};
use magnetar_proto_pulsar::message::summarize_entry;
use magnetar_proto_pulsar::{batch, entry};
use proptest::prelude::*;

use super::*;
use crate::publishing::progress::IdReuse;

const REPLICATOR: &str = "pulsar.repl.a-->b";

/// A SEND as a client writes it.
#[derive(Clone, Debug)]
struct Sent {
    producer: String,
    sequence_id: u64,
    entry: Bytes,
}

fn metadata(producer: &str, sequence_id: u64, publish_time: u64) -> MessageMetadata {
    MessageMetadata { producer_name: producer.into(), sequence_id, publish_time, ..Default::default() }
}

fn sent(metadata: MessageMetadata, payload: &[u8]) -> Sent {
    let entry = entry::build(&metadata, payload);
    Sent { producer: metadata.producer_name, sequence_id: metadata.sequence_id, entry }
}

fn single(producer: &str, sequence_id: u64, time: u64) -> Sent {
    sent(metadata(producer, sequence_id, time), b"")
}

fn chunk(producer: &str, sequence_id: u64, time: u64, chunk_id: i32, total: i32) -> Sent {
    let chunk = MessageMetadata {
        uuid: Some(format!("{producer}-{sequence_id}")),
        chunk_id: Some(chunk_id),
        num_chunks_from_msg: Some(total),
        ..metadata(producer, sequence_id, time)
    };
    sent(chunk, b"")
}

/// The ways in which clients number a batch.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Numbering {
    /// The batch states its first and last id, as the Java client does by default.
    FirstAndLast,
    /// The batch states its last id twice, as Java's key-based batches and the V5 client's bucket batches do.
    LastTwice,
    /// The batch states only its last id, as the C++ client does up to 3.7.
    Last,
    /// The batch states only its first id, as the Go client and later C++ clients do.
    First,
    /// The batch states a batch counter and its messages have no ids, as in the Rust client.
    Counter,
}

fn batch_of(producer: &str, numbering: Numbering, ids: &[u64], time: u64) -> Sent {
    let first = ids[0];
    let last = ids[ids.len() - 1];
    let (sequence_id, highest_sequence_id) = match numbering {
        Numbering::FirstAndLast => (first, Some(last)),
        Numbering::LastTwice => (last, Some(last)),
        Numbering::Last => (last, None),
        Numbering::First | Numbering::Counter => (first, None),
    };
    let message = |id: &u64| {
        let sequence_id = (numbering != Numbering::Counter).then_some(*id);
        (SingleMessageMetadata { sequence_id, ..Default::default() }, &b""[..])
    };
    let mut payload = BytesMut::new();
    batch::encode(ids.iter().map(message), &mut payload);
    let num_messages_in_batch = Some(ids.len() as i32);
    sent(
        MessageMetadata {
            highest_sequence_id,
            num_messages_in_batch,
            ..metadata(producer, sequence_id, time)
        },
        &payload,
    )
}

fn replicated(original: MessageMetadata, positions: &[&str]) -> Sent {
    let property = |position: &&str| KeyValue {
        key: "__MSG_PROP_REPL_SOURCE_POSITION".into(),
        value: (*position).into(),
    };
    let properties = positions.iter().map(property).collect();
    let metadata = MessageMetadata { replicated_from: Some("a".into()), properties, ..original };
    Sent { producer: REPLICATOR.into(), ..sent(metadata, b"") }
}

/// A simulated topic: the deduplication table with its log and its latest snapshot.
#[derive(Default)]
struct Topic {
    table: Sequences,
    log: Vec<Bytes>,
    in_flight: Vec<(Bytes, Option<Identity>)>,
    snapshot: (Vec<(String, i64)>, usize),
    client: ClientTraits,
}

impl Topic {
    /// Appends the entry unless it is a duplicate, and returns whether it was new.
    fn append(&mut self, sent: &Sent) -> bool {
        let send = SendInfo { producer: &sent.producer, sequence_id: sent.sequence_id, client: self.client };
        let summary = summarize_entry(&sent.entry).unwrap();
        let Verdict::Store(stored, identity) = self.table.classify(&send, &sent.entry, &summary) else {
            return false;
        };
        if let Some(identity) = &identity {
            self.table.push(identity, 0);
        }
        self.in_flight.push((stored, identity));
        true
    }

    fn confirm(&mut self, entries: usize) {
        for (stored, identity) in self.in_flight.drain(..entries.min(self.in_flight.len())) {
            if let Some(identity) = &identity {
                self.table.confirm(identity);
            }
            self.log.push(stored);
        }
    }

    fn store(&mut self, sent: &Sent) -> bool {
        let is_new = self.append(sent);
        self.confirm(usize::MAX);
        is_new
    }

    fn take_snapshot(&mut self) {
        self.snapshot = (self.table.snapshot(), self.log.len());
    }

    /// Loses the entries in flight, rebuilds the table, and checks that it equals the durable part of the old one.
    fn crash(&mut self) {
        let (mut rebuilt, _) = Sequences::restore(&self.snapshot.0, 0);
        for stored in &self.log[self.snapshot.1..] {
            rebuilt.replay(stored, &summarize_entry(stored).unwrap(), 0);
        }
        let durable = |table: &Sequences| -> BTreeMap<Name, Progress> {
            let all = table.senders.iter().map(|(name, sender)| (name.clone(), sender.stored.clone()));
            all.filter(|(_, progress)| *progress != Progress::default()).collect()
        };
        assert_eq!(durable(&rebuilt), durable(&self.table));
        self.table = rebuilt;
        self.in_flight.clear();
    }
}

#[derive(Clone, Debug)]
enum Step {
    /// A client sends messages, each with a key and a gap before its sequence id.
    Publish(usize, Vec<(u8, u64)>),
    Confirm(usize),
    Snapshot,
    /// The clients resend their entries, beginning with this many that are already durable.
    Reconnect {
        after_crash: bool,
        receipts_lost: usize,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let messages = prop::collection::vec((0..3_u8, prop_oneof![4 => Just(0), 1 => 0..50_u64]), 1..8);
    prop_oneof![
        6 => (0..CLIENTS, messages).prop_map(|(client, messages)| Step::Publish(client, messages)),
        3 => (0..6_usize).prop_map(Step::Confirm),
        1 => Just(Step::Snapshot),
        2 => (any::<bool>(), 0..9_usize).prop_map(|(after_crash, receipts_lost)| Step::Reconnect { after_crash, receipts_lost }),
    ]
}

const CLIENTS: usize = 13;

/// Number of the client that reorders sends as the Go client does. Clients with higher numbers are not
/// deduplicated.
const REORDERING: usize = 10;

/// Returns the entries that one of the [`CLIENTS`] makes of messages with these keys and ids.
fn entries(client: usize, messages: &[(u8, u64)], time: u64) -> Vec<Sent> {
    let name = &format!("p{client}");
    let ids = Vec::from_iter(messages.iter().map(|(_, id)| *id));
    let by_key = |numbering| {
        let of_key =
            |key| Vec::from_iter(messages.iter().filter(|message| message.0 == key).map(|message| message.1));
        let groups = (0..3).map(of_key).filter(|ids| !ids.is_empty());
        let mut batches = Vec::from_iter(groups.map(|ids| batch_of(name, numbering, &ids, time)));
        batches.sort_by_key(|batch| batch.sequence_id);
        batches
    };
    match client {
        0 => ids.iter().map(|id| single(name, *id, time)).collect(),
        1 => vec![batch_of(name, Numbering::FirstAndLast, &ids, time)],
        2 => vec![batch_of(name, Numbering::Last, &ids, time)],
        3 => vec![batch_of(name, Numbering::First, &ids, time)],
        4 => vec![batch_of(name, Numbering::Counter, &ids, time)],
        5 => by_key(Numbering::LastTwice),
        6 => by_key(Numbering::Last),
        7 => by_key(Numbering::First),
        8 => (0..ids.len() as i32).map(|id| chunk(name, ids[0], time, id, ids.len() as i32)).collect(),
        // The replicator carries entries of producers that have the names of local ones, and ids that jump back and forth.
        9 => {
            let carry = |(key, id): &(u8, u64)| {
                replicated(metadata("p0", (*key).into(), time - u64::from(*key)), &[&format!("7:{id}")])
            };
            messages.iter().map(carry).collect()
        }
        // Unbatched messages overtake each other and the batch.
        REORDERING => {
            let of_key =
                |key| messages.iter().filter(move |message| message.0 == key).map(|message| message.1);
            let singles = of_key(1).rev().chain(of_key(2)).map(|id| single(name, id, time));
            let batched = Vec::from_iter(of_key(0));
            singles
                .chain((!batched.is_empty()).then(|| batch_of(name, Numbering::First, &batched, time)))
                .collect()
        }
        // Dead letters and messages published over REST carry any name and id.
        11 => vec![Sent { producer: "broker-0".into(), sequence_id: 0, ..single("p0", ids[0] * 9, time) }],
        _ => vec![sent(MessageMetadata { marker_type: Some(10), ..metadata("p1", ids[0] * 9, time) }, b"")],
    }
}

proptest! {
    #[test]
    fn every_entry_is_stored_once_and_a_replay_equals_the_live_table(steps in prop::collection::vec(step(), 1..60)) {
        let mut topic = Topic::default();
        let mut next_ids = [0; CLIENTS];
        // The history lists everything that was sent, in order. The log and the in-flight entries must always
        // hold exactly these.
        let mut history: Vec<(usize, Sent)> = Vec::new();
        for (number, step) in (0_u64..).zip(steps) {
            match step {
                Step::Publish(client, mut messages) => {
                    for (_, id) in &mut messages {
                        *id += next_ids[client];
                        next_ids[client] = *id + 1;
                    }
                    for sent in entries(client, &messages, 10 + number / 4) {
                        topic.client.reorders = matches!(client, 3 | 7 | REORDERING);
                        prop_assert!(topic.append(&sent), "a new entry of client {client} was dropped");
                        history.push((client, sent));
                    }
                }
                Step::Confirm(entries) => topic.confirm(entries),
                Step::Snapshot => topic.take_snapshot(),
                Step::Reconnect { after_crash, receipts_lost } => {
                    if after_crash {
                        topic.crash();
                    }
                    let kept = topic.log.len() + topic.in_flight.len();
                    for (at, (client, sent)) in history.iter().enumerate().skip(topic.log.len().saturating_sub(receipts_lost)) {
                        topic.client.reorders = matches!(*client, 3 | 7 | REORDERING);
                        let is_deduplicated = *client <= REORDERING;
                        if is_deduplicated || at >= kept {
                            prop_assert_eq!(topic.append(sent), at >= kept, "entry {} of client {}", at, client);
                        }
                    }
                }
            }
        }
        topic.crash();
    }

    /// The C++ client reconnects before its first receipt, and numbers new messages from the id that the broker reports.
    #[test]
    fn a_new_message_with_a_reused_id_is_stored_and_a_resent_one_is_not(
        stored in 0..6_u64,
        pending in 1..6_u64,
        messages_per_ms in 1..20_u64,
        // The clock may step back, and a delayed message overtakes an older batch.
        setbacks in prop_oneof![Just(vec![0; 20]), prop::collection::vec(0..50_u64, 20)],
        is_batched: bool,
    ) {
        let ids = (0..stored + pending).chain(stored..stored + pending + 2);
        let sends = Vec::from_iter(ids.zip(0_u64..).map(|(id, number)| {
            let num_messages_in_batch = is_batched.then_some(1);
            let time = 50 + number / messages_per_ms - setbacks[number as usize];
            let metadata = MessageMetadata { num_messages_in_batch, ..metadata("p", id, time) };
            sent(metadata, &number.to_be_bytes())
        }));
        let mut topic = Topic::default();
        topic.client.id_reuse = IdReuse::AfterReconnect;
        for (number, send) in sends.iter().enumerate() {
            topic.client.is_reconnected = number as u64 >= stored;
            prop_assert!(topic.store(send), "send {number} is new");
            if number % 2 == 0 {
                topic.take_snapshot();
            }
            topic.crash();
            topic.client.is_reconnected = true;
            // In doubt, a batch is stored again.
            if !is_batched || setbacks.iter().all(|ms| *ms == 0) {
                prop_assert!(sends[..=number].iter().all(|again| !topic.store(again)), "resent up to {number}");
            }
        }
    }

    /// The application restarts from an earlier id, and its client splits the messages into different
    /// batches.
    #[test]
    fn an_application_that_sends_again_loses_no_new_message(
        client in prop::sample::select(vec![0, 1, 2, 3, 5, 6, 7]),
        runs in prop::collection::vec((0..20_u64, prop::collection::vec(1..8_u64, 1..5)), 2..5),
    ) {
        let mut topic = Topic::default();
        let mut end = 0_u64;
        let mut stored = BTreeSet::new();
        for (time, (rewind, sizes)) in (10..).zip(runs) {
            let mut next = end.saturating_sub(rewind);
            for size in sizes {
                let messages = Vec::from_iter((next..next + size).map(|id| ((id % 3) as u8, id)));
                next += size;
                for sent in entries(client, &messages, time).iter().filter(|sent| topic.store(sent)) {
                    let parts = entry::split(&sent.entry).unwrap();
                    let inner = batch::decode(parts.payload, summarize_entry(&sent.entry).unwrap().num_messages);
                    stored.extend(inner.flatten().map(|(message, _)| message.sequence_id()).chain([sent.sequence_id]));
                }
            }
            end = end.max(next);
            topic.crash();
        }
        prop_assert_eq!(stored, BTreeSet::from_iter(0..end));
    }
}

#[test]
fn an_id_is_appended_once_and_reported_when_it_is_durable() {
    let mut topic = Topic::default();
    let mut append = |id| topic.append(&single("p", id, 1));
    assert_eq!([0, 1, 0, 1, 7, 5].map(&mut append), [true, true, false, false, true, false]);
    assert_eq!(topic.table.stored("p"), None);
    topic.confirm(1);
    assert_eq!(topic.table.stored("p"), Some(0));
}

#[test]
fn a_producer_that_always_starts_at_zero_loses_nothing_to_its_predecessor() {
    let mut topic = Topic::default();
    topic.client.id_reuse = IdReuse::ByEachProducer;
    // The successor's clock is behind.
    assert!(
        [(0, 9), (1, 9), (0, 5), (1, 5)].into_iter().all(|(id, time)| topic.store(&single("p", id, time)))
    );
}

#[test]
fn a_batch_with_one_id_that_the_application_sends_again_is_a_duplicate() {
    let mut topic = Topic::default();
    for (time, is_new) in [(1, true), (2, false)] {
        assert_eq!(topic.store(&batch_of("p", Numbering::First, &[0, 1, 2], time)), is_new);
        assert_eq!(topic.store(&batch_of("p", Numbering::First, &[3, 4, 5], time)), is_new);
    }
    assert!(topic.store(&batch_of("p", Numbering::First, &[3, 4, 5, 6], 3)));
}

#[test]
fn a_successor_sends_all_chunks_of_a_message_whose_id_its_predecessor_began() {
    let mut topic = Topic::default();
    assert!(topic.store(&chunk("p", 4, 1, 0, 3)) && topic.store(&chunk("p", 4, 1, 1, 3)));
    assert!((0..3).all(|id| topic.store(&chunk("p", 4, 2, id, 3))));
    assert!((0..3).all(|id| !topic.store(&chunk("p", 4, 3, id, 3))));
}

#[test]
fn an_exempt_entry_keeps_its_metadata_payload_and_a_valid_checksum() {
    let original = metadata("p", 9, 1);
    let mut topic = Topic::default();
    topic.store(&Sent { producer: "other".into(), ..sent(original.clone(), b"payload") });
    let parts = entry::split(&topic.log[0]).unwrap();
    assert_eq!(
        (MessageMetadata::decode(parts.metadata).unwrap(), &parts.payload[..]),
        (original, &b"payload"[..])
    );
    assert_eq!((entry::verify_checksum(&topic.log[0]), topic.table.stored("p")), (Ok(()), None));
}

#[test]
fn a_replicated_entry_is_a_duplicate_only_if_its_position_was_seen() {
    let cases: [(&str, &[&str], u64, bool); 9] = [
        ("resent from the ledger before", &["5:11"], 20, false),
        ("resent", &["6:0"], 30, false),
        ("the next one", &["6:2"], 1, true),
        ("a rebuilt source with lower ledger ids", &["3:0"], 1, true),
        ("a rebuilt source with the same ledger ids", &["6:0"], 31, true),
        ("history from before the replication began", &["5:9"], 10, true),
        ("published again with its old properties", &["6:0", "6:2"], 30, true),
        ("no position", &[], 30, true),
        ("a malformed position", &["6"], 30, true),
    ];
    for (case, positions, time, is_new) in cases {
        let mut topic = Topic::default();
        for (position, time) in [("5:10", 20), ("5:11", 19), ("6:0", 30), ("6:1", 29)] {
            assert!(topic.store(&replicated(metadata("p", 0, time), &[position])));
        }
        topic.take_snapshot();
        topic.crash();
        assert_eq!(topic.store(&replicated(metadata("p", 0, time), positions)), is_new, "{case}");
    }
}

#[test]
fn a_rebuilt_source_is_deduplicated_from_its_first_entry_on() {
    let mut topic = Topic::default();
    let mut store = |position, time| topic.store(&replicated(metadata("p", 0, time), &[position]));
    assert!(store("6:0", 10) && store("6:1", 12) && store("6:0", 20));
    assert!(store("6:1", 11) && !store("6:0", 20) && !store("6:1", 11));
}

/// Returns a topic whose snapshot overestimates a sequence id, and the batch that caused it. A release before format version 1
/// counted this batch as 99 + 99.
fn with_overestimated_snapshot() -> (Topic, Sent) {
    let (table, is_unversioned) = Sequences::restore(&[("p".into(), 198)], 0);
    assert!(is_unversioned);
    (Topic { table, ..Topic::default() }, batch_of("p", Numbering::LastTwice, &Vec::from_iter(0..100), 1))
}

#[test]
fn an_unversioned_snapshot_is_corrected_by_the_last_entry_of_the_producer() {
    let (mut topic, last) = with_overestimated_snapshot();
    for entry in [last.entry, single("p", 3, 1).entry] {
        topic.table.verify(&entry, &summarize_entry(&entry).unwrap());
    }
    topic.client.is_reconnected = true;
    assert!(!topic.store(&single("p", 99, 2)) && topic.store(&single("p", 100, 2)));
}

#[test]
fn an_id_that_cannot_be_verified_binds_only_producers_that_start_from_it() {
    let (mut topic, _) = with_overestimated_snapshot();
    topic.take_snapshot();
    topic.crash();
    assert_eq!((topic.table.stored("p"), topic.store(&single("p", 198, 2))), (Some(198), false));
    topic.client.is_reconnected = true;
    assert!(topic.store(&single("p", 100, 2)) && !topic.store(&single("p", 100, 2)));
    topic.crash();
    assert!(topic.store(&single("p", 101, 2)));
}

#[test]
fn silent_producers_are_forgotten_but_not_those_that_are_connected() {
    let mut table = Sequences::default();
    for n in 0..PRODUCERS_MAX as u64 + 3 {
        let entry = single(&format!("p{n}"), 1, 1).entry;
        table.replay(&entry, &summarize_entry(&entry).unwrap(), n);
    }
    table.evict_idle(20_000, |name| **name == *"p0");
    assert_eq!(table.senders.len(), PRODUCERS_MAX);
    assert!(table.stored("p0").is_some() && table.stored("p3").is_none());
    table.evict_idle(FORGET_AFTER_MS + 20_000, |name| **name == *"p0");
    assert_eq!(table.senders.len(), 1);
}

#[test]
fn no_number_of_producers_displaces_a_source_cluster() {
    let mut topic = Topic::default();
    let copy = replicated(metadata("p", 1, 1), &["3:4"]);
    assert!(topic.store(&copy));
    for n in 0..=PRODUCERS_MAX {
        assert!(topic.store(&single(&format!("p{n}"), 1, 1)));
    }
    topic.table.evict_idle(1, |name| **name != *"a");
    topic.table.evict_idle(2, |_| false);
    assert_eq!(topic.table.senders.len(), PRODUCERS_MAX + 1);
    assert!(!topic.store(&copy));
}

#[test]
fn a_quiet_producer_is_remembered_while_it_reconnects() {
    let mut table = Sequences::default();
    let entry = single("p", 1, 1).entry;
    table.replay(&entry, &summarize_entry(&entry).unwrap(), 0);
    for now_ms in [2 * FORGET_AFTER_MS, 4 * FORGET_AFTER_MS] {
        table.connect("p");
        table.evict_idle(now_ms, |_| false);
        assert!(table.stored("p").is_some());
    }
    table.evict_idle(5 * FORGET_AFTER_MS, |_| false);
    assert!(table.stored("p").is_none());
}

#[test]
fn batches_that_delayed_messages_overtook_are_stored_once_also_after_a_crash() {
    let delayed = |id| sent(MessageMetadata { deliver_at_time: Some(1), ..metadata("p", id, 2) }, b"");
    for numbering in [Numbering::First, Numbering::Last] {
        // The even ids wait in two batches while a hundred odd ones are sent.
        let waiting: Vec<u64> = (2..102).map(|number| 2 * number).collect();
        let mut sends = vec![batch_of("p", numbering, &[1, 2, 3], 1)];
        sends.extend(waiting.iter().map(|id| delayed(id + 1)));
        sends.extend(waiting.chunks(50).map(|ids| batch_of("p", numbering, ids, 2)));
        sends.push(batch_of("p", numbering, &[300, 301], 3));
        let mut topic = Topic::default();
        for (number, send) in sends.iter().enumerate() {
            assert!(topic.store(send), "{numbering:?}: send {number} is new");
            if number % 2 == 0 {
                topic.take_snapshot();
            }
            topic.crash();
            assert!(
                sends[..=number].iter().all(|again| !topic.store(again)),
                "{numbering:?}: resent up to {number}"
            );
        }
    }
}
