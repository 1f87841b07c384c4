//! Defines entry log format version 3: a journal segment that was adopted by appending an index to it.
//!
//! ```text
//! segment  the journal segment, unchanged: its header, its records and the padding between its batches
//! end      magic[8] | segment:u64 | end_sequence:u64 | crc32c:u32         at the next multiple of 4096 bytes
//! copies   journal records with sequence number 0                         sorted by (ledger, entry)
//! slots    { offset:u32 | length:u32 }*                                   the record of each entry, sorted by (ledger,
//!                                                                         entry), plus a final slot of zeros
//! runs, footer                                                            as in a sorted log
//! ```
//!
//! A slot points to a record of the segment or to a copy. The copies are the entries of the ledgers that are
//! too scattered in the segment to be read efficiently. `end` shows a scan without an index that it has seen
//! every record. A run's `bytes` is the length that its records would have in a sorted log, so the rest of
//! the file counts as dead space.

mod scan;
mod seal;

use std::ops::Range;

use bytes::{BufMut, Bytes};
use magnetar_proto_base::checksum::crc32c;

pub(crate) use self::scan::{IntactRecord, SegmentScan};
pub(crate) use self::seal::{AdoptedEntry, Source, seal};
use super::format::FormatError;
use crate::journal::record::{self, Record};

/// The largest gap between two records that one read spans. Skipping this many bytes is much cheaper than
/// another read.
pub(crate) const GAP_BYTES_MAX: u64 = 16 << 10;

const END_MAGIC: [u8; 8] = *b"MAGJEND\n";
const END_BYTES: usize = 28;

/// The sequence number of a copy. The journal's own records start at 1.
const COPY_SEQUENCE: u64 = 0;

fn encode_end(segment: u64, end_sequence: u64) -> Vec<u8> {
    let mut out = END_MAGIC.to_vec();
    out.put_u64(segment);
    out.put_u64(end_sequence);
    out.put_u32(crc32c(&out));
    out
}

pub(super) fn encode_slot(record: &Range<u64>) -> u64 {
    assert!(record.end <= u64::from(u32::MAX), "only segments that are far below 4 GiB are adopted");
    record.start << 32 | (record.end - record.start)
}

/// Returns the byte range of the record that a slot points to, without validating it.
pub(crate) fn decode_slot(slot: u64) -> Range<u64> {
    slot >> 32..(slot >> 32) + (slot & u64::from(u32::MAX))
}

/// Verifies that `bytes` is exactly one entry's record, and returns its body.
pub(super) fn decode_entry(bytes: &Bytes) -> Result<Bytes, FormatError> {
    match record::decode(bytes) {
        Ok((_, Record::Entry(body), length)) if length == bytes.len() => Ok(body),
        _ => Err(FormatError::Damaged),
    }
}
