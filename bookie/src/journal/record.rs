//! Defines the journal record and its on-disk format.
//!
//! ```text
//! crc32c:u32 | len:u32 | segment:u64 | sequence:u64 | batch_offset:u32 | kind:u8 | body[len]        (big-endian)
//! ```
//!
//! - `crc32c` covers all following bytes of the record. `len` is the length of the body only.
//! - `segment` repeats the id in the segment header, so stale records in a recycled file are recognised by
//!   their different id.
//! - `sequence` increases by one per record over the whole lifetime of the journal.
//! - `sequence - batch_offset` is the first sequence number of the record's batch, and all earlier records
//!   were durable when this record was written. (In journals from releases that wrote several batches
//!   concurrently, it refers to the oldest such batch.) A valid record can therefore prove that an earlier,
//!   unreadable record had been durable. Replay uses this to distinguish corruption from a torn tail.
//! - Zeros from the end of a batch to the next 4096-byte boundary are padding, because batches written with
//!   direct I/O start and end on such boundaries.
//! - An entry with a shared tail has the body `head_len:u64 | head | tail`, or `sequence:u64 | head` if the record with
//!   that sequence number in the same segment has the tail.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use magnetar_proto_base::checksum::{crc32c, crc32c_parts};
use magnetar_proto_base::ids::{EntryId, LedgerId};

use crate::body::{Body, Tail, TailId};

/// Size of the header that precedes a record's body.
pub(crate) const HEADER_BYTES: usize = 29;

/// Maximum size of a record body. A bookie accepts no larger frame.
pub(crate) const BODY_BYTES_MAX: usize = magnetar_common::sizes::FRAME_BYTES_MAX;

/// Minimum size of an entry body, which starts with the ledger id, the entry id and the LAC.
pub(crate) const ENTRY_BODY_BYTES_MIN: usize = 24;

const MASTER_KEY_BYTES: usize = 20;

/// A state change that is persisted in the journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Record {
    /// An entry body exactly as received from the client. The first 16 bytes are the ledger id and the entry
    /// id.
    Entry(Bytes),
    /// An entry that ends with a shared tail.
    Shared { head: Bytes, tail: Arc<Tail> },
    /// The stored form of a [`Record::Shared`] whose tail is in the record with the sequence number `carrier`. It is
    /// never queued, and a walk never reports it.
    Reference { head: Bytes, carrier: u64 },
    /// The master key with which a ledger was first written or fenced.
    MasterKey { ledger: LedgerId, key: [u8; 20] },
    /// A fence, after which the ledger rejects ordinary adds.
    Fence { ledger: LedgerId },
    /// A ledger's explicit LAC, which replaces any earlier explicit LAC.
    ExplicitLac { ledger: LedgerId, body: Bytes },
}

/// The values of a record's `kind` byte. Zero is never used, so that zeroed blocks cannot be mistaken for a
/// record. The values 7 to 15 are reserved.
mod kind {
    pub(super) const ENTRY: u8 = 1;
    pub(super) const MASTER_KEY: u8 = 2;
    pub(super) const FENCE: u8 = 3;
    pub(super) const EXPLICIT_LAC: u8 = 4;
    pub(super) const SHARED: u8 = 5;
    pub(super) const REFERENCE: u8 = 6;
}

/// The position of a record in the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordPosition {
    pub(crate) segment: u64,
    pub(crate) sequence: u64,
    /// Number of immediately preceding records that were not yet known to be durable when this record was
    /// written.
    pub(crate) batch_offset: u32,
}

impl RecordPosition {
    /// Returns the sequence number before which all records were durable when this record was written.
    pub(crate) fn durable_before(&self) -> u64 {
        self.sequence.saturating_sub(u64::from(self.batch_offset))
    }
}

/// The reason why bytes cannot be decoded as a journal record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unreadable {
    /// The record is truncated.
    Short,
    /// The checksum does not match, or the length field exceeds the maximum body size.
    Checksum,
    /// The checksum matches, but this version does not support the record's kind or body.
    Unsupported,
}

impl From<Body> for Record {
    fn from(Body { head, tail }: Body) -> Self {
        match tail {
            None => Record::Entry(head),
            Some(tail) => Record::Shared { head, tail },
        }
    }
}

/// Returns the encoded size of a [`Record::Reference`] with this head.
pub(super) fn reference_len(head: &[u8]) -> usize {
    HEADER_BYTES + 8 + head.len()
}

