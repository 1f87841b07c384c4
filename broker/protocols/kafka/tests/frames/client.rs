//! A small Kafka client. It spells requests out by hand, in the oldest version of each API.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use magnetar_proto_kafka::batch::{self, HEADER_BYTES, Header, LEADER_EPOCH_AT, LENGTH_AT};
use magnetar_proto_kafka::{Api, Code, record};
use magnetar_test_harness::{Port, TestBroker, Wire};

const TIMEOUT_MS: i32 = 30_000;

/// The offset that a request has returned, or its error.
pub(crate) type Outcome = Result<i64, Code>;

/// The body of a request.
#[derive(Default)]
pub(crate) struct Body(Vec<u8>);

impl Body {
    pub(crate) fn raw(mut self, bytes: &[u8]) -> Body {
        self.0.put_slice(bytes);
        self
    }

    pub(crate) fn i16(self, number: i16) -> Body {
        self.raw(&number.to_be_bytes())
    }

    pub(crate) fn i32(self, number: i32) -> Body {
        self.raw(&number.to_be_bytes())
    }

    pub(crate) fn i64(self, number: i64) -> Body {
        self.raw(&number.to_be_bytes())
    }

    pub(crate) fn string(self, text: &str) -> Body {
        self.i16(text.len() as i16).raw(text.as_bytes())
    }

    /// Appends a list with one topic and its partition 0, up to and including the partition's number.
    fn first_partition(self, topic: &str) -> Body {
        self.i32(1).string(topic).i32(1).i32(0)
    }

    /// Returns the frame of a request without a client id.
    pub(crate) fn frame(self, key: i16, version: i16) -> Vec<u8> {
        let request = Body::default().i16(key).i16(version).i32(1).i16(-1).raw(&self.0);
        Body::default().i32(request.0.len() as i32).raw(&request.0).0
    }
}

pub(crate) fn code(number: i16) -> Result<(), Code> {
    if number == 0 { Ok(()) } else { Err(Code::from(number)) }
}

/// Skips a list with one topic and one partition, up to and including the partition's number.
fn skip_to_partition(response: &mut Bytes) {
    response.advance(4);
    let name_bytes = usize::from(response.get_u16());
    response.advance(name_bytes + 8);
}

/// Returns the error code with which a response ends.
fn last_code(response: &[u8]) -> Result<(), Code> {
    code((&response[response.len() - 2..]).get_i16())
}

pub(crate) fn produce_frame(topic: &str, batch: &[u8]) -> Vec<u8> {
    produce_frame_for(topic, 0, batch)
}

pub(crate) fn produce_frame_for(topic: &str, partition: i32, batch: &[u8]) -> Vec<u8> {
    // The request has no transactional id, and waits for all replicas.
    let head = Body::default().i16(-1).i16(-1).i32(TIMEOUT_MS);
    head.i32(1)
        .string(topic)
        .i32(1)
        .i32(partition)
        .i32(batch.len() as i32)
        .raw(batch)
        .frame(Api::Produce as i16, 3)
}

/// Starts a broker that has the topic `t` with one partition, and connects to it.
pub(crate) fn start() -> (TestBroker, Client) {
    let broker = TestBroker::start();
    let mut client = Client::connect(&broker);
    client.create("t", 1);
    (broker, client)
}

pub(crate) struct Client {
    pub(crate) wire: Wire,
}

impl Client {
    pub(crate) fn connect(broker: &TestBroker) -> Client {
        Client { wire: broker.connect(Port::Kafka) }
    }

    /// Returns the next response without its header, or `None` if the broker closes the connection.
    #[track_caller]
    pub(crate) fn response(&mut self) -> Option<Bytes> {
        self.wire.receive(|received| {
            let length = 4 + u32::from_be_bytes(*received.first_chunk()?) as usize;
            if received.len() < length {
                return None;
            }
            Some(received.split_to(length).freeze().slice(8..))
        })
    }

    #[track_caller]
    pub(crate) fn call(&mut self, api: Api, version: i16, body: Body) -> Bytes {
        self.wire.send(&body.frame(api as i16, version));
        self.response().expect("the connection stays open")
    }

    #[track_caller]
    pub(crate) fn create(&mut self, topic: &str, partitions: i32) {
        // The topic has one replica, no assignments and no settings, and the request is not only a validation.
        let topics = Body::default().i32(1).string(topic).i32(partitions).i16(1).i32(0).i32(0);
        let mut response = self.call(Api::CreateTopics, 2, topics.i32(TIMEOUT_MS).raw(&[0]));
        response.advance(4 + 4 + 2 + topic.len());
        assert_eq!(code(response.get_i16()), Ok(()));
    }

