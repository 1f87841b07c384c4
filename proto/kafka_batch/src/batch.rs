//! Reads, verifies and builds Kafka record batches in format version (magic) 2.
//!
//! ```text
//!  0 baseOffset i64 |  8 length i32 | 12 leaderEpoch i32 | 16 magic i8 | 17 crc32c u32 | 21 attributes i16
//! 23 lastOffsetDelta i32 | 27 baseTimestamp i64 | 35 maxTimestamp i64 | 43 producerId i64 | 51 producerEpoch i16
//! 53 baseSequence i32 | 57 count i32 | 61 records, optionally compressed
//! ```
//! The checksum covers everything from the attributes on. It excludes the base offset, which can therefore be
//! filled in when the batch is fetched.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::record::{self, Record};
use magnetar_proto_base::checksum::crc32c;

/// Size of the batch header, which precedes the records.
pub const HEADER_BYTES: usize = 61;

/// Position of the length, which counts the bytes that follow it.
pub const LENGTH_AT: usize = 8;
/// Position of the leader epoch.
pub const LEADER_EPOCH_AT: usize = 12;
/// Position of the format version.
pub const MAGIC_AT: usize = 16;
/// Position of the checksum.
pub const CHECKSUM_AT: usize = 17;
/// Position of the attributes, where the checksummed bytes begin.
pub const ATTRIBUTES_AT: usize = 21;
const MAX_TIMESTAMP_AT: usize = 35;
/// Position of the producer id.
pub const PRODUCER_ID_AT: usize = 43;
const COUNT_AT: usize = 57;

/// The only supported format version.
pub const MAGIC: u8 = 2;
const CODEC: i16 = 0b111;
const APPEND_TIME: i16 = 1 << 3;
/// The attribute that marks a batch as part of a transaction.
pub const TRANSACTIONAL: i16 = 1 << 4;
const CONTROL: i16 = 1 << 5;

/// Maximum number of records in a batch. Readers allocate memory in proportion to the count.
const RECORDS_MAX: i32 = 1 << 20;
const COUNT_RULE: &str = "a batch must have 1 to 1048576 records, with one offset for each";

/// The compression codec of a batch's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Codec {
    None,
    Gzip,
    Snappy,
    Lz4,
    Zstd,
}

/// The producer id, epoch and base sequence number of a batch from an idempotent producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sequence {
    /// The producer id, which is never negative.
    pub producer_id: i64,
    /// The producer epoch, which increases when the producer restarts its sequence numbers.
    pub epoch: i16,
    /// The sequence number of the first record. Sequence numbers wrap from `i32::MAX` to 0.
    pub first: i32,
}

/// The decoded header of a record batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The compression codec of the records.
    pub codec: Codec,
    /// Whether the timestamp type is LogAppendTime. If so, the broker has set `max_timestamp`, which applies
    /// to every record.
    pub is_append_time: bool,
    /// The timestamp that the records' deltas are relative to, in milliseconds since the Unix epoch.
    pub base_timestamp: i64,
    /// The highest record timestamp, as reported by the producer. Some producers leave it at -1.
    pub max_timestamp: i64,
    /// The idempotent producer's id and sequence number, or `None` if the producer is not idempotent.
    pub sequence: Option<Sequence>,
    /// Number of offsets that the batch covers, at least 1. Each offset has a record unless the batch was
    /// compacted.
    pub count: u32,
}

/// The reason why a record batch is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// The checksum does not match, so the batch was corrupted in transit. A retry may succeed.
    #[error("the record batch's checksum does not match its content")]
    Checksum,
    /// The batch is malformed or unsupported. The string gives the reason.
    #[error("invalid record batch: {0}")]
    Invalid(&'static str),
}

impl Header {
    /// Decodes the header of exactly one batch from a producer, which must have a record for every offset.
    /// Does not verify the checksum or the records.
    pub fn read(batch: &[u8]) -> Result<Header, BatchError> {
        let header = Header::read_stored(batch)?;
        if record_count(batch) != header.count {
            return Err(BatchError::Invalid(COUNT_RULE));
        }
        Ok(header)
    }

