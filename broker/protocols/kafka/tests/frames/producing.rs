//! Tests repeated, missing and malformed batches.

use std::io::Write;

use bytes::{BufMut, Bytes, BytesMut};
use flate2::Compression;
use flate2::write::GzEncoder;
use magnetar_proto_kafka::Code::{
    CorruptMessage, InvalidProducerEpoch, InvalidRecord, NotLeaderOrFollower, OutOfOrderSequenceNumber,
};
use magnetar_proto_kafka::batch::{self, ATTRIBUTES_AT, HEADER_BYTES, PRODUCER_ID_AT};
use magnetar_proto_kafka::record::Record;
use serde_json::json;

use crate::client::{Client, damaged, plain, produce_frame, start};

/// The time by which ListOffsets asks for the record with the highest timestamp.
const HIGHEST_TIMESTAMP: i64 = -3;
/// The attributes of a batch that is compressed with gzip.
const GZIP: i16 = 1;

#[derive(Clone, Copy)]
struct Producer {
    id: i64,
    epoch: i16,
}

const PRODUCER: Producer = Producer { id: 7, epoch: 0 };
const NEXT_EPOCH: Producer = Producer { epoch: 1, ..PRODUCER };

impl Producer {
    fn batch(self, value: &str, sequence: i32) -> Bytes {
        let mut bytes = BytesMut::from(plain(value));
        let mut fields = &mut bytes[PRODUCER_ID_AT..];
        fields.put_i64(self.id);
        fields.put_i16(self.epoch);
        fields.put_i32(sequence);
        batch::sealed(bytes)
    }
}

/// Builds a batch with a record for each time, whose header claims another time as the latest.
fn claiming(max_timestamp: i64, times: [i64; 2], is_compressed: bool) -> Bytes {
    let records = [0, 1].map(|offset_delta| Record {
        offset_delta,
        timestamp: times[offset_delta as usize],
        value: Some(vec![b'v'; 100].into()),
        ..Default::default()
    });
    let mut bytes = BytesMut::from(batch::build(&records, 1));
    if is_compressed {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&bytes.split_off(HEADER_BYTES)).unwrap();
        bytes.extend(encoder.finish().unwrap());
        (&mut bytes[ATTRIBUTES_AT..]).put_i16(GZIP);
    }
    batch::with_max_timestamp(&bytes, max_timestamp)
}

#[test]
fn a_repeated_batch_is_stored_once_also_after_a_crash() {
    let (broker, mut client) = start();
    let batches =
        [("a", 0), ("b", 1), ("a", 0), ("gap", 3)].map(|(value, sequence)| PRODUCER.batch(value, sequence));
    assert_eq!(client.produce("t", &batches), [Ok(0), Ok(1), Ok(0), Err(OutOfOrderSequenceNumber)]);
    // After this many batches, the producer is known from a snapshot alone.
    assert_eq!(client.produce("t", &vec![plain("other"); 2_500])[2_499], Ok(2_501));
    // An entry in Pulsar's format follows them.
    let published = broker.http(
        "POST",
        "/topics/persistent/public/default/t",
        json!({ "messages": [{ "payload": "other" }] }),
    );
    assert_eq!(published.status, 200, "{published:?}");
    for _ in 0..2 {
        broker.kill_and_restart();
        client = Client::connect(&broker);
        assert_eq!(
            client.produce("t", &[PRODUCER.batch("b", 1), PRODUCER.batch("c", 2)]),
            [Ok(1), Ok(2_503)]
        );
    }
    let batches = [NEXT_EPOCH.batch("d", 0), PRODUCER.batch("old", 3)];
    assert_eq!(client.produce("t", &batches), [Ok(2_504), Err(InvalidProducerEpoch)]);
    let mut values = client.values("t");
    values.retain(|value| value != "other");
    assert_eq!(values, ["a", "b", "c", "d"]);
}

#[test]
fn a_search_by_time_goes_by_the_records_and_not_by_the_header() {
    for is_compressed in [false, true] {
        let (_broker, mut client) = start();
        // A compressed batch is opened only if its header is evidently wrong.
        let too_low = if is_compressed { 0 } else { 301 };
        let batches = [(-1, [100, 200]), (too_low, [300, 900]), (9_000, [400, 500])]
            .map(|(claimed, times)| claiming(claimed, times, is_compressed));
        assert_eq!(client.produce("t", &batches), [Ok(0), Ok(2), Ok(4)]);
        let found = [150, 600, HIGHEST_TIMESTAMP].map(|time| client.offset_at("t", time));
        assert_eq!(found, [Ok(1), Ok(3), Ok(3)], "compressed: {is_compressed}");
    }
}

#[test]
fn no_batch_of_a_new_or_forgotten_producer_overtakes_a_failed_one() {
    for first in [0, 40, i32::MAX] {
        let (_broker, mut client) = start();
        let [a, b, c] = [0, 1, 2].map(|step| PRODUCER.batch("x", first.wrapping_add(step) & i32::MAX));
        let other = Producer { id: 8, epoch: 0 }.batch("other", 50);
        let outcomes = client.produce("t", &[damaged(&a), b.clone(), other, c.clone(), a, b, c]);
        let overtaking = Err(NotLeaderOrFollower);
        assert_eq!(
            outcomes,
            [Err(CorruptMessage), overtaking, Ok(0), overtaking, Ok(1), Ok(2), Ok(3)],
            "{first}"
        );
    }
}

#[test]
fn a_producer_goes_on_after_it_has_resent_a_failed_batch_elsewhere_or_given_it_up() {
    let (broker, mut client) = start();
    let [a, b, c] = [0, 1, 2].map(|sequence| PRODUCER.batch("x", sequence));
    assert_eq!(client.produce("t", &[damaged(&a)]), [Err(CorruptMessage)]);
    assert_eq!(Client::connect(&broker).produce("t", &[a]), [Ok(0)]);
    assert_eq!(client.produce("t", &[b.clone(), b]), [Err(NotLeaderOrFollower), Ok(1)]);
    assert_eq!(client.produce("t", &[damaged(&c), NEXT_EPOCH.batch("d", 0)]), [Err(CorruptMessage), Ok(2)]);
}

#[test]
fn a_connection_with_too_many_failed_batches_is_closed() {
    let (_broker, mut client) = start();
    let failing = |id| damaged(&Producer { id, epoch: 0 }.batch("a", 0));
    let outcomes = client.produce("t", &Vec::from_iter((0..10_000).map(failing)));
    assert!(outcomes.iter().all(|outcome| *outcome == Err(CorruptMessage)));
    client.wire.send(&produce_frame("t", &failing(10_000)));
    assert_eq!(client.response(), None);
}

#[test]
fn a_bad_batch_is_refused_and_the_next_one_is_accepted() {
    let (_broker, mut client) = start();
    let good = plain("good");
    let batches = [damaged(&good), good.slice(..good.len() - 1), good.repeat(2).into(), Bytes::new(), good];
    let invalid = Err(InvalidRecord);
    assert_eq!(client.produce("t", &batches), [Err(CorruptMessage), invalid, invalid, invalid, Ok(0)]);
}
