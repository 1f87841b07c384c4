//! Implements the conformance driver for the Kafka protocol. It uses the oldest version of each API.

use std::collections::VecDeque;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use magnetar_proto_kafka::record::Record;
use magnetar_proto_kafka::{Api, Code, ProtocolError, batch};

use super::driver::{Driver, Failure, Login, Outcome, SECRET, Transport, USER, Wire, split_topic, text};
use super::site::ACME;
use crate::Broker;

/// Number of bytes in a batch between its length field and its first record.
const BATCH_HEADER_BYTES: usize = 49;

pub(super) struct Kafka {
    wire: Wire,
    topic: String,
    next_offset: i64,
    is_fetching: bool,
    fetched: VecDeque<String>,
}

/// Builds a generated message whose other fields have their default values.
macro_rules! message {
    ($type:ident { $($field:ident $(: $value:expr)?),* }) => {
        $type { $($field $(: $value)?,)* ..Default::default() }
    };
}

/// Calls [`Kafka::call`] with a generated message. These have no common trait.
macro_rules! call {
    ($client:expr, $api:expr, $request:expr) => {
        async {
            let request = $request;
            $client.call($api, &|out, version| request.write(out, version)).await
        }
    };
}

pub(super) use {call, message};

fn put_string(out: &mut Vec<u8>, string: &str) {
    out.put_u16(string.len() as u16);
    out.put_slice(string.as_bytes());
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u32(bytes.len() as u32);
    out.put_slice(bytes);
}

/// Writes a topic list with one topic and its partition 0, up to and including the partition number.
fn put_partition(out: &mut Vec<u8>, topic: &str) {
    out.put_i32(1);
    put_string(out, topic);
    out.put_i32(1);
    out.put_i32(0);
}

/// Skips what [`put_partition`] writes, and reads the partition's error code.
fn check_partition(response: &mut Bytes) -> Outcome {
    response.advance(4);
    let name_bytes = usize::from(response.get_u16());
    response.advance(name_bytes + 8);
    check(response.get_i16())
}

pub(super) fn check(code: i16) -> Outcome {
    Err(match code {
        0 => return Ok(()),
        _ if code == Code::SaslAuthenticationFailed.code() => Failure::Unauthenticated,
        _ if code == Code::TopicAuthorizationFailed.code() => Failure::Forbidden,
        _ if code == Code::GroupAuthorizationFailed.code() => Failure::Forbidden,
        _ if code == Code::ClusterAuthorizationFailed.code() => Failure::Forbidden,
        _ if code == Code::TransactionalIdAuthorizationFailed.code() => Failure::Forbidden,
        _ if code == Code::NotLeaderOrFollower.code() => Failure::Retriable,
        _ => Failure::Other(format!("error code {code}")),
    })
}

/// Returns whether the headers of the API's oldest supported version end with tagged fields.
fn has_tagged_fields(api: Api) -> bool {
    matches!(api, Api::WriteTxnMarkers | Api::AlterPartitionReassignments | Api::ListPartitionReassignments)
        || matches!(api, Api::DescribeUserScramCredentials | Api::AlterUserScramCredentials)
        || api as i16 >= Api::DescribeQuorum as i16
}

pub(super) fn oldest_version(api: Api) -> i16 {
    *Api::ALL.iter().find(|(known, _)| *known == api).expect("a supported API").1.start()
}

fn request(api: Api, version: i16, write_body: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut request = Vec::new();
    request.put_i16(api as i16);
    request.put_i16(version);
    request.put_i32(1);
    put_string(&mut request, "conformance");
    if has_tagged_fields(api) {
        request.put_u8(0);
    }
    write_body(&mut request);
    let mut frame = Vec::new();
    put_bytes(&mut frame, &request);
    frame
}

/// Returns the value of a batch's only record, which has no key and no headers.
fn value(mut batch: Bytes) -> String {
    batch.advance(BATCH_HEADER_BYTES);
    // The record begins with its length, attributes, timestamp, offset, key length and value length.
    for _ in 0..6 {
        while batch.get_u8() >= 0x80 {}
    }
    text(&batch[..batch.len() - 1])
}

