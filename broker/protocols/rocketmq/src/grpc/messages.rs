//! Converts between the gRPC API's messages and those of the remoting protocol, as RocketMQ's proxy does. No IO.

use std::time::Duration;

use magnetar_common::text::hex;
use magnetar_proto_base::checksum::crc32;
use magnetar_proto_rocketmq::grpc::{self as api, encoding, message_type};
use magnetar_proto_rocketmq::message::{Message, Place};
use magnetar_proto_rocketmq::properties::{
    DUE_AT_MS, FIRST_CHECK_SECONDS, FIRST_TOPIC, ID, KEYS, ORDER_KEY, PRODUCER_GROUP, TAG,
};
use md5::{Digest, Md5};

use crate::entries::{Codec, REGION};

const BORN_HOST: &str = "__BORNHOST";
const TRACE_CONTEXT: &str = "TRACE_CONTEXT";

pub(super) fn duration(given: Option<api::Duration>) -> Option<Duration> {
    given?.try_into().ok()
}

pub(super) fn to_duration(duration: Duration) -> Option<api::Duration> {
    duration.try_into().ok()
}

fn unix_ms(time: api::Timestamp) -> u64 {
    time.seconds.saturating_mul(1_000).saturating_add((time.nanos / 1_000_000).into()).max(0).unsigned_abs()
}

pub(super) fn timestamp(unix_ms: u64) -> Option<api::Timestamp> {
    Some(api::Timestamp {
        seconds: (unix_ms / 1_000).cast_signed(),
        nanos: (unix_ms % 1_000) as i32 * 1_000_000,
    })
}

/// Returns a producer's message, the compression of its body, and whether it is a half message.
pub(super) fn from_api(given: api::Message) -> (Message, Option<Codec>, bool) {
    let system = given.system_properties.unwrap_or_default();
    let mut message = Message {
        born_ms: system.born_at.map_or(0, unix_ms),
        body: given.body,
        properties: given.user_properties.into_iter().collect(),
        ..Message::default()
    };
    let own = [
        (ID, Some(system.message_id)),
        (TAG, system.tag),
        (KEYS, Some(system.keys.join(" "))),
        (ORDER_KEY, system.order_key),
        (BORN_HOST, Some(system.born_host)),
        (TRACE_CONTEXT, system.trace_context),
        (DUE_AT_MS, system.due_at.map(|at| unix_ms(at).to_string())),
        (FIRST_CHECK_SECONDS, duration(system.first_check_after).map(|after| after.as_secs().to_string())),
    ];
    for (name, value) in own.into_iter().filter_map(|(name, value)| Some((name, value?))) {
        message.properties.set(name, value);
    }
    (
        message,
        (system.body_encoding == encoding::GZIP).then_some(Codec::Gzip),
        system.message_type == message_type::HALF,
    )
}

/// Clients disagree about the leading zeros of a CRC, so a body whose CRC has one gets the slower MD5.
fn digest(body: &[u8]) -> api::Digest {
    match crc32(body) {
        crc @ 0x1000_0000.. => api::Digest { kind: api::CRC32_DIGEST, checksum: format!("{crc:X}") },
        _ => api::Digest { kind: api::MD5_DIGEST, checksum: hex(&Md5::digest(body)).to_uppercase() },
    }
}

pub(super) fn to_api(topic: Option<api::Resource>, place: &Place, message: Message) -> api::Message {
    let Message { born_ms, born_host, stored_ms, retries, mut properties, body, .. } = message;
    let order_key = properties.remove(ORDER_KEY);
    let due_ms = properties.remove(DUE_AT_MS).and_then(|text| text.parse().ok());
    let kinds = [
        (properties.remove(PRODUCER_GROUP).is_some(), message_type::HALF),
        (due_ms.is_some(), message_type::DELAYED),
        (order_key.is_some(), message_type::ORDERED),
    ];
    let message_id = properties.remove(ID).unwrap_or_default();
    properties.remove(FIRST_CHECK_SECONDS);
    properties.remove(REGION);
    let system = api::SystemProperties {
        tag: properties.remove(TAG),
        keys: properties
            .remove(KEYS)
            .iter()
            .flat_map(|keys| keys.split_whitespace())
            .map(str::to_owned)
            .collect(),
        dead_letter: properties
            .remove(FIRST_TOPIC)
            .map(|topic| api::DeadLetter { topic, message_id: message_id.clone() }),
        message_id,
        body_digest: Some(digest(&body)),
        body_encoding: encoding::IDENTITY,
        message_type: kinds.into_iter().find(|(is, _)| *is).map_or(message_type::NORMAL, |(_, kind)| kind),
        born_at: timestamp(born_ms),
        born_host: properties.remove(BORN_HOST).unwrap_or_else(|| born_host.ip().to_string()),
        stored_at: timestamp(stored_ms),
        store_host: place.host.to_string(),
        due_at: due_ms.and_then(timestamp),
        queue_id: place.queue.cast_signed(),
        queue_offset: Some(place.offset.cast_signed()),
        attempt: Some(retries.saturating_add(1).cast_signed()),
        order_key,
        trace_context: properties.remove(TRACE_CONTEXT),
        ..Default::default()
    };
    api::Message {
        topic,
        user_properties: properties.into_iter().collect(),
        system_properties: Some(system),
        body,
    }
}
