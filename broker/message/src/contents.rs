//! The messages of an entry. No IO.

use bytes::Bytes;
use magnetar_proto::pulsar::api::{CompressionType, MessageMetadata, SingleMessageMetadata};
use magnetar_proto::pulsar::{batch, entry};
use prost::Message;

use super::compression::inflate;
use super::conversion;

/// An entry's metadata and payload, from its bytes with or without what a broker put in front. A batch of Kafka's is converted.
pub fn open(stored: &Bytes) -> Result<(MessageMetadata, Bytes), String> {
    let parts = entry::split(stored).map_err(|error| error.to_string())?;
    let is_kafka = conversion::is_kafka(&parts);
    let metadata = MessageMetadata::decode(parts.metadata).map_err(|error| error.to_string())?;
    Ok(if is_kafka {
        conversion::to_pulsar(&parts.payload, metadata.publish_time)
    } else {
        (metadata, parts.payload)
    })
}

/// The messages of a batch. `None`: it is no batch, or it cannot be looked into: it is encrypted, not well-formed, or
/// compressed in a way that is not known.
pub fn messages(metadata: &MessageMetadata, payload: &Bytes) -> Option<Vec<(SingleMessageMetadata, Bytes)>> {
    let count = u32::try_from(metadata.num_messages_in_batch?).ok()?;
    if !metadata.encryption_keys.is_empty() {
        return None;
    }
    let compression = CompressionType::try_from(metadata.compression.unwrap_or_default()).ok()?;
    let plain = inflate(compression, payload, metadata.uncompressed_size())?;
    batch::decode(plain, count).collect::<Result<_, _>>().ok()
}

/// The metadata of a batch's message that is sent by itself, uncompressed.
pub fn alone(batch: &MessageMetadata, single: SingleMessageMetadata, payload: &Bytes) -> MessageMetadata {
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

/// The opposite: what an entry's metadata says of a single message.
pub fn as_single(of: &MessageMetadata) -> SingleMessageMetadata {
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