impl Kafka {
    /// Sends a request in its oldest version, and returns the body of the response.
    pub(super) async fn call(
        &mut self,
        api: Api,
        write: &dyn Fn(&mut BytesMut, i16) -> Result<(), ProtocolError>,
    ) -> Outcome<Bytes> {
        let version = oldest_version(api);
        let mut body = BytesMut::new();
        write(&mut body, version).expect("a valid request");
        self.wire.send(&request(api, version, |out| out.put_slice(&body)));
        Ok(self.response().await?.slice(usize::from(has_tagged_fields(api))..))
    }

    /// Returns the next response without its header.
    async fn response(&mut self) -> Outcome<Bytes> {
        let bytes = self.wire.read(4).await?.get_u32();
        Ok(self.wire.read(bytes as usize).await?.slice(4..))
    }

    async fn fetch(&mut self) -> Outcome {
        self.request_messages();
        let mut response = self.response().await?;
        self.is_fetching = false;
        // The throttle time comes first.
        response.advance(4);
        check_partition(&mut response)?;
        // Two offsets, the list of aborted transactions and the length of the batches follow.
        response.advance(24);
        while response.has_remaining() {
            self.next_offset = response.get_i64() + 1;
            let bytes = response.get_u32() as usize;
            self.fetched.push_back(value(response.split_to(bytes)));
        }
        Ok(())
    }
}

impl Driver for Kafka {
    type Wire = Wire;

    fn address(broker: &Broker) -> String {
        let [plain, _] = broker.kafka_addresses();
        plain.expect("a port for Kafka")
    }

    fn new(wire: Wire) -> Self {
        Self { wire, topic: String::new(), next_offset: 0, is_fetching: false, fetched: VecDeque::new() }
    }

    fn wire(&mut self) -> &mut Wire {
        &mut self.wire
    }

    /// Logs in with SASL PLAIN. Every client names the same namespace, regardless of its permissions.
    async fn login(&mut self, login: Login<'_>) -> Outcome {
        self.wire.send(&request(Api::SaslHandshake, 1, |out| put_string(out, "PLAIN")));
        check(self.response().await?.get_i16())?;
        let (namespace, _) = split_topic(ACME);
        let message = match login {
            Login::Token(token) => format!("\0{namespace}\0token:{token}"),
            Login::Secret => format!("\0{namespace}\0{USER}:{SECRET}"),
            Login::Certificate => format!("\0{namespace}\0certificate"),
        };
        self.wire.send(&request(Api::SaslAuthenticate, 1, |out| put_bytes(out, message.as_bytes())));
        check(self.response().await?.get_i16())
    }

    fn encode_publish(&mut self, topic: &str, payload: &str) -> Vec<u8> {
        let record = Record { value: Some(payload.to_owned().into()), timestamp: 1, ..Default::default() };
        request(Api::Produce, 3, |out| {
            // There is no transactional id, all replicas acknowledge, and the timeout is long.
            out.put_i16(-1);
            out.put_i16(-1);
            out.put_i32(i32::MAX);
            put_partition(out, topic);
            put_bytes(out, &batch::build(&[record], 0));
        })
    }

    async fn receipt(&mut self) -> Outcome {
        check_partition(&mut self.response().await?)
    }

    async fn subscribe(&mut self, topic: &str) -> Outcome {
        self.topic = topic.to_owned();
        self.fetch().await
    }

    async fn request_backlog(&mut self, topic: &str) -> Outcome {
        self.topic = topic.to_owned();
        self.request_messages();
        Ok(())
    }

    fn request_messages(&mut self) {
        if std::mem::replace(&mut self.is_fetching, true) {
            return;
        }
        self.wire.send(&request(Api::Fetch, 4, |out| {
            // These fields are the replica id, `max_wait_ms`, `min_bytes` and `max_bytes`.
            for number in [-1, 0, 0, i32::MAX] {
                out.put_i32(number);
            }
            out.put_u8(0);
            put_partition(out, &self.topic);
            out.put_i64(self.next_offset);
            out.put_i32(i32::MAX);
        }));
    }

    async fn receive(&mut self) -> Outcome<String> {
        loop {
            if let Some(payload) = self.fetched.pop_front() {
                return Ok(payload);
            }
            self.fetch().await?;
        }
    }
}
