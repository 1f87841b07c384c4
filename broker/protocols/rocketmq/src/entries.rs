//! Converts between RocketMQ's messages and the entries of a topic.
//!
//! A send is one entry in Pulsar's format, so that every protocol reads it. Its properties keep their names, its born
//! time is the event time, and its order key or its first key is the entry's key.

use std::fmt::Write;
use std::io::Read;
use std::net::SocketAddrV4;

use bytes::{Bytes, BytesMut};
use magnetar_broker_core::client::check_entry_size;
use magnetar_broker_message::{Expansion, contents};
use magnetar_common::runtime::spawn_blocking;
use magnetar_proto_pulsar::api::{CompressionType, KeyValue, MessageMetadata, SingleMessageMetadata};
use magnetar_proto_pulsar::{batch, entry};
use magnetar_proto_rocketmq::message::{Message, NO_HOST};
use magnetar_proto_rocketmq::properties::{self, KEYS, ORDER_KEY, WAIT};
use tokio::sync::Semaphore;

use crate::RocketMqBroker;
use crate::failure::{Kind, Outcome};

/// The names of the entry's own properties. They are part of the stored format.
pub(crate) const PREFIX: &str = "rocketmq.";
const FLAG: &str = "rocketmq.flag";
const RETRIES: &str = "rocketmq.retries";
const BORN_HOST: &str = "rocketmq.born-host";

/// The property that marks a body that is not the whole, readable message. Its value is the reason.
const UNDECODED: &str = "MAGNETAR_UNDECODED";
/// The property that marks a message with properties that did not fit.
const OMITTED: &str = "MAGNETAR_PROPERTIES_OMITTED";

/// The property without which a consumer leaves a message out of its traces.
pub(crate) const REGION: &str = "MSG_REGION";

/// Maximum size of a message's properties. It leaves room for those that the broker adds.
pub(crate) const PROPERTY_BYTES_MAX: usize = properties::BYTES_MAX - 512;

/// Maximum number of bodies that are decompressed at the same time.
const INFLATING_MAX: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Codec {
    Zlib,
    Zstd,
    Lz4,
    Gzip,
}

/// The compression of a body that is stored as the producer sent it, and the body's plain size.
pub(crate) type Compression = (CompressionType, u32);

pub(crate) struct Inflating(Semaphore);

impl Default for Inflating {
    fn default() -> Self {
        Inflating(Semaphore::new(INFLATING_MAX))
    }
}

impl RocketMqBroker {
    /// Decompresses a body on a worker thread.
    pub(crate) async fn inflate(&self, packed: Bytes, codec: Codec) -> Outcome<Bytes> {
        let bytes_max = self.service.config.max_message_bytes;
        let _turn = self.state.inflating.0.acquire().await;
        spawn_blocking(move || inflate(&packed, codec, bytes_max))
            .await
            .map_err(|error| Kind::Unavailable.because(error))?
            .map(Bytes::from)
    }

    /// Checks a compressed body. It stays compressed if Pulsar's clients know its framing and the broker can decompress it
    /// for a reader. Otherwise it is replaced.
    pub(crate) async fn check_compressed(
        &self,
        body: &mut Bytes,
        codec: Codec,
    ) -> Outcome<Option<Compression>> {
        let plain = self.inflate(body.clone(), codec).await?;
        let is_readable = plain.len() <= magnetar_broker_message::compression::INFLATED_BYTES_MAX;
        Ok(match codec {
            Codec::Zlib if is_readable => Some((CompressionType::Zlib, plain.len() as u32)),
            Codec::Zstd if is_readable => Some((CompressionType::Zstd, plain.len() as u32)),
            Codec::Zlib | Codec::Zstd | Codec::Lz4 | Codec::Gzip => {
                *body = plain;
                None
            }
        })
    }
}

