//! Reads the keys and tombstones of an entry, and rebuilds a batch with some of its messages.

use bytes::{Bytes, BytesMut};
use magnetar_broker_message::Expansion;
use magnetar_broker_message::compression::deflate;
use magnetar_broker_message::contents::{for_each_message, open_within};
use magnetar_broker_message::conversion;
use magnetar_proto_kafka_batch::batch::Header;
use magnetar_proto_pulsar::api::{CompressionType, MessageMetadata, SingleMessageMetadata};
use magnetar_proto_pulsar::message::summarize;
use magnetar_proto_pulsar::{batch, entry};

use super::key::Key;

/// The version of the rules by which [`visit_messages`] finds an entry's keys. It must rise when an opaque entry becomes
/// readable or two keys become equal, because a compacted ledger of the earlier rules may then have a key twice.
pub(super) const KEY_RULES: u64 = 2;

/// Maximum size of a batch that is not opaque. The metadata of a rebuilt batch lists its messages, and must stay small
/// enough to be decoded.
const MESSAGES_MAX: u32 = 400_000;

/// A message that no earlier compaction has removed.
pub(super) struct Message<'a> {
    /// The message's index in its batch, or 0.
    pub(super) index: u32,
    pub(super) key: Key<'a>,
    /// Whether the message is a tombstone, which deletes its key.
    pub(super) is_tombstone: bool,
    /// Whether a Kafka reader receives a value. It does for a Pulsar tombstone that is empty but not null.
    pub(super) has_kafka_value: bool,
    /// The timestamp that a Kafka consumer receives.
    pub(super) timestamp: i64,
    pub(super) chunk: Option<Chunk<'a>>,
}

/// One chunk of a chunked message.
pub(super) struct Chunk<'a> {
    pub(super) producer: &'a str,
    pub(super) uuid: &'a str,
    pub(super) is_last: bool,
}

/// Passes the messages of a stored entry to `visit`, in order. A marker has none.
///
/// Returns `None` if the entry is opaque: a batch that is encrypted, corrupt or too large. The caller must then ignore
/// the messages that it has received.
pub(super) fn visit_messages(
    stored: &Bytes,
    expansion: &mut Expansion,
    mut visit: impl FnMut(Message<'_>),
) -> Option<()> {
    let parts = entry::split(stored).ok()?;
    if conversion::is_kafka(&parts) {
        check_size(Header::read_stored(&parts.payload).ok()?.count, expansion)?;
        return conversion::for_each_record(&parts.payload, expansion, |record| {
            visit(Message {
                index: record.offset_delta,
                key: Key::Kafka(record.key),
                is_tombstone: record.value.is_none(),
                has_kafka_value: record.value.is_some(),
                timestamp: record.timestamp,
                chunk: None,
            });
        });
    }
    let (metadata, payload) = open_within(&parts.headers_and_payload, expansion).ok()?;
    if metadata.marker_type.is_some() {
        return Some(());
    }
    let is_converted = metadata.producer_name == conversion::PRODUCER;
    let Some(count) = metadata.num_messages_in_batch else {
        if is_converted && metadata.partition_key.is_none() {
            // The entry is a Kafka batch that could not be converted.
            return None;
        }
        visit(single(&metadata, &payload));
        return Some(());
    };
    check_size(u32::try_from(count).ok()?, expansion)?;
    let mut index = 0;
    for_each_message(&metadata, &payload, expansion, |message, payload| {
        if !message.compacted_out() {
            let text = message.partition_key.as_deref();
            let is_base64 = message.partition_key_b64_encoded();
            let ordering_key = message.ordering_key.as_deref();
            let original;
            let key = if is_converted && ordering_key.is_none() {
                original = conversion::kafka_key(None, text, is_base64);
                Key::Kafka(original.as_deref())
            } else {
                Key::Pulsar { text, is_base64, ordering_key }
            };
            // Only Kafka treats an empty payload as a value. For Pulsar it is a tombstone.
            let is_null = message.null_value.filter(|is_null| *is_null || is_converted);
            visit(Message {
                index,
                key,
                is_tombstone: is_null.unwrap_or(payload.is_empty()),
                has_kafka_value: !message.null_value(),
                timestamp: timestamp(message.event_time, &metadata),
                chunk: None,
            });
        }
        index += 1;
    })
}

fn check_size(messages: u32, expansion: &mut Expansion) -> Option<()> {
    if messages > MESSAGES_MAX {
        expansion.exceed();
        return None;
    }
    Some(())
}

fn timestamp(event_time: Option<u64>, metadata: &MessageMetadata) -> i64 {
    conversion::timestamp(event_time, metadata.publish_time.cast_signed())
}

fn single<'a>(metadata: &'a MessageMetadata, payload: &Bytes) -> Message<'a> {
    // An empty payload still has bytes after compression or encryption.
    let is_packed = metadata.compression() != CompressionType::None || !metadata.encryption_keys.is_empty();
    let is_nothing = payload.is_empty() || (is_packed && metadata.uncompressed_size == Some(0));
    let chunk = match (&metadata.uuid, metadata.chunk_id, metadata.num_chunks_from_msg) {
        (Some(uuid), Some(id), Some(total)) => {
            Some(Chunk { producer: &metadata.producer_name, uuid, is_last: id.saturating_add(1) >= total })
        }
        _ => None,
    };
    Message {
        index: 0,
        key: Key::Pulsar {
            text: metadata.partition_key.as_deref(),
            is_base64: metadata.partition_key_b64_encoded(),
            ordering_key: metadata.ordering_key.as_deref(),
        },
        is_tombstone: chunk.is_none() && (is_nothing || metadata.null_value()),
        has_kafka_value: !metadata.null_value(),
        timestamp: timestamp(metadata.event_time, metadata),
        chunk,
    }
}

/// Rebuilds a stored batch, without its stamp, with only the messages at the sorted `kept` indexes. The other messages
/// keep their slots but lose their content.
pub(super) fn with_only(stored: &Bytes, kept: &[u32], expansion: &mut Expansion) -> Option<Bytes> {
    let parts = entry::split(stored).ok()?;
    if conversion::is_kafka(&parts) {
        let publish_time = summarize(&parts.metadata).ok()?.publish_time;
        return conversion::retain(&parts.payload, publish_time, kept, expansion);
    }
    let (mut metadata, payload) = open_within(&parts.headers_and_payload, expansion).ok()?;
    let mut plain = BytesMut::new();
    let mut index = 0;
    for_each_message(&metadata, &payload, expansion, |message, payload| {
        if kept.binary_search(&index).is_ok() {
            batch::encode([(message, &payload[..])], &mut plain);
        } else {
            let gone = SingleMessageMetadata { compacted_out: Some(true), ..Default::default() };
            batch::encode([(gone, &b""[..])], &mut plain);
        }
        index += 1;
    })?;
    let compression = CompressionType::try_from(metadata.compression.unwrap_or_default()).ok()?;
    metadata.uncompressed_size = Some(u32::try_from(plain.len()).ok()?);
    metadata.compacted_batch_indexes = kept.iter().map(|index| index.cast_signed()).collect();
    let payload = deflate(compression, plain.freeze())?;
    Some(entry::build(&metadata, &payload))
}
