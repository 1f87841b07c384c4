//! Compares the responses to Fetch with a model, while partitions are parked, woken, rewound and dropped.

use std::collections::BTreeMap;

use bytes::{Buf, BytesMut};
use magnetar_broker_topic::accounts::Purpose;
use magnetar_proto_kafka::batch::{HEADER_BYTES, Header, LEADER_EPOCH_AT, LENGTH_AT};
use magnetar_proto_kafka::client::{PartitionData, Request};
use magnetar_proto_kafka::messages::fetch_request::{
    FetchPartition, FetchRequestData, FetchTopic, ForgottenTopic,
};
use magnetar_proto_kafka::{Api, Code, record, text};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;

use crate::client::{Body, Client, plain, produce_frame_for, start};

const VERSION: i16 = 11;
const PARTITIONS: i32 = 4;
const SESSIONLESS: i32 = -1;

fn request(offsets: impl IntoIterator<Item = (i32, i64)>) -> FetchRequestData {
    let partition = |(partition, fetch_offset)| FetchPartition {
        partition,
        fetch_offset,
        partition_max_bytes: 1 << 20,
        ..Default::default()
    };
    let topic = FetchTopic {
        topic: text("m"),
        partitions: offsets.into_iter().map(partition).collect(),
        ..Default::default()
    };
    FetchRequestData {
        topics: vec![topic],
        max_bytes: 1 << 20,
        session_epoch: SESSIONLESS,
        ..Default::default()
    }
}

fn send(client: &mut Client, request: &FetchRequestData) {
    let mut body = BytesMut::new();
    request.write(&mut body, VERSION).unwrap();
    client.wire.send(&Body::default().raw(&body).frame(Api::Fetch as i16, VERSION));
}

/// Returns the session's id and the partitions.
fn receive(client: &mut Client) -> (i32, Vec<PartitionData>) {
    let response =
        <FetchRequestData as Request>::Response::read(&mut client.response().unwrap(), VERSION).unwrap();
    assert_eq!(response.error_code, 0);
    (response.session_id, response.responses.into_iter().flat_map(|topic| topic.partitions).collect())
}

fn produce(client: &mut Client, partition: i32, offset: i64) {
    client.wire.send(&produce_frame_for("m", partition, &plain(&format!("{partition}:{offset}"))));
    client.response().unwrap();
}

fn delete(client: &mut Client) {
    client.call(Api::DeleteTopics, 1, Body::default().i32(1).string("m").i32(30_000));
}

fn values(partition: &PartitionData) -> Vec<String> {
    let mut batches = partition.records.clone().unwrap_or_default();
    let mut values = Vec::new();
    while batches.has_remaining() {
        let batch = batches.split_to(LEADER_EPOCH_AT + (&batches[LENGTH_AT..]).get_u32() as usize);
        for record in record::read(&Header::read(&batch).unwrap(), batch.slice(HEADER_BYTES..)) {
            values.push(String::from_utf8(record.unwrap().value.unwrap().to_vec()).unwrap());
        }
    }
    values
}

#[derive(Clone, Debug)]
enum Step {
    Produce(i32),
    /// Fetches these partitions, each this far before its end. Kind 0 has no session, 1 begins one, and others continue it.
    Fetch {
        kind: u8,
        behind: BTreeMap<i32, i64>,
        forgotten: i32,
    },
    Wait(u64),
}

fn step() -> impl Strategy<Value = Step> {
    let behind = btree_map(0..PARTITIONS, prop_oneof![3 => Just(0), 1 => 1..4_i64], 0..=PARTITIONS as usize);
    prop_oneof![
        6 => (0..PARTITIONS).prop_map(Step::Produce),
        12 => (0..5_u8, behind, 0..3 * PARTITIONS).prop_map(|(kind, behind, forgotten)| Step::Fetch { kind, behind, forgotten }),
        1 => (1..8_u64).prop_map(Step::Wait),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]
    #[test]
    fn every_response_has_the_records_and_the_ends_that_the_client_lacks(steps in vec(step(), 80)) {
        let (broker, mut producer) = start();
        producer.create("m", PARTITIONS);
        let mut consumer = Client::connect(&broker);
        let mut ends = [0_i64; PARTITIONS as usize];
        let mut session = None;
        // The offset of each listed partition, and the end that the client knows.
        let mut listed = BTreeMap::<i32, (i64, Option<i64>)>::new();
        for step in steps {
            let (kind, behind, forgotten) = match step {
                Step::Produce(partition) => {
                    produce(&mut producer, partition, ends[partition as usize]);
                    ends[partition as usize] += 1;
                    continue;
                }
                Step::Wait(seconds) => {
                    broker.pass_seconds(seconds);
                    continue;
                }
                Step::Fetch { kind, behind, forgotten } => (kind, behind, forgotten),
            };
            let offsets = Vec::from_iter(behind.iter().rev().map(|(number, by)| (*number, (ends[*number as usize] - by).max(0))));
            let mut fetch = request(offsets.clone());
            let continued = session.take().filter(|_| kind > 1);
            if continued.is_none() {
                listed.clear();
            }
            for (number, offset) in &offsets {
                listed.entry(*number).or_default().0 = *offset;
            }
            if let Some((id, epoch)) = continued {
                fetch.session_id = id;
                fetch.session_epoch = epoch;
                fetch.forgotten_topics_data = vec![ForgottenTopic { topic: text("m"), partitions: vec![forgotten], ..Default::default() }];
                listed.remove(&forgotten);
            } else if kind > 0 {
                fetch.session_epoch = 0;
            }
            send(&mut consumer, &fetch);
            let (id, partitions) = receive(&mut consumer);
            session = (kind > 0).then_some((id, fetch.session_epoch + 1));
            let named = Vec::from_iter(partitions.iter().map(|partition| partition.partition_index));
            if continued.is_none() {
                prop_assert_eq!(&named, &Vec::from_iter(offsets.iter().map(|(number, _)| *number)));
            }
            prop_assert!(named.iter().all(|number| listed.contains_key(number)));
            for (number, (offset, known_end)) in &mut listed {
                let end = ends[*number as usize];
                let found = partitions.iter().find(|partition| partition.partition_index == *number);
                let expected = Vec::from_iter((*offset..end).map(|offset| format!("{number}:{offset}")));
                let received = found.map(values).unwrap_or_default();
                // One read returns entries from either the cache or a ledger.
                prop_assert!(expected.starts_with(&received) && received.is_empty() == expected.is_empty(), "{received:?} of {expected:?}");
                if let Some(found) = found {
                    prop_assert_eq!((found.error_code, found.log_start_offset, found.last_stable_offset), (0, 0, end));
                    *known_end = Some(found.high_watermark);
                }
                prop_assert_eq!(*known_end, Some(end));
            }
        }
    }
}

