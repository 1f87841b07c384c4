//! Encodes the broker's own key-value records as entries. Each entry is an uncompressed Kafka record batch,
//! whose records compaction keeps or drops individually.

use bytes::Bytes;
use magnetar_proto_kafka_batch::batch;
use magnetar_proto_kafka_batch::record::Record;

use crate::conversion;
use crate::entry::{Entry, Format};

pub const FORMAT: Format = Format::Kafka;

/// Size of the records at which an entry is complete and the next one starts.
pub const ENTRY_BYTES: usize = 1 << 20;

/// Encodes keys and values as entries, in order.
pub fn encode(records: Vec<(Bytes, Option<Bytes>)>, now_ms: u64) -> Vec<Bytes> {
    let mut entries = Vec::new();
    let mut open = Vec::new();
    let mut open_bytes = 0;
    let mut records = records.into_iter().peekable();
    while let Some((key, value)) = records.next() {
        let offset_delta = open.len() as u32;
        let timestamp = now_ms.cast_signed();
        let record = Record { offset_delta, timestamp, key: Some(key), value, headers: Vec::new() };
        open_bytes += record.bytes_max();
        open.push(record);
        if open_bytes >= ENTRY_BYTES || records.peek().is_none() {
            entries.push(batch::build(&std::mem::take(&mut open), offset_delta));
            open_bytes = 0;
        }
    }
    entries
}

/// Returns the keys and values of an entry, or `None` if the entry is damaged or has a record without a key.
pub fn decode(entry: &Entry) -> Option<Vec<(Bytes, Option<Bytes>)>> {
    conversion::records(entry)?.into_iter().map(|record| Some((record.key?, record.value))).collect()
}