fn inflate(packed: &[u8], codec: Codec, bytes_max: usize) -> Outcome<Vec<u8>> {
    let damaged = |error: std::io::Error| {
        Kind::IllegalMessage.because(format_args!("could not decompress the body: {error}"))
    };
    let reader: Box<dyn Read> = match codec {
        Codec::Zlib => Box::new(flate2::read::ZlibDecoder::new(packed)),
        Codec::Gzip => Box::new(flate2::read::GzDecoder::new(packed)),
        Codec::Lz4 => Box::new(lz4_flex::frame::FrameDecoder::new(packed)),
        Codec::Zstd => Box::new(zstd::stream::read::Decoder::with_buffer(packed).map_err(damaged)?),
    };
    let mut plain = Vec::new();
    reader.take(bytes_max as u64 + 1).read_to_end(&mut plain).map_err(damaged)?;
    if plain.len() > bytes_max {
        return Err(
            Kind::TooLarge.because(format_args!("the decompressed body is larger than {bytes_max} bytes"))
        );
    }
    Ok(plain)
}

fn single(message: Message) -> (SingleMessageMetadata, Bytes) {
    let Message { flag, born_ms, born_host, retries, properties, body, .. } = message;
    let key = properties
        .get(ORDER_KEY)
        .or_else(|| properties.get(KEYS)?.split_whitespace().next())
        .map(str::to_owned);
    let own = [
        (flag != 0).then(|| (FLAG, flag.to_string())),
        (retries != 0).then(|| (RETRIES, retries.to_string())),
        (born_host != NO_HOST).then(|| (BORN_HOST, text_of_host(born_host))),
    ];
    let given = properties
        .into_iter()
        .filter(|(name, _)| name != WAIT && name != REGION && !name.starts_with(PREFIX));
    let all = given.chain(own.into_iter().flatten().map(|(name, value)| (name.to_owned(), value)));
    let metadata = SingleMessageMetadata {
        properties: all.map(|(key, value)| KeyValue { key, value }).collect(),
        partition_key: key,
        event_time: Some(born_ms).filter(|ms| *ms > 0),
        payload_size: body.len() as i32,
        ..Default::default()
    };
    (metadata, body)
}

/// Returns the same text as `to_string`, which would grow its buffer twice for each message.
fn text_of_host(host: SocketAddrV4) -> String {
    let mut text = String::with_capacity("255.255.255.255:65535".len());
    write!(text, "{host}").expect("writing to a string cannot fail");
    text
}

fn envelope(now_ms: u64) -> MessageMetadata {
    MessageMetadata { producer_name: "rocketmq".into(), publish_time: now_ms, ..Default::default() }
}

/// Returns the metadata and the payload of the entry for one message.
pub(crate) fn parts(
    message: Message,
    compression: Option<Compression>,
    now_ms: u64,
) -> (MessageMetadata, Bytes) {
    let (SingleMessageMetadata { properties, partition_key, event_time, .. }, body) = single(message);
    let (compression, uncompressed_size) = compression.map(|(kind, size)| (kind as i32, size)).unzip();
    (
        MessageMetadata {
            properties,
            partition_key,
            event_time,
            compression,
            uncompressed_size,
            ..envelope(now_ms)
        },
        body,
    )
}

/// Checks that an entry fits a frame of Pulsar's protocol. A larger one would make a Pulsar consumer reconnect for ever.
/// The plain size counts too, because retries and dead letters are stored without compression.
pub(crate) fn check_size(metadata: &MessageMetadata, body: &[u8], body_bytes_max: usize) -> Outcome {
    let body_bytes = body.len().max(metadata.uncompressed_size.unwrap_or(0) as usize);
    check_entry_size(prost::Message::encoded_len(metadata) + body_bytes, body_bytes_max)?;
    Ok(())
}

pub(crate) fn of_batch(messages: Vec<Message>, now_ms: u64) -> Bytes {
    let singles = Vec::from_iter(messages.into_iter().map(single));
    let mut payload = BytesMut::new();
    let count = singles.len() as i32;
    let (metadata, bodies): (Vec<_>, Vec<_>) = singles.into_iter().unzip();
    batch::encode(metadata.into_iter().zip(bodies.iter().map(|body| &body[..])), &mut payload);
    entry::build(
        &MessageMetadata {
            num_messages_in_batch: Some(count),
            uncompressed_size: Some(payload.len() as u32),
            ..envelope(now_ms)
        },
        &payload,
    )
}

