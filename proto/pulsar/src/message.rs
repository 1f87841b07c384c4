//! Extracts the fields of `MessageMetadata` that a broker needs, in one pass and without copying. Other
//! fields (properties, encryption keys, schema version) are skipped unparsed.
//!
//! The result agrees with a full protobuf decode whenever that succeeds and the required fields are present;
//! a property test checks this. Unlike a full decode, the scan does not parse nested messages or validate
//! UTF-8.

use base64::alphabet;
use base64::engine::{Engine, GeneralPurpose, GeneralPurposeConfig};
use bytes::{Buf, Bytes};
use prost::encoding::{WireType, decode_key, decode_varint};

use super::entry::{self, EntryError};

/// The fields of a message's metadata that a broker needs. Times are in milliseconds since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The name of the producer that sent the message.
    pub producer_name: Bytes,
    /// The sequence id that the producer assigned. For a batch, this is the lowest sequence id.
    pub sequence_id: u64,
    /// The highest sequence id in a batch, if the producer set it.
    pub highest_sequence_id: Option<u64>,
    /// The publish time, according to the producer's clock.
    pub publish_time: u64,
    /// The key for routing and compaction. A key that was sent as base64 is decoded.
    pub partition_key: Option<Bytes>,
    /// The ordering key, which Key_Shared subscriptions use in preference to the partition key.
    pub ordering_key: Option<Bytes>,
    /// Number of messages in the entry, at least 1.
    pub num_messages: u32,
    /// Whether the payload uses the batch layout, which it can even for a single message.
    pub is_batch: bool,
    /// The earliest delivery time, for subscriptions that support delayed delivery.
    pub deliver_at_time: Option<i64>,
    /// The marker type, if the entry is an internal marker. Markers are never delivered to clients.
    pub marker_type: Option<i32>,
    /// The chunk information, if the entry is one chunk of a larger message.
    pub chunk: Option<Chunk>,
    /// Whether the value is null, which makes compaction delete the message's key.
    pub null_value: bool,
    /// The raw `CompressionType` number, which may be unknown to this version.
    pub compression: i32,
    /// The payload size before compression, in bytes.
    pub uncompressed_size: u32,
    /// Whether the message was replicated from another cluster.
    pub has_replicated_from: bool,
    /// Whether the metadata has an encryption key, in which case the broker cannot read the payload.
    pub is_encrypted: bool,
    /// The transaction id as (most significant bits, least significant bits).
    pub txn: Option<(u64, u64)>,
}

/// The position of one chunk within a chunked message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// The id that all chunks of the same message from one producer share.
    pub uuid: Bytes,
    /// The index of this chunk, starting at 0.
    pub id: i32,
    /// Total number of chunks in the message.
    pub total: i32,
}

