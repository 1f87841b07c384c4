//! Builds record batches, and takes fetched ones apart.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use magnetar_proto_base::checksum::crc32c;
use magnetar_proto_kafka::batch::{self, Codec, HEADER_BYTES, Header, Sequence};
use magnetar_proto_kafka::record::{self, Record};
use magnetar_test_history::Message;

use crate::content::{Content, LABEL};

/// The offsets of fields in a record batch.
const LENGTH_AT: usize = 8;
const LEADER_EPOCH_AT: usize = 12;
const CHECKSUM_AT: usize = 17;
const ATTRIBUTES_AT: usize = 21;
const PRODUCER_ID_AT: usize = 43;
/// The attributes of a batch that is compressed with Zstandard.
const ZSTD: u16 = 4;
/// The bit of the attributes that marks a batch of a transaction.
const TRANSACTIONAL: u8 = 1 << 4;
/// The name of the headers that only Kafka's producers send.
const ODD: &str = "odd";

/// Returns the label, and headers that would change if they were converted to Pulsar's properties and back.
fn headers(label: Bytes) -> Vec<(Bytes, Option<Bytes>)> {
    let odd = [None, Some(Bytes::new()), Some(Bytes::from_static(b"\xff"))].map(|value| (ODD.into(), value));
    [(LABEL.into(), Some(label))].into_iter().chain(odd).collect()
}

pub(super) fn build(
    contents: &[Content],
    unix_ms: i64,
    is_compressed: bool,
    sequence: Option<Sequence>,
) -> Bytes {
    let record = |(content, offset_delta): (&Content, u32)| Record {
        offset_delta,
        timestamp: unix_ms,
        key: Some(content.key.clone().into()),
        value: Some(content.value()).filter(|value| !value.is_empty()),
        headers: headers(content.label().into()),
    };
    let records = Vec::from_iter(contents.iter().zip(0..).map(record));
    let mut bytes = BytesMut::from(&batch::build(&records, records.len() as u32 - 1)[..]);
    if is_compressed {
        let plain = bytes.split_off(HEADER_BYTES);
        bytes.extend(zstd::bulk::compress(&plain, 1).expect("any records can be compressed"));
        let length = (bytes.len() - LEADER_EPOCH_AT) as u32;
        (&mut bytes[LENGTH_AT..]).put_u32(length);
        (&mut bytes[ATTRIBUTES_AT..]).put_u16(ZSTD);
    }
    if let Some(Sequence { producer_id, epoch, first }) = sequence {
        let mut fields = &mut bytes[PRODUCER_ID_AT..];
        fields.put_i64(producer_id);
        fields.put_i16(epoch);
        fields.put_i32(first);
    }
    with_checksum(bytes)
}

/// Returns the same batch as part of a transaction.
pub(super) fn transactional(batch: Bytes) -> Bytes {
    let mut bytes = BytesMut::from(batch);
    bytes[ATTRIBUTES_AT + 1] |= TRANSACTIONAL;
    with_checksum(bytes)
}

fn with_checksum(mut bytes: BytesMut) -> Bytes {
    let checksum = crc32c(&bytes[ATTRIBUTES_AT..]);
    (&mut bytes[CHECKSUM_AT..]).put_u32(checksum);
    bytes.freeze()
}

/// The content of a fetch.
#[derive(Default)]
pub(super) struct Fetched {
    pub(super) messages: Vec<(i64, Message)>,
    /// The offset after the last batch, whose last records compaction may have removed.
    pub(super) end: i64,
}

/// Returns `None` if the batches hold anything that no producer could have made.
pub(super) fn parse(mut batches: Bytes) -> Option<Fetched> {
    let mut fetched = Fetched::default();
    while !batches.is_empty() {
        let mut head = batches.get(..LEADER_EPOCH_AT)?;
        let base_offset = head.get_i64();
        let length = LEADER_EPOCH_AT + head.get_u32() as usize;
        let bytes = (length <= batches.len()).then(|| batches.split_to(length))?;
        // An empty batch or a control batch stands for an offset that has no message.
        if batch::record_count(&bytes) == 0 || batch::is_control(&bytes) {
            fetched.end = base_offset + 1;
            continue;
        }
        let header = Header::read_stored(&bytes).ok()?;
        if (&bytes[CHECKSUM_AT..]).get_u32() != crc32c(&bytes[ATTRIBUTES_AT..]) {
            return None;
        }
        let plain = match header.codec {
            Codec::Zstd => zstd::stream::decode_all(&bytes[HEADER_BYTES..]).ok()?.into(),
            _ => bytes.slice(HEADER_BYTES..),
        };
        for record in record::read_stored(&header, batch::record_count(&bytes), plain) {
            let Record { offset_delta, key, value, headers: found, .. } = record.ok()?;
            let label = found.iter().find(|(name, _)| name == LABEL)?.1.clone()?;
            if found.iter().any(|(name, _)| name == ODD) && found != headers(label.clone()) {
                return None;
            }
            let key = key.unwrap_or_default();
            let value = value.unwrap_or_default();
            let message = Content::parse(str::from_utf8(&key).ok()?, str::from_utf8(&label).ok()?, &value)?;
            fetched.messages.push((base_offset + i64::from(offset_delta), message));
        }
        fetched.end = base_offset + i64::from(header.count);
    }
    Some(fetched)
}