/// Decodes an entry in Pulsar's format. A message that compaction has removed is `None`. An entry that cannot be decoded
/// becomes one message with the stored bytes and a property that says so, because skipping it would lose it.
pub(crate) fn decode(entry: &Bytes, expansion: &mut Expansion) -> Vec<Option<Message>> {
    let undecoded = |single, body, reason| {
        let mut found = message(single, body);
        found.properties.set(UNDECODED, reason);
        vec![Some(found)]
    };
    let Ok((mut metadata, payload)) = contents::open_within(entry, expansion) else {
        return undecoded(SingleMessageMetadata::default(), entry.clone(), "unreadable");
    };
    let properties = std::mem::take(&mut metadata.properties);
    let single = SingleMessageMetadata { properties, ..contents::single_message_metadata(&metadata) };
    let reason = if metadata.encryption_keys.is_empty() { "unreadable" } else { "encrypted" };
    if metadata.num_chunks_from_msg.is_some_and(|chunks| chunks > 1) {
        return undecoded(single, payload, "chunk");
    }
    let decoded = match metadata.num_messages_in_batch {
        Some(_) => contents::messages_within(&metadata, &payload, expansion).map(|parts| {
            parts
                .into_iter()
                .map(|(single, body)| (!single.compacted_out()).then(|| message(single, body)))
                .collect()
        }),
        None => match contents::plain_payload(&metadata, &payload, expansion) {
            Some(body) => return vec![Some(message(single, body))],
            None => None,
        },
    };
    decoded.unwrap_or_else(|| undecoded(single, payload, reason))
}

fn message(single: SingleMessageMetadata, body: Bytes) -> Message {
    let mut message = Message { born_ms: single.event_time(), body, ..Message::default() };
    for KeyValue { key, value } in single.properties {
        // A producer of another protocol may have set these properties to anything.
        match &*key {
            FLAG => message.flag = value.parse().unwrap_or(0),
            RETRIES => message.retries = value.parse::<u16>().unwrap_or(0).into(),
            BORN_HOST => message.born_host = value.parse().unwrap_or(NO_HOST),
            _ if key.starts_with(PREFIX) => {}
            _ => message.properties.extend([(key, value)]),
        }
    }
    if let Some(key) = single.partition_key.filter(|_| message.properties.get(ORDER_KEY).is_none()) {
        message.properties.set_if_missing(KEYS, || key);
    }
    if message.properties.shrink_to(PROPERTY_BYTES_MAX + 256) {
        message.properties.set(OMITTED, true);
    }
    message
}

#[cfg(test)]
mod tests {
    use magnetar_proto_rocketmq::properties::Properties;

    use super::*;

    fn sample(body: &'static str) -> Message {
        let properties = Properties::decode("KEYS\u{1}a b\u{2}TAGS\u{1}t");
        Message {
            flag: -3,
            born_ms: 7,
            born_host: "10.0.0.1:9".parse().unwrap(),
            retries: 2,
            properties,
            body: body.into(),
            stored_ms: 0,
        }
    }

    #[test]
    fn messages_come_back_from_their_entry_unchanged() {
        let (metadata, body) = parts(sample("one"), None, 1);
        assert_eq!(metadata.partition_key(), "a");
        assert_eq!(decode(&entry::build(&metadata, &body), &mut Expansion::largest()), [Some(sample("one"))]);
        assert_eq!(
            decode(&of_batch(vec![sample("one"), sample("two")], 1), &mut Expansion::largest()),
            [Some(sample("one")), Some(sample("two"))]
        );
    }

    #[test]
    fn what_a_client_could_not_decode_is_marked() {
        let large = vec![KeyValue { key: "large".into(), value: "x".repeat(40_000) }];
        for (metadata, mark) in [
            (MessageMetadata { properties: large, ..Default::default() }, OMITTED),
            (MessageMetadata { num_messages_in_batch: Some(3), ..Default::default() }, UNDECODED),
        ] {
            let [Some(found)] = &decode(&entry::build(&metadata, b"xy"), &mut Expansion::largest())[..]
            else {
                panic!("one message is expected")
            };
            assert!(
                found.properties.get(mark).is_some()
                    && found.properties.encoded_bytes() < 100
                    && found.body == "xy"
            );
        }
    }

    #[test]
    fn a_body_that_expands_beyond_the_limit_is_refused() {
        let packed = zstd::bulk::compress(&vec![0; 1 << 20], 1).unwrap();
        assert_eq!(inflate(&packed, Codec::Zstd, 1 << 20).unwrap().len(), 1 << 20);
        assert_eq!(inflate(&packed, Codec::Zstd, 1_000).unwrap_err().kind, Kind::TooLarge);
    }
}