#[test]
fn a_fetch_that_waits_for_parked_partitions_ends_with_a_record_or_with_its_topic() {
    let (broker, mut producer) = start();
    producer.create("m", PARTITIONS);
    let mut consumer = Client::connect(&broker);
    let waiting =
        |last| FetchRequestData { min_bytes: 1, max_wait_ms: 20_000, ..request([(0, 0), (1, 0), (2, last)]) };
    send(&mut consumer, &FetchRequestData { max_wait_ms: 0, ..waiting(0) });
    receive(&mut consumer);
    let began_ms = broker.unix_ms();

    send(&mut consumer, &waiting(0));
    broker.settle();
    produce(&mut producer, 2, 0);
    assert_eq!(Vec::from_iter(receive(&mut consumer).1.iter().flat_map(values)), ["2:0"]);

    send(&mut consumer, &waiting(1));
    broker.settle();
    delete(&mut producer);
    let codes =
        Vec::from_iter(receive(&mut consumer).1.iter().map(|partition| Code::from(partition.error_code)));
    assert!(codes.iter().any(|code| *code != Code::None), "{codes:?}");
    assert!(
        broker.unix_ms() < began_ms + 20_000,
        "a fetch has waited for its timeout on the simulated clock"
    );
}

#[test]
fn only_the_last_position_in_a_deleted_topic_is_out_of_range_in_its_successor() {
    for (offset, expected) in [(2, Code::None), (5, Code::OffsetOutOfRange)] {
        let (broker, mut producer) = start();
        let mut consumer = Client::connect(&broker);
        let mut fetch = |offset| {
            send(&mut consumer, &request([(0, offset)]));
            Code::from(receive(&mut consumer).1[0].error_code)
        };
        let fill = |producer: &mut Client, records| {
            producer.create("m", 1);
            producer.produce("m", &vec![plain("a record"); records]);
        };
        fill(&mut producer, 5);
        assert_eq!([fetch(0), fetch(5)], [Code::None; 2]);
        delete(&mut producer);
        fill(&mut Client::connect(&broker), 8);
        assert_eq!(fetch(offset), expected);
    }
}

#[test]
fn no_batch_is_read_for_a_response_that_has_no_room_for_it() {
    let (broker, mut client) = start();
    client.create("m", PARTITIONS);
    for partition in 0..PARTITIONS {
        client.wire.send(&produce_frame_for("m", partition, &plain(&"x".repeat(1_000))));
        client.response().unwrap();
    }
    let all = request((0..PARTITIONS).map(|number| (number, 0)));
    send(&mut client, &FetchRequestData { max_bytes: 2_500, ..all });
    assert_eq!(receive(&mut client).1.iter().flat_map(values).count(), 2);
    let topics = broker.service().topics.loaded();
    let read = broker.run(async move {
        let mut read = 0;
        for topic in topics {
            read += topic.stats().await.unwrap().msg_out_counter;
        }
        read
    });
    assert_eq!(read, 2);
}

#[test]
fn the_partitions_of_a_session_are_charged_and_those_of_one_request_are_not_kept() {
    let (broker, mut consumer) = start();
    let mut fetch = |session_epoch| {
        let missing = (0..2_000).map(|number| (number, 0));
        send(&mut consumer, &FetchRequestData { session_epoch, ..request(missing) });
        receive(&mut consumer);
        broker.service().accounts.of_tenant("public").held(Purpose::Clients)
    };
    let with_session = fetch(0);
    let without = fetch(SESSIONLESS);
    assert!(with_session > 200_000 && without < 20_000, "{with_session} and {without} bytes");
}