    /// Sends all batches before it reads the first response.
    #[track_caller]
    pub(crate) fn produce(&mut self, topic: &str, batches: &[Bytes]) -> Vec<Outcome> {
        let frames = Vec::from_iter(batches.iter().map(|batch| produce_frame(topic, batch)));
        self.wire.send(&frames.concat());
        let mut outcomes = Vec::new();
        for _ in batches {
            let mut response = self.response().expect("the connection stays open");
            skip_to_partition(&mut response);
            outcomes.push(code(response.get_i16()).map(|()| response.get_i64()));
        }
        outcomes
    }

    /// Fetches the uncompressed records of a partition from its start to its end, and returns their values.
    #[track_caller]
    pub(crate) fn values(&mut self, topic: &str) -> Vec<String> {
        let mut values = Vec::new();
        loop {
            // The fields are the replica id, `max_wait_ms`, `min_bytes`, `max_bytes` and the isolation level.
            let head = Body::default().i32(-1).i32(0).i32(0).i32(i32::MAX).raw(&[0]);
            let fetch = head.first_partition(topic).i64(values.len() as i64).i32(i32::MAX);
            let mut response = self.call(Api::Fetch, 4, fetch).slice(4..);
            skip_to_partition(&mut response);
            assert_eq!(code(response.get_i16()), Ok(()));
            let end = response.get_i64();
            // The last stable offset, the list of aborted transactions and the length of the batches follow.
            response.advance(16);
            while response.has_remaining() {
                let batch = response.split_to(LEADER_EPOCH_AT + (&response[LENGTH_AT..]).get_u32() as usize);
                for record in record::read(&Header::read(&batch).unwrap(), batch.slice(HEADER_BYTES..)) {
                    values.push(String::from_utf8(record.unwrap().value.unwrap().to_vec()).unwrap());
                }
            }
            if values.len() as i64 == end {
                return values;
            }
        }
    }

    /// Returns the offset of the first record at or after a time. Negative times have special meanings.
    #[track_caller]
    pub(crate) fn offset_at(&mut self, topic: &str, timestamp: i64) -> Outcome {
        let search = Body::default().i32(-1).first_partition(topic).i64(timestamp);
        let mut response = self.call(Api::ListOffsets, 1, search);
        skip_to_partition(&mut response);
        code(response.get_i16())?;
        response.advance(8);
        Ok(response.get_i64())
    }

    #[track_caller]
    pub(crate) fn find_coordinator(&mut self, group: &str) -> Result<(), Code> {
        code(self.call(Api::FindCoordinator, 0, Body::default().string(group)).get_i16())
    }

    /// Commits the offset 1 in the first partitions without joining the group, and returns the last one's error.
    #[track_caller]
    pub(crate) fn commit(
        &mut self,
        group: &str,
        topic: &str,
        partitions: i32,
        metadata: &str,
    ) -> Result<(), Code> {
        // A group with a bad name has no coordinator, and its commit is refused for that name.
        let _ = self.find_coordinator(group);
        // The fields are the generation, the member id and the retention time.
        let head = Body::default().string(group).i32(-1).string("").i64(-1);
        let mut body = head.i32(1).string(topic).i32(partitions);
        for partition in 0..partitions {
            body = body.i32(partition).i64(1).string(metadata);
        }
        last_code(&self.call(Api::OffsetCommit, 2, body))
    }

    /// Commits the offset 1 in partition 0, with a retention time of its own.
    #[track_caller]
    pub(crate) fn commit_for(&mut self, group: &str, topic: &str, retention_ms: i64) -> Result<(), Code> {
        let head = Body::default().string(group).i32(-1).string("").i64(retention_ms);
        last_code(&self.call(Api::OffsetCommit, 2, head.first_partition(topic).i64(1).string("")))
    }

    /// Returns a group's offset in partition 0, which is -1 if it has none.
    #[track_caller]
    pub(crate) fn committed(&mut self, group: &str, topic: &str) -> Outcome {
        let mut response =
            self.call(Api::OffsetFetch, 1, Body::default().string(group).first_partition(topic));
        last_code(&response)?;
        skip_to_partition(&mut response);
        Ok(response.get_i64())
    }

    #[track_caller]
    pub(crate) fn delete_group(&mut self, group: &str) -> Result<(), Code> {
        last_code(&self.call(Api::DeleteGroups, 0, Body::default().i32(1).string(group)))
    }
}

/// Returns a batch with one record, from a producer that is not idempotent.
pub(crate) fn plain(value: &str) -> Bytes {
    let value = Some(Bytes::from(value.to_owned()));
    batch::build(&[record::Record { value, timestamp: 1, ..Default::default() }], 0)
}

/// Returns a copy of a batch whose checksum does not match.
pub(crate) fn damaged(batch: &Bytes) -> Bytes {
    let mut copy = BytesMut::from(&batch[..]);
    *copy.last_mut().unwrap() ^= 1;
    copy.freeze()
}
