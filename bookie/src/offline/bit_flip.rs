//! Corrects a single flipped bit in memory, in order to recover the ledger id and entry id of a damaged
//! journal record.
//!
//! CRC32C is linear, so the difference between the stored and the computed checksum depends only on which
//! bits changed, and is unique for each single bit of a record. The corrected record must never be stored,
//! because larger damage is mistaken for a single flipped bit with a probability of (bits in the record) /
//! 2^32.

use bytes::{Bytes, BytesMut};
use magnetar_proto_base::checksum::crc32c;

use crate::journal::record::{self, Record, RecordPosition};

/// Maximum size of a record for which correction is attempted. At this size, one result in 8,000 is wrong.
const RECORD_BYTES_MAX: usize = 64 << 10;

const POLYNOMIAL: u32 = 0x82f6_3b78;

/// The CRC32C lookup table, which advances the checksum by one byte.
const CRC_TABLE: [u32; 256] = {
    let mut table = [0; 256];
    let mut at = 0;
    while at < 256 {
        let mut value = at as u32;
        let mut bit = 0;
        while bit < 8 {
            value = if value & 1 == 1 { (value >> 1) ^ POLYNOMIAL } else { value >> 1 };
            bit += 1;
        }
        table[at] = value;
        at += 1;
    }
    table
};

/// Returns the original journal record if a single flipped bit explains the damage in `damaged`.
pub(super) fn corrected_record(damaged: &[u8]) -> Option<(RecordPosition, Record)> {
    if damaged.len() > RECORD_BYTES_MAX || damaged.len() < record::HEADER_BYTES {
        return None;
    }
    let (crc, checked) = damaged.split_at(4);
    let difference = u32::from_be_bytes(crc.try_into().ok()?) ^ crc32c(checked);
    let mut corrected = BytesMut::from(damaged);
    if difference.count_ones() == 1 {
        corrected[..4].copy_from_slice(&crc32c(checked).to_be_bytes());
    } else {
        let bit = flipped_bit(difference, checked.len())?;
        corrected[4 + bit / 8] ^= 1 << (bit % 8);
    }
    let corrected: Bytes = corrected.freeze();
    let (place, record, bytes) = record::decode(&corrected).ok()?;
    (bytes == corrected.len()).then_some((place, record))
}

/// Returns the index of the bit, within `len` bytes, whose flip changes the checksum by `difference`.
fn flipped_bit(difference: u32, len: usize) -> Option<usize> {
    // `changes` holds the checksum difference caused by each bit of one byte, starting with the last byte and
    // moving backwards.
    let mut changes: [u32; 8] = std::array::from_fn(|bit| CRC_TABLE[1 << bit]);
    for byte in (0..len).rev() {
        if let Some(bit) = changes.iter().position(|change| *change == difference) {
            return Some(byte * 8 + bit);
        }
        for change in &mut changes {
            *change = (*change >> 8) ^ CRC_TABLE[(*change & 0xff) as usize];
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::body;

    #[test]
    fn every_single_flipped_bit_is_undone() {
        let place = RecordPosition { segment: 7, sequence: 42, batch_offset: 2 };
        let record = Record::Entry(body(3, 5));
        let mut whole = BytesMut::new();
        record.encode(place, |part| whole.extend_from_slice(part));
        for bit in 0..whole.len() * 8 {
            let mut bad = whole.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(corrected_record(&bad), Some((place, record.clone())), "bit {bit}");
        }
    }

    #[test]
    fn larger_damage_is_not_explained_away() {
        let mut bytes = BytesMut::new();
        Record::Entry(body(3, 5))
            .encode(RecordPosition { segment: 7, sequence: 42, batch_offset: 2 }, |part| {
                bytes.extend_from_slice(part)
            });
        bytes[30..60].fill(0xa5);
        assert_eq!(corrected_record(&bytes), None);
    }
}