impl Record {
    /// Returns the encoded size of the record, including its header and any tail.
    pub(crate) fn encoded_len(&self) -> usize {
        HEADER_BYTES + self.body_len()
    }

    /// Returns the ledger id and the entry id if the record is an entry without a shared tail.
    pub(super) fn entry_ids(&self) -> Option<(LedgerId, EntryId)> {
        let Record::Entry(body) = self else { return None };
        let mut ids = &body[..];
        Some((LedgerId(ids.try_get_u64().ok()?), EntryId(ids.try_get_u64().ok()?)))
    }

    fn body_len(&self) -> usize {
        match self {
            Record::Entry(body) => body.len(),
            Record::Shared { head, tail } => 8 + head.len() + tail.bytes.len(),
            Record::Reference { head, .. } => 8 + head.len(),
            Record::MasterKey { .. } => 8 + MASTER_KEY_BYTES,
            Record::Fence { .. } => 8,
            Record::ExplicitLac { body, .. } => 8 + body.len(),
        }
    }

    /// Encodes the record and passes its bytes to `put` in pieces, which add up to
    /// [`encoded_len`](Self::encoded_len).
    pub(crate) fn encode(&self, place: RecordPosition, mut put: impl FnMut(&[u8])) {
        let (kind, number, content): (u8, Option<u64>, &[u8]) = match self {
            Record::Entry(body) => (kind::ENTRY, None, body),
            Record::Shared { head, .. } => (kind::SHARED, Some(head.len() as u64), head),
            Record::Reference { head, carrier } => (kind::REFERENCE, Some(*carrier), head),
            Record::MasterKey { ledger, key } => (kind::MASTER_KEY, Some(ledger.0), key),
            Record::Fence { ledger } => (kind::FENCE, Some(ledger.0), &[]),
            Record::ExplicitLac { ledger, body } => (kind::EXPLICIT_LAC, Some(ledger.0), body),
        };
        let mut head = [0; HEADER_BYTES + 8];
        let mut rest = &mut head[4..];
        rest.put_u32(
            u32::try_from(self.body_len())
                .expect("the frame limit keeps the length of a record body within a u32"),
        );
        rest.put_u64(place.segment);
        rest.put_u64(place.sequence);
        rest.put_u32(place.batch_offset);
        rest.put_u8(kind);
        rest.put_u64(number.unwrap_or(0));
        let head_bytes = HEADER_BYTES + number.map_or(0, |_| 8);
        let crc = match self {
            Record::Shared { tail, .. } => crc32c_parts(&[&head[4..head_bytes], content, &tail.bytes[..]]),
            _ => crc32c_parts(&[&head[4..head_bytes], content]),
        };
        head[..4].copy_from_slice(&crc.to_be_bytes());
        put(&head[..head_bytes]);
        put(content);
        if let Record::Shared { tail, .. } = self {
            put(&tail.bytes[..]);
        }
    }

    fn decode_body(kind: u8, sequence: u64, mut body: Bytes) -> Option<Record> {
        match kind {
            kind::ENTRY if body.len() >= ENTRY_BODY_BYTES_MIN => Some(Record::Entry(body)),
            kind::SHARED if body.len() >= 8 => {
                let head_bytes = usize::try_from(body.get_u64()).ok()?;
                if !(ENTRY_BODY_BYTES_MIN..=body.len()).contains(&head_bytes) {
                    return None;
                }
                let head = body.split_to(head_bytes);
                let tail = Arc::new(Tail { id: TailId::InJournal { sequence }, bytes: body });
                Some(Record::Shared { head, tail })
            }
            kind::REFERENCE if body.len() >= 8 + ENTRY_BODY_BYTES_MIN => {
                let carrier = body.get_u64();
                Some(Record::Reference { head: body, carrier })
            }
            kind::MASTER_KEY if body.len() == 8 + MASTER_KEY_BYTES => {
                let ledger = LedgerId(body.get_u64());
                let mut key = [0; MASTER_KEY_BYTES];
                body.copy_to_slice(&mut key);
                Some(Record::MasterKey { ledger, key })
            }
            kind::FENCE if body.len() == 8 => Some(Record::Fence { ledger: LedgerId(body.get_u64()) }),
            kind::EXPLICIT_LAC if body.len() >= 8 => {
                let ledger = LedgerId(body.get_u64());
                Some(Record::ExplicitLac { ledger, body })
            }
            _ => None,
        }
    }
}