/// An error from parsing a message's metadata.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum MetadataError {
    /// The entry that contains the metadata is malformed.
    #[error(transparent)]
    Entry(#[from] EntryError),
    /// The metadata is not valid protobuf.
    #[error("malformed message metadata: {0}")]
    Malformed(#[from] prost::DecodeError),
    /// The field with this number has the wrong wire type or is truncated.
    #[error("malformed message metadata: field {0} has the wrong wire type or is truncated")]
    Field(u32),
    /// A required field is missing.
    #[error("message metadata has no {0}")]
    Missing(&'static str),
}

/// Extracts the metadata summary from a stored entry or from the payload of a SEND frame.
pub fn summarize_entry(entry: &Bytes) -> Result<Summary, MetadataError> {
    summarize(&entry::metadata(entry)?)
}

/// Extracts the fields that a broker needs from an encoded `MessageMetadata`.
pub fn summarize(metadata: &Bytes) -> Result<Summary, MetadataError> {
    let mut scan = Scan::default();
    let mut rest = metadata.clone();
    while rest.has_remaining() {
        let (tag, wire_type) = decode_key(&mut rest)?;
        scan.field(tag, wire_type, &mut rest)?;
    }
    scan.finish()
}

/// The protobuf field numbers of `MessageMetadata`.
mod field {
    pub(super) const PRODUCER_NAME: u32 = 1;
    pub(super) const SEQUENCE_ID: u32 = 2;
    pub(super) const PUBLISH_TIME: u32 = 3;
    pub(super) const REPLICATED_FROM: u32 = 5;
    pub(super) const PARTITION_KEY: u32 = 6;
    pub(super) const COMPRESSION: u32 = 8;
    pub(super) const UNCOMPRESSED_SIZE: u32 = 9;
    pub(super) const NUM_MESSAGES_IN_BATCH: u32 = 11;
    pub(super) const ENCRYPTION_KEYS: u32 = 13;
    pub(super) const PARTITION_KEY_B64_ENCODED: u32 = 17;
    pub(super) const ORDERING_KEY: u32 = 18;
    pub(super) const DELIVER_AT_TIME: u32 = 19;
    pub(super) const MARKER_TYPE: u32 = 20;
    pub(super) const TXNID_LEAST_BITS: u32 = 22;
    pub(super) const TXNID_MOST_BITS: u32 = 23;
    pub(super) const HIGHEST_SEQUENCE_ID: u32 = 24;
    pub(super) const NULL_VALUE: u32 = 25;
    pub(super) const UUID: u32 = 26;
    pub(super) const NUM_CHUNKS_FROM_MSG: u32 = 27;
    pub(super) const CHUNK_ID: u32 = 29;
}

/// The metadata fields that have been read so far. As in any protobuf decoder, the last occurrence of a field
/// wins.
#[derive(Default)]
struct Scan {
    producer_name: Option<Bytes>,
    sequence_id: Option<u64>,
    publish_time: Option<u64>,
    key_is_base64: bool,
    num_messages: Option<i32>,
    txn_least: Option<u64>,
    txn_most: Option<u64>,
    uuid: Option<Bytes>,
    chunk_id: Option<i32>,
    chunk_total: Option<i32>,
    summary: Summary,
}

impl Scan {
    fn field(&mut self, tag: u32, wire_type: WireType, rest: &mut Bytes) -> Result<(), MetadataError> {
        match wire_type {
            WireType::Varint => self.varint(tag, decode_varint(rest)?),
            WireType::LengthDelimited => {
                let len = decode_varint(rest)?;
                if len > rest.len() as u64 {
                    return Err(MetadataError::Field(tag));
                }
                self.bytes(tag, rest.split_to(len as usize))
            }
            WireType::ThirtyTwoBit => skip(tag, 4, rest),
            WireType::SixtyFourBit => skip(tag, 8, rest),
            WireType::StartGroup | WireType::EndGroup => Err(MetadataError::Field(tag)),
        }
    }

    /// Stores the value of a varint field. A value that is too wide for the field's type is truncated, as
    /// protobuf specifies.
    fn varint(&mut self, tag: u32, value: u64) -> Result<(), MetadataError> {
        let summary = &mut self.summary;
        match tag {
            field::SEQUENCE_ID => self.sequence_id = Some(value),
            field::PUBLISH_TIME => self.publish_time = Some(value),
            field::COMPRESSION => summary.compression = value as i32,
            field::UNCOMPRESSED_SIZE => summary.uncompressed_size = value as u32,
            field::NUM_MESSAGES_IN_BATCH => self.num_messages = Some(value as i32),
            field::PARTITION_KEY_B64_ENCODED => self.key_is_base64 = value != 0,
            field::DELIVER_AT_TIME => summary.deliver_at_time = Some(value as i64),
            field::MARKER_TYPE => summary.marker_type = Some(value as i32),
            field::TXNID_LEAST_BITS => self.txn_least = Some(value),
            field::TXNID_MOST_BITS => self.txn_most = Some(value),
            field::HIGHEST_SEQUENCE_ID => summary.highest_sequence_id = Some(value),
            field::NULL_VALUE => summary.null_value = value != 0,
            field::NUM_CHUNKS_FROM_MSG => self.chunk_total = Some(value as i32),
            field::CHUNK_ID => self.chunk_id = Some(value as i32),
            field::PRODUCER_NAME
            | field::REPLICATED_FROM
            | field::PARTITION_KEY
            | field::ENCRYPTION_KEYS
            | field::ORDERING_KEY
            | field::UUID => return Err(MetadataError::Field(tag)),
            _ => {}
        }
        Ok(())
    }

    fn bytes(&mut self, tag: u32, value: Bytes) -> Result<(), MetadataError> {
        let summary = &mut self.summary;
        match tag {
            field::PRODUCER_NAME => self.producer_name = Some(value),
            field::REPLICATED_FROM => summary.has_replicated_from = true,
            field::PARTITION_KEY => summary.partition_key = Some(value),
            field::ENCRYPTION_KEYS => summary.is_encrypted = true,
            field::ORDERING_KEY => summary.ordering_key = Some(value),
            field::UUID => self.uuid = Some(value),
            field::SEQUENCE_ID
            | field::PUBLISH_TIME
            | field::COMPRESSION
            | field::UNCOMPRESSED_SIZE
            | field::NUM_MESSAGES_IN_BATCH
            | field::PARTITION_KEY_B64_ENCODED
            | field::DELIVER_AT_TIME
            | field::MARKER_TYPE
            | field::TXNID_LEAST_BITS
            | field::TXNID_MOST_BITS
            | field::HIGHEST_SEQUENCE_ID
            | field::NULL_VALUE
            | field::NUM_CHUNKS_FROM_MSG
            | field::CHUNK_ID => return Err(MetadataError::Field(tag)),
            _ => {}
        }
        Ok(())
    }

    fn finish(self) -> Result<Summary, MetadataError> {
        let mut summary = self.summary;
        summary.producer_name = self.producer_name.ok_or(MetadataError::Missing("producer name"))?;
        summary.sequence_id = self.sequence_id.ok_or(MetadataError::Missing("sequence id"))?;
        summary.publish_time = self.publish_time.ok_or(MetadataError::Missing("publish time"))?;
        summary.is_batch = self.num_messages.is_some();
        summary.num_messages = self.num_messages.unwrap_or(1).max(1).unsigned_abs();
        summary.txn = self.txn_most.zip(self.txn_least);
        summary.chunk = match (self.uuid, self.chunk_id, self.chunk_total) {
            (Some(uuid), Some(id), Some(total)) => Some(Chunk { uuid, id, total }),
            _ => None,
        };
        if self.key_is_base64 {
            // A key that is flagged as base64 but does not decode is used unchanged.
            summary.partition_key = summary.partition_key.map(|key| decode_base64(&key).unwrap_or(key));
        }
        Ok(summary)
    }
}

/// Decodes standard base64, or returns `None` if the text is invalid. Like Java's decoder, this accepts
/// non-zero trailing bits.
pub fn decode_base64(text: &[u8]) -> Option<Bytes> {
    static ENGINE: GeneralPurpose = GeneralPurpose::new(
        &alphabet::STANDARD,
        GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
    );
    ENGINE.decode(text).ok().map(Bytes::from)
}

fn skip(tag: u32, len: usize, rest: &mut Bytes) -> Result<(), MetadataError> {
    if rest.len() < len {
        return Err(MetadataError::Field(tag));
    }
    rest.advance(len);
    Ok(())
}
