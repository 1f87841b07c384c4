//! Decodes an entry into its metadata and its individual messages. No IO.

use bytes::{Bytes, BytesMut};
use magnetar_proto_pulsar::api::{CompressionType, KeyValue, MessageMetadata, SingleMessageMetadata};
use magnetar_proto_pulsar::{batch, entry};
use prost::Message;

use super::compression::{deflate, inflate_within};
use super::conversion;
use super::expansion::Expansion;

/// Maximum ratio of the decoded to the encoded size of metadata. The worst case is an empty property, which
/// is encoded in two bytes.
const DECODED_FACTOR: usize = 48;

/// The memory that is charged for one decoded message, excluding its strings. It is enough for either
/// protocol.
pub(super) const MESSAGE_BYTES: usize = 128;
/// The memory that is charged for one decoded property or header, excluding its strings.
pub(super) const PROPERTY_BYTES: usize = 128;

/// The memory that is charged for each message in the lists that callers of [`messages_within`] build.
const LISTED_BYTES: usize = 2 * size_of::<(SingleMessageMetadata, Bytes)>();

/// The reason why a stored entry cannot be decoded into its metadata and payload.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The entry's framing is damaged.
    #[error(transparent)]
    Framing(#[from] entry::EntryError),
    /// The entry's metadata is not a valid `MessageMetadata`.
    #[error(transparent)]
    Metadata(#[from] prost::DecodeError),
    /// Decoding would exceed the expansion limit. A higher limit may succeed.
    #[error("the entry is too large to decode")]
    TooLarge,
}

/// Returns an entry's metadata and payload like [`open_within`], with the highest expansion limit.
pub fn open(stored: &Bytes) -> Result<(MessageMetadata, Bytes), OpenError> {
    open_within(stored, &mut Expansion::largest())
}

/// Returns an entry's metadata and payload. The entry may start with broker entry metadata. A Kafka batch is
/// converted to the Pulsar format.
pub fn open_within(stored: &Bytes, expansion: &mut Expansion) -> Result<(MessageMetadata, Bytes), OpenError> {
    let parts = entry::split(stored)?;
    let size = parts.metadata.len();
    expansion.check(size.saturating_mul(DECODED_FACTOR)).ok_or(OpenError::TooLarge)?;
    let is_kafka = conversion::is_kafka(&parts);
    let metadata = MessageMetadata::decode(parts.metadata)?;
    let keys = metadata.encryption_keys.iter().map(|key| PROPERTY_BYTES + properties_bytes(&key.metadata));
    expansion
        .take(size + properties_bytes(&metadata.properties) + keys.sum::<usize>())
        .ok_or(OpenError::TooLarge)?;
    if is_kafka {
        return Ok(conversion::to_pulsar(&parts.payload, metadata.publish_time, expansion));
    }
    Ok((metadata, parts.payload))
}

/// Returns false if an entry in Pulsar's format has none of these properties. It is much cheaper than decoding the metadata.
pub fn may_have_property(stored: &Bytes, names: &[&str]) -> bool {
    let is_in =
        |metadata: &[u8]| names.iter().any(|name| memchr::memmem::find(metadata, name.as_bytes()).is_some());
    entry::split(stored).is_ok_and(|parts| is_in(&parts.metadata))
}

fn properties_bytes(properties: &[KeyValue]) -> usize {
    properties.len() * PROPERTY_BYTES
}

/// Decompresses an entry's payload. Returns `None` if it is encrypted, damaged, too large, or compressed in an unknown way.
pub fn plain_payload(
    metadata: &MessageMetadata,
    payload: &Bytes,
    expansion: &mut Expansion,
) -> Option<Bytes> {
    if !metadata.encryption_keys.is_empty() {
        return None;
    }
    let compression = CompressionType::try_from(metadata.compression.unwrap_or_default()).ok()?;
    inflate_within(compression, payload, metadata.uncompressed_size(), expansion)
}

/// Passes the messages of a batch to `visit`, one at a time. Returns `None` if the entry is not a batch, if
/// it has no [`plain_payload`], or at the first message that is malformed or exceeds the limit.
pub fn for_each_message(
    metadata: &MessageMetadata,
    payload: &Bytes,
    expansion: &mut Expansion,
    mut visit: impl FnMut(SingleMessageMetadata, Bytes),
) -> Option<()> {
    for_each_message_within(metadata, payload, expansion, |single, payload, _| visit(single, payload))
}

/// Works like [`for_each_message`], for a visitor that charges its own work to the expansion limit.
pub fn for_each_message_within(
    metadata: &MessageMetadata,
    payload: &Bytes,
    expansion: &mut Expansion,
    mut visit: impl FnMut(SingleMessageMetadata, Bytes, &mut Expansion),
) -> Option<()> {
    let count = u32::try_from(metadata.num_messages_in_batch?).ok()?;
    expansion.take((count as usize).saturating_mul(MESSAGE_BYTES))?;
    let plain = plain_payload(metadata, payload, expansion)?;
    let plain_bytes = plain.len();
    let mut messages = batch::decode(plain, count);
    for _ in 0..count {
        let size =
            messages.next_metadata_bytes().map(|size| size as usize).filter(|size| *size < plain_bytes)?;
        expansion.check(size.saturating_mul(DECODED_FACTOR))?;
        let (single, payload) = messages.next()?.ok()?;
        expansion.take(size + properties_bytes(&single.properties))?;
        visit(single, payload, expansion);
    }
    Some(())
}

/// Returns the messages of a batch as a list. Returns `None` in the same cases as [`for_each_message`].
pub fn messages_within(
    metadata: &MessageMetadata,
    payload: &Bytes,
    expansion: &mut Expansion,
) -> Option<Vec<(SingleMessageMetadata, Bytes)>> {
    let count = usize::try_from(metadata.num_messages_in_batch?).ok()?;
    // Each message that is sent outside its batch gets a copy of the producer name, so that is charged too.
    expansion.take(count.saturating_mul(LISTED_BYTES + metadata.producer_name.len()))?;
    let mut messages = Vec::new();
    for_each_message(metadata, payload, expansion, |single, payload| messages.push((single, payload)))?;
    Some(messages)
}

pub fn closed_batch(
    mut metadata: MessageMetadata,
    messages: &[(SingleMessageMetadata, Bytes)],
) -> Option<Bytes> {
    let mut plain = BytesMut::new();
    batch::encode(messages.iter().map(|(single, payload)| (single.clone(), &payload[..])), &mut plain);
    metadata.num_messages_in_batch = Some(i32::try_from(messages.len()).ok()?);
    metadata.uncompressed_size = Some(u32::try_from(plain.len()).ok()?);
    metadata.compacted_batch_indexes.clear();
    let payload = deflate(metadata.compression(), plain.freeze())?;
    Some(entry::build(&metadata, &payload))
}

/// Rebuilds a batch without the slots of the messages that compaction has removed. Returns `None` if it cannot be decoded.
pub fn without_gaps(stored: &Bytes, expansion: &mut Expansion) -> Option<Bytes> {
    let (metadata, payload) = open_within(stored, expansion).ok()?;
    let mut messages = messages_within(&metadata, &payload, expansion)?;
    messages.retain(|(single, _)| !single.compacted_out());
    closed_batch(metadata, &messages)
}

/// Returns the metadata for sending one message of a batch as an uncompressed entry of its own.
pub fn unbatched_metadata(
    batch: &MessageMetadata,
    single: SingleMessageMetadata,
    payload: &Bytes,
) -> MessageMetadata {
    MessageMetadata {
        sequence_id: single.sequence_id.unwrap_or(batch.sequence_id),
        highest_sequence_id: None,
        properties: single.properties,
        partition_key: single.partition_key,
        partition_key_b64_encoded: single.partition_key_b64_encoded,
        ordering_key: single.ordering_key,
        event_time: single.event_time,
        null_value: single.null_value,
        null_partition_key: single.null_partition_key,
        num_messages_in_batch: None,
        compression: Some(CompressionType::None as i32),
        uncompressed_size: u32::try_from(payload.len()).ok(),
        compacted_batch_indexes: Vec::new(),
        ..batch.clone()
    }
}

/// Returns the per-message fields of an unbatched entry's metadata. This is the inverse of [`unbatched_metadata`].
pub fn single_message_metadata(of: &MessageMetadata) -> SingleMessageMetadata {
    SingleMessageMetadata {
        properties: of.properties.clone(),
        partition_key: of.partition_key.clone(),
        partition_key_b64_encoded: of.partition_key_b64_encoded,
        ordering_key: of.ordering_key.clone(),
        event_time: of.event_time,
        null_value: of.null_value,
        null_partition_key: of.null_partition_key,
        ..Default::default()
    }
}
