//! Splits an entry that is larger than a client's frames into Pulsar's chunks, which the client joins again.
//!
//! Another protocol may have a higher size limit than the one in CONNECTED, and the Java and Go clients cannot read past a
//! larger frame. All chunks have the entry's message id, so the topic sees one message. Some clients acknowledge
//! the chunks of a message that they never got whole, so their subscriptions get that id only with the last chunk.

use bytes::{BufMut, Bytes, BytesMut};
use magnetar_proto_base::checksum::crc32c_parts;
use magnetar_proto_base::ids::Position;
use magnetar_proto_pulsar::api::{CompressionType, MessageIdData, MessageMetadata};
use magnetar_proto_pulsar::entry::{self, MAGIC_CHECKSUM};
use magnetar_proto_pulsar::frame::FRAME_PADDING;
use prost::Message;

/// Maximum size of a chunk's payload. With its metadata, a chunk fits the lowest message size limit of 1 MiB.
const CHUNK_BYTES: usize = 512 << 10;

/// Maximum size of the metadata, which each chunk repeats.
const METADATA_BYTES_MAX: usize = CHUNK_BYTES - (1 << 10);

/// Number of bytes that a frame needs for a MESSAGE command.
const COMMAND_BYTES: usize = 1 << 10;

/// The bit that distinguishes the entry id of an earlier chunk from that of its message. No ledger has so many entries.
const EARLIER_CHUNK: u64 = 1 << 62;

/// Returns the id of the chunks before the last one of a message.
pub(super) fn earlier_chunk_id(message: &MessageIdData) -> MessageIdData {
    MessageIdData { entry_id: message.entry_id | EARLIER_CHUNK, ..message.clone() }
}

/// Returns the entry id of the message, if `entry_id` is that of its earlier chunks.
pub(crate) fn entry_of_earlier_chunk(entry_id: u64) -> Option<u64> {
    // `Long.MAX_VALUE` means the latest message.
    (EARLIER_CHUNK..EARLIER_CHUNK + (1 << 61)).contains(&entry_id).then(|| entry_id - EARLIER_CHUNK)
}

/// One chunk, as the bytes up to the end of its metadata and a slice of the entry's payload.
pub(super) struct Chunk {
    pub(super) head: Bytes,
    pub(super) payload: Bytes,
}

/// Returns whether a client with this message size limit cannot take an entry whole. The Java client acknowledges a message
/// whose payload is above the limit as corrupt, although its frame may fit.
pub(super) fn is_too_large(stored: &Bytes, message_bytes_max: usize) -> bool {
    stored.len() > message_bytes_max.saturating_add(FRAME_PADDING - COMMAND_BYTES)
        || entry::split(stored).is_ok_and(|parts| parts.payload.len() > message_bytes_max)
}

/// Returns the chunks of an entry. Returns `None` for a batch, an encrypted message and a chunk, which clients cannot join.
pub(super) fn split(stored: &Bytes, position: Position) -> Option<Vec<Chunk>> {
    let parts = entry::split(stored).ok().filter(|parts| parts.metadata.len() <= METADATA_BYTES_MAX)?;
    let mut metadata = MessageMetadata::decode(parts.metadata).ok()?;
    let count = parts.payload.len().div_ceil(CHUNK_BYTES);
    if metadata.num_messages_in_batch.is_some()
        || !metadata.encryption_keys.is_empty()
        || metadata.num_chunks_from_msg() > 1
        || count < 2
    {
        return None;
    }
    if metadata.compression() == CompressionType::None {
        // Without this size, the Go client passes only the last chunk to the application.
        metadata.uncompressed_size = Some(u32::try_from(parts.payload.len()).ok()?);
    }
    metadata.uuid = Some(format!("magnetar-{position}"));
    metadata.num_chunks_from_msg = Some(i32::try_from(count).ok()?);
    metadata.total_chunk_msg_size = Some(i32::try_from(parts.payload.len()).ok()?);
    let mut chunks = Vec::with_capacity(count);
    for (id, part) in (0..).zip(parts.payload.chunks(CHUNK_BYTES)) {
        metadata.chunk_id = Some(id);
        let encoded = metadata.encode_to_vec();
        let length = (encoded.len() as u32).to_be_bytes();
        let mut head = BytesMut::new();
        head.put_u16(MAGIC_CHECKSUM);
        head.put_u32(crc32c_parts(&[&length, &encoded, part]));
        head.put_slice(&length);
        head.put_slice(&encoded);
        chunks.push(Chunk { head: head.freeze(), payload: parts.payload.slice_ref(part) });
    }
    Some(chunks)
}

#[cfg(test)]
mod tests {
    use magnetar_proto_base::ids::{EntryId, LedgerId};

    use super::*;

    const POSITION: Position = Position::new(LedgerId(3), EntryId(4));

    #[test]
    fn a_payload_just_above_the_limit_is_too_large_although_its_frame_fits() {
        let entry_of = |bytes| entry::build(&MessageMetadata::default(), &vec![0; bytes]);
        assert_eq!([1_000, 1_001].map(|bytes| is_too_large(&entry_of(bytes), 1_000)), [false, true]);
    }

    #[test]
    fn the_chunks_of_a_message_are_valid_entries_that_add_up_to_its_payload() {
        let payload = Vec::from_iter((0..2 * CHUNK_BYTES + 1).map(|at| (at % 251) as u8));
        let chunks = split(&entry::build(&MessageMetadata::default(), &payload), POSITION).unwrap();
        let mut joined = Vec::new();
        for (id, Chunk { head, payload }) in (0..).zip(chunks) {
            let whole = Bytes::from([head, payload].concat());
            entry::verify_checksum(&whole).unwrap();
            let parts = entry::split(&whole).unwrap();
            let metadata = MessageMetadata::decode(parts.metadata).unwrap();
            assert_eq!((metadata.chunk_id(), metadata.num_chunks_from_msg()), (id, 3));
            assert_eq!(metadata.uncompressed_size() as usize, 2 * CHUNK_BYTES + 1);
            joined.extend_from_slice(&parts.payload);
        }
        assert!(joined == payload);
    }

    #[test]
    fn a_batch_is_not_split() {
        let batch = MessageMetadata { num_messages_in_batch: Some(1), ..Default::default() };
        assert!(split(&entry::build(&batch, &vec![0; 2 * CHUNK_BYTES]), POSITION).is_none());
    }
}