    /// Decodes a batch header like [`Self::read`], but also accepts a batch from which compaction has removed
    /// records.
    pub fn read_stored(batch: &[u8]) -> Result<Header, BatchError> {
        let invalid = |what| Err(BatchError::Invalid(what));
        if batch.len() < HEADER_BYTES || batch[MAGIC_AT] != MAGIC {
            return invalid("the batch is too short or uses a format older than Kafka 0.11");
        }
        if (&batch[LENGTH_AT..]).get_u32() as usize != batch.len() - LEADER_EPOCH_AT {
            return invalid("a request must contain exactly one complete batch per partition");
        }
        let mut rest = &batch[ATTRIBUTES_AT..];
        let attributes = rest.get_i16();
        let last_offset_delta = rest.get_i32();
        let base_timestamp = rest.get_i64();
        let max_timestamp = rest.get_i64();
        let sequence = Sequence { producer_id: rest.get_i64(), epoch: rest.get_i16(), first: rest.get_i32() };
        let count = rest.get_i32();
        let codecs = [Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd];
        let Some(&codec) = codecs.get((attributes & CODEC) as usize) else {
            return invalid("the compression codec is unknown");
        };
        if attributes & CONTROL != 0 {
            return invalid("only a broker may write a control batch");
        }
        if attributes & TRANSACTIONAL != 0 && sequence.producer_id < 0 {
            return invalid("a transactional batch must have a producer id");
        }
        if !(0..RECORDS_MAX).contains(&last_offset_delta) || !(1..=last_offset_delta + 1).contains(&count) {
            return invalid(COUNT_RULE);
        }
        let sequence = Some(sequence).filter(|sequence| sequence.producer_id >= 0);
        if sequence.is_some_and(|sequence| sequence.epoch < 0 || sequence.first < 0) {
            return invalid("the batch has a producer id, but its epoch or sequence number is missing");
        }
        let is_append_time = attributes & APPEND_TIME != 0;
        Ok(Header {
            codec,
            is_append_time,
            base_timestamp,
            max_timestamp,
            sequence,
            count: last_offset_delta.unsigned_abs() + 1,
        })
    }
}

/// Verifies a producer's batch: the header, the checksum and, if the batch is not compressed, the records.
pub fn verify(batch: &[u8]) -> Result<Header, BatchError> {
    let header = verify_checksum(batch)?;
    if header.codec == Codec::None {
        record::verify(&header, &batch[HEADER_BYTES..], false)?;
    }
    Ok(header)
}

/// Verifies the header and the checksum of a producer's batch, but not its records.
pub fn verify_checksum(batch: &[u8]) -> Result<Header, BatchError> {
    let header = Header::read(batch)?;
    if (&batch[CHECKSUM_AT..]).get_u32() != crc32c(&batch[ATTRIBUTES_AT..]) {
        return Err(BatchError::Checksum);
    }
    Ok(header)
}

/// Returns the number of records in a batch. The caller must have validated the header first.
pub fn record_count(batch: &[u8]) -> u32 {
    (&batch[COUNT_AT..]).get_u32()
}

/// Returns whether a batch is part of a transaction. The caller must have validated the header first.
pub fn is_transactional(batch: &[u8]) -> bool {
    (&batch[ATTRIBUTES_AT..]).get_i16() & TRANSACTIONAL != 0
}

/// Returns whether the bytes start with a control batch, which has no records for applications.
pub fn is_control(batch: &[u8]) -> bool {
    batch.len() >= HEADER_BYTES && (&batch[ATTRIBUTES_AT..]).get_i16() & CONTROL != 0
}

/// Builds the control batch that ends a transaction. It takes one offset.
pub fn build_control(is_committed: bool, producer_id: i64, epoch: i16, unix_ms: i64) -> Bytes {
    // The key is a version and the outcome. The value is a version and the coordinator's epoch.
    let key = Bytes::copy_from_slice(&[0, 0, 0, u8::from(is_committed)]);
    let value = Bytes::from_static(&[0; 6]);
    let record = Record { timestamp: unix_ms, key: Some(key), value: Some(value), ..Record::default() };
    let mut out = BytesMut::from(build(&[record], 0));
    (&mut out[ATTRIBUTES_AT..]).put_i16(TRANSACTIONAL | CONTROL);
    let mut producer = &mut out[PRODUCER_ID_AT..];
    producer.put_i64(producer_id);
    producer.put_i16(epoch);
    sealed(out)
}

/// Builds an uncompressed batch that covers the offsets up to `last_offset_delta`, including any without a
/// record. The same records always produce the same bytes.
pub fn build(records: &[Record], last_offset_delta: u32) -> Bytes {
    let base_timestamp = records.first().map_or(-1, |record| record.timestamp);
    let mut out =
        BytesMut::with_capacity(HEADER_BYTES + records.iter().map(Record::bytes_max).sum::<usize>());
    out.put_bytes(0, LEADER_EPOCH_AT);
    out.put_i32(-1);
    out.put_u8(MAGIC);
    // These zeros are a placeholder for the checksum, followed by empty attributes.
    out.put_bytes(0, 6);
    out.put_u32(last_offset_delta);
    out.put_i64(base_timestamp);
    out.put_i64(records.iter().map(|record| record.timestamp).max().unwrap_or(-1));
    // The producer id, the epoch and the base sequence are all -1.
    out.put_bytes(0xff, 14);
    out.put_u32(records.len() as u32);
    for record in records {
        record.write(base_timestamp, &mut out);
    }
    sealed(out)
}

/// Returns a copy of a verified batch with the timestamp type LogAppendTime, so that every record has the
/// timestamp `unix_ms`.
pub fn with_append_time(batch: &[u8], unix_ms: i64) -> Bytes {
    let mut out = BytesMut::from(batch);
    out[ATTRIBUTES_AT + 1] |= APPEND_TIME as u8;
    (&mut out[MAX_TIMESTAMP_AT..]).put_i64(unix_ms);
    sealed(out)
}