/// The header fields of a record, parsed without verifying the checksum.
pub(crate) struct Header {
    crc: u32,
    pub(crate) len: usize,
    pub(crate) place: RecordPosition,
    kind: u8,
}

impl Header {
    /// Parses the header at the start of `bytes`. Returns `None` if there are fewer than [`HEADER_BYTES`]
    /// bytes.
    pub(crate) fn peek(mut bytes: &[u8]) -> Option<Header> {
        if bytes.len() < HEADER_BYTES {
            return None;
        }
        Some(Header {
            crc: bytes.get_u32(),
            len: bytes.get_u32() as usize,
            place: RecordPosition {
                segment: bytes.get_u64(),
                sequence: bytes.get_u64(),
                batch_offset: bytes.get_u32(),
            },
            kind: bytes.get_u8(),
        })
    }

    /// Returns whether the header's kind is an entry.
    pub(crate) fn is_entry(&self) -> bool {
        self.kind == kind::ENTRY
    }
}

/// Decodes the record at the start of `bytes`, and returns its position, the record and its encoded length.
pub(crate) fn decode(bytes: &Bytes) -> Result<(RecordPosition, Record, usize), Unreadable> {
    let header = Header::peek(bytes).ok_or(Unreadable::Short)?;
    if header.len > BODY_BYTES_MAX {
        return Err(Unreadable::Checksum);
    }
    let end = HEADER_BYTES + header.len;
    if bytes.len() < end {
        return Err(Unreadable::Short);
    }
    if crc32c(&bytes[4..end]) != header.crc {
        return Err(Unreadable::Checksum);
    }
    let record = Record::decode_body(header.kind, header.place.sequence, bytes.slice(HEADER_BYTES..end))
        .ok_or(Unreadable::Unsupported)?;
    Ok((header.place, record, end))
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;

    const POSITION: RecordPosition = RecordPosition { segment: 7, sequence: 42, batch_offset: 2 };

    fn samples() -> Vec<Record> {
        let id = TailId::InJournal { sequence: POSITION.sequence };
        let tail = Arc::new(Tail { id, bytes: Bytes::from_static(b"tail") });
        vec![
            Record::Entry(Bytes::from(vec![9; 40])),
            Record::Shared { head: Bytes::from(vec![9; 40]), tail },
            Record::Reference { head: Bytes::from(vec![9; 40]), carrier: 41 },
            Record::MasterKey { ledger: LedgerId(3), key: [5; 20] },
            Record::Fence { ledger: LedgerId(u64::MAX >> 1) },
            Record::ExplicitLac { ledger: LedgerId(3), body: Bytes::from_static(b"blob") },
        ]
    }

    #[test]
    fn encode_and_decode_round_trip() {
        for record in samples() {
            let mut out = BytesMut::new();
            record.encode(POSITION, |bytes| out.put_slice(bytes));
            assert_eq!(out.len(), record.encoded_len());
            let len = out.len();
            out.put_slice(b"what follows");
            assert_eq!(decode(&out.freeze()), Ok((POSITION, record, len)));
        }
    }

    #[test]
    fn fence_record_has_its_golden_bytes() {
        let mut out = BytesMut::new();
        Record::Fence { ledger: LedgerId(0x0102) }.encode(POSITION, |bytes| out.put_slice(bytes));
        let mut golden = BytesMut::new();
        golden.put_slice(&[0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 42, 0, 0, 0, 2, 3]);
        golden.put_slice(&[0, 0, 0, 0, 0, 0, 1, 2]);
        assert_eq!(&out[4..], &golden[..]);
        assert_eq!(&out[..4], &crc32c(&golden).to_be_bytes());
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_noticed() {
        for record in samples() {
            let mut out = BytesMut::new();
            record.encode(POSITION, |bytes| out.put_slice(bytes));
            for cut in 0..out.len() {
                assert!(decode(&Bytes::copy_from_slice(&out[..cut])).is_err(), "cut at {cut}");
            }
            for bit in 0..out.len() * 8 {
                let mut bad = out.clone();
                bad[bit / 8] ^= 1 << (bit % 8);
                assert!(decode(&bad.freeze()).is_err(), "bit {bit}");
            }
        }
    }

    #[test]
    fn zeroed_blocks_are_not_a_record() {
        assert!(decode(&Bytes::from(vec![0; 4096])).is_err());
    }
}