/// Returns a copy of a verified batch with its maximum timestamp set to `unix_ms`.
pub fn with_max_timestamp(batch: &[u8], unix_ms: i64) -> Bytes {
    let mut out = BytesMut::from(batch);
    (&mut out[MAX_TIMESTAMP_AT..]).put_i64(unix_ms);
    sealed(out)
}

/// Copies a batch with only the records at the offset deltas in `kept`, which is sorted and not empty. Those records keep their
/// bytes, and the batch keeps its offsets. `plain` holds the decompressed records; `pack` compresses the remaining ones.
///
/// Returns `None` if the batch is malformed or `pack` fails.
pub fn retain(
    batch: &[u8],
    plain: &[u8],
    kept: &[u32],
    pack: impl FnOnce(Bytes) -> Option<(Codec, Bytes)>,
) -> Option<Bytes> {
    let header = Header::read_stored(batch).ok()?;
    let (records, max_timestamp) = record::retain(&header, plain, kept)?;
    let (codec, packed) = pack(records)?;
    let mut out = BytesMut::from(&batch[..COUNT_AT]);
    out[ATTRIBUTES_AT + 1] = out[ATTRIBUTES_AT + 1] & !(CODEC as u8) | codec as u8;
    (&mut out[MAX_TIMESTAMP_AT..]).put_i64(max_timestamp);
    out.put_u32(kept.len() as u32);
    out.put_slice(&packed);
    Some(sealed(out))
}

/// Appends the first 16 bytes of the batch to `out`, with the base offset set to `offset` and no leader
/// epoch. Returns the rest of the batch without copying it.
pub fn place(offset: i64, batch: &Bytes, out: &mut BytesMut) -> Bytes {
    out.put_i64(offset);
    out.put_slice(&batch[LENGTH_AT..LEADER_EPOCH_AT]);
    out.put_i32(-1);
    batch.slice(MAGIC_AT..)
}

/// Fills in the length and the checksum of a complete batch.
pub fn sealed(mut batch: BytesMut) -> Bytes {
    let length = batch.len() - LEADER_EPOCH_AT;
    let checksum = crc32c(&batch[ATTRIBUTES_AT..]);
    (&mut batch[LENGTH_AT..]).put_u32(length as u32);
    (&mut batch[CHECKSUM_AT..]).put_u32(checksum);
    batch.freeze()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A record batch produced by kafka-python, in hex.
    const WRITTEN: &str = "00000000000000000000004d0000000002ad2886d50000000000010000018bcfe568000000018bcfe56805\
        ffffffffffffffffffffffffffff0000000224000000046b310476310402680231026802321000\
        0a020104763200";

    fn written() -> Bytes {
        (0..WRITTEN.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&WRITTEN[at..at + 2], 16).unwrap())
            .collect()
    }

    fn records_of(batch: &Bytes) -> Vec<Record> {
        record::read(&verify(batch).unwrap(), batch.slice(HEADER_BYTES..)).map(Result::unwrap).collect()
    }

    #[test]
    fn a_clients_batch_is_read_and_built_again_byte_for_byte() {
        let some = |text: &'static str| Some(Bytes::from(text));
        let headers = vec![("h".into(), some("1")), ("h".into(), some("2"))];
        let expected = [
            Record {
                offset_delta: 0,
                timestamp: 1_700_000_000_000,
                key: some("k1"),
                value: some("v1"),
                headers,
            },
            Record { offset_delta: 1, timestamp: 1_700_000_000_005, value: some("v2"), ..Record::default() },
        ];
        assert_eq!(records_of(&written()), expected);
        assert_eq!(build(&expected, 1)[MAGIC_AT..], written()[MAGIC_AT..]);
    }

    #[test]
    fn log_append_time_applies_to_every_record() {
        let times: Vec<_> =
            records_of(&with_append_time(&written(), 9)).iter().map(|record| record.timestamp).collect();
        assert_eq!(times, [9, 9]);
    }

    #[test]
    fn batches_that_would_break_consumers_are_rejected() {
        let changed = |at: usize, byte: u8| {
            let mut batch = BytesMut::from(written());
            batch[at] = byte;
            batch
        };
        assert_eq!(verify(&changed(70, 0)), Err(BatchError::Checksum));
        let cases = [
            (16, 1, "magic"),
            (22, 0x10, "transactional without a producer id"),
            (22, 5, "codec"),
            (26, 2, "offsets"),
            (61, 0x22, "a record's length"),
            (64, 2, "a record's offset"),
        ];
        for (at, byte, what) in cases {
            assert!(matches!(verify(&sealed(changed(at, byte))), Err(BatchError::Invalid(_))), "{what}");
        }
        assert!(matches!(verify(&written().repeat(2)), Err(BatchError::Invalid(_))));
    }

    proptest! {
        #[test]
        fn every_verified_batch_can_be_read(at in ATTRIBUTES_AT..89, byte: u8) {
            let mut batch = BytesMut::from(written());
            batch[at] = byte;
            let batch = sealed(batch);
            if verify(&batch).is_ok_and(|header| header.codec == Codec::None) {
                prop_assert_eq!(records_of(&batch).len(), 2);
            }
        }
    }
}
