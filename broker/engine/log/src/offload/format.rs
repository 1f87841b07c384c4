//! Encodes and decodes the two objects of an offloaded ledger, in Apache Pulsar's format. No IO.
//!
//! ```text
//! data    block…
//! block   0xFBDBABCB | 128 i64 | block length i64 | first entry id i64 | MGN1 | checksum u32 | zeros up to 128 | entry…
//! entry   length i32 | entry id i64 | bytes
//! index   0xDE47DE47 | index length i32 | data length i64 | 128 i64 | blocks i32 | metadata length i32 | metadata |
//!         for each block: first entry id i64, part i32, offset i64 | MGN1 | checksum u32
//! ```
//! `MGN1` and the checksums are Magnetar's additions, in places that Apache's reader skips. A checksum is the CRC32C
//! of the ledger id and of all other bytes of the block or index. Apache pads its blocks, so a block's entries are
//! counted from the index.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use magnetar_proto_base::checksum::crc32c_parts;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadataFormat;
use prost::Message;

/// Size at which a block ends. A larger entry gets a block of its own.
pub(super) const BLOCK_BYTES: usize = 1 << 20;
pub(super) const HEADER_BYTES: usize = 128;
pub(super) const ENTRY_HEADER_BYTES: usize = 12;

const BLOCK_MAGIC: u32 = 0xFBDB_ABCB;
const INDEX_MAGIC: u32 = 0xDE47_DE47;
const STREAMING_INDEX_MAGIC: u32 = 0x3D1F_B0BC;
const CHECKSUM_MAGIC: &[u8; 4] = b"MGN1";
const CHECKSUM_AT: Range<usize> = 32..36;
const INDEX_HEADER_BYTES: usize = 32;
const INDEX_ROW_BYTES: usize = 20;

/// Maximum size of a block. It bounds the memory that a damaged index can claim.
const BLOCK_BYTES_MAX: u64 = i32::MAX as u64;

/// The reason why bytes are not a valid object.
pub(super) type Malformed = &'static str;

/// A block that is being filled with consecutive entries.
pub(super) struct BlockWriter {
    first: u64,
    next: u64,
    bytes: Vec<u8>,
}

impl BlockWriter {
    pub(super) fn new(first: u64, capacity: usize) -> Self {
        let mut bytes = Vec::with_capacity(capacity.min(BLOCK_BYTES));
        bytes.resize(HEADER_BYTES, 0);
        BlockWriter { first, next: first, bytes }
    }

    pub(super) fn first(&self) -> u64 {
        self.first
    }

    pub(super) fn has_room(&self, entry: &[u8]) -> bool {
        self.next == self.first || self.bytes.len() + ENTRY_HEADER_BYTES + entry.len() <= BLOCK_BYTES
    }

    pub(super) fn push(&mut self, entry: &[u8]) {
        self.bytes.put_u32(entry.len() as u32);
        self.bytes.put_u64(self.next);
        self.bytes.put_slice(entry);
        self.next += 1;
    }

    pub(super) fn finish(mut self, ledger: LedgerId) -> Bytes {
        let length = self.bytes.len() as u64;
        let mut header = &mut self.bytes[..HEADER_BYTES];
        header.put_u32(BLOCK_MAGIC);
        header.put_u64(HEADER_BYTES as u64);
        header.put_u64(length);
        header.put_u64(self.first);
        header.put_slice(CHECKSUM_MAGIC);
        let checksum = block_checksum(ledger, &self.bytes);
        self.bytes[CHECKSUM_AT].copy_from_slice(&checksum);
        self.bytes.into()
    }
}

fn block_checksum(ledger: LedgerId, block: &[u8]) -> [u8; 4] {
    crc32c_parts(&[&ledger.0.to_be_bytes(), &block[..CHECKSUM_AT.start], &block[CHECKSUM_AT.end..]])
        .to_be_bytes()
}

/// Consecutive entries from one block.
pub(super) struct Run {
    pub(super) first: u64,
    bytes: Bytes,
    /// The offset in `bytes` at which each entry ends.
    ends: Vec<u32>,
}

impl Run {
    /// Verifies a whole block that has a checksum, and that must hold exactly `entries`.
    pub(super) fn of_block(ledger: LedgerId, block: Bytes, entries: Range<u64>) -> Result<Run, Malformed> {
        if block.len() < HEADER_BYTES || block[CHECKSUM_AT] != block_checksum(ledger, &block) {
            return Err("a block does not match its checksum");
        }
        let run = Run::parse(block.slice(HEADER_BYTES..), entries.clone())?;
        if run.end() == entries.end { Ok(run) } else { Err("a block has fewer entries than the index lists") }
    }

    /// Parses as many of `entries` as are complete in `bytes`, which begin with the first of them.
    pub(super) fn parse(bytes: Bytes, entries: Range<u64>) -> Result<Run, Malformed> {
        let mut ends = Vec::new();
        let mut rest = &bytes[..];
        for expected in entries.clone() {
            let (Ok(length), Ok(id)) = (rest.try_get_u32(), rest.try_get_u64()) else { break };
            if id != expected {
                return Err("an entry does not have the expected id");
            }
            let Some(after) = rest.get(length as usize..) else { break };
            rest = after;
            ends.push((bytes.len() - rest.len()) as u32);
        }
        Ok(Run { first: entries.start, bytes, ends })
    }

    /// Returns the id that follows the last entry.
    pub(super) fn end(&self) -> u64 {
        self.first + self.ends.len() as u64
    }

    /// Returns the stored size of the entries before `entry`, including their headers.
    pub(super) fn bytes_before(&self, entry: u64) -> usize {
        (entry - self.first).checked_sub(1).map_or(0, |previous| self.ends[previous as usize] as usize)
    }

    pub(super) fn entry(&self, entry: u64) -> Bytes {
        self.bytes.slice(self.bytes_before(entry) + ENTRY_HEADER_BYTES..self.bytes_before(entry + 1))
    }
}

/// The place of one block.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Block {
    pub(super) entries: Range<u64>,
    pub(super) bytes: Range<u64>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Index {
    /// The blocks, of which there is at least one. They cover the entries and the data object without gaps.
    pub(super) blocks: Vec<Block>,
    pub(super) metadata: LedgerMetadataFormat,
    pub(super) has_checksums: bool,
}

impl Index {
    pub(super) fn encode(&self, ledger: LedgerId) -> Bytes {
        let metadata = self.metadata.encode_to_vec();
        let mut bytes = Vec::new();
        bytes.put_u32(INDEX_MAGIC);
        bytes.put_u32((INDEX_HEADER_BYTES + metadata.len() + INDEX_ROW_BYTES * self.blocks.len()) as u32);
        bytes.put_u64(self.blocks.last().map_or(0, |last| last.bytes.end));
        bytes.put_u64(HEADER_BYTES as u64);
        bytes.put_u32(self.blocks.len() as u32);
        bytes.put_u32(metadata.len() as u32);
        bytes.put_slice(&metadata);
        for (part, block) in (1..).zip(&self.blocks) {
            bytes.put_u64(block.entries.start);
            bytes.put_u32(part);
            bytes.put_u64(block.bytes.start);
        }
        bytes.extend(index_trailer(ledger, &bytes));
        bytes.into()
    }

    pub(super) fn decode(ledger: LedgerId, bytes: &[u8]) -> Result<Index, Malformed> {
        let (mut header, _) = bytes.split_at_checked(INDEX_HEADER_BYTES).ok_or("the index is truncated")?;
        match header.get_u32() {
            INDEX_MAGIC => {}
            STREAMING_INDEX_MAGIC => return Err("Pulsar's streaming offload format is not supported"),
            _ => return Err("the object is not an index"),
        }
        let (index, trailer) =
            bytes.split_at_checked(header.get_u32() as usize).ok_or("the index is truncated")?;
        if !trailer.is_empty() && trailer != index_trailer(ledger, index) {
            return Err("the index does not match its checksum");
        }
        let data_bytes = header.get_u64();
        let header_bytes = header.get_u64();
        let count = header.get_u32() as usize;
        let metadata_bytes = header.get_u32() as usize;
        if header_bytes != HEADER_BYTES as u64
            || count == 0
            || index.len() != INDEX_HEADER_BYTES + metadata_bytes + INDEX_ROW_BYTES * count
        {
            return Err("the lengths in the index do not agree");
        }
        let (metadata, rows) = index[INDEX_HEADER_BYTES..].split_at(metadata_bytes);
        let metadata =
            LedgerMetadataFormat::decode(metadata).map_err(|_| "the ledger's metadata is malformed")?;
        let last =
            metadata.last_entry_id.and_then(|last| u64::try_from(last).ok()).ok_or("the ledger is empty")?;
        let start = |mut row: &[u8]| (row.get_u64(), (&row[4..]).get_u64());
        let starts = Vec::from_iter(rows.chunks(INDEX_ROW_BYTES).map(start).chain([(last + 1, data_bytes)]));
        let block =
            |pair: &[(u64, u64)]| Block { entries: pair[0].0..pair[1].0, bytes: pair[0].1..pair[1].1 };
        let blocks = Vec::from_iter(starts.windows(2).map(block));
        let is_valid = |block: &Block| {
            let length = block.bytes.end.saturating_sub(block.bytes.start);
            !block.entries.is_empty() && (HEADER_BYTES as u64 + 1..=BLOCK_BYTES_MAX).contains(&length)
        };
        if starts[0] != (0, 0) || !blocks.iter().all(is_valid) {
            return Err("the blocks in the index are out of order");
        }
        Ok(Index { blocks, metadata, has_checksums: !trailer.is_empty() })
    }

    pub(super) fn entries(&self) -> u64 {
        self.blocks.last().map_or(0, |last| last.entries.end)
    }

    /// Returns the number of the block that holds `entry`, which must exist.
    pub(super) fn block_of(&self, entry: u64) -> usize {
        self.blocks.partition_point(|block| block.entries.end <= entry)
    }
}

fn index_trailer(ledger: LedgerId, index: &[u8]) -> Vec<u8> {
    [*CHECKSUM_MAGIC, crc32c_parts(&[&ledger.0.to_be_bytes(), index]).to_be_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use magnetar_common::text::from_hex;
    use proptest::prelude::*;

    use super::*;

    const LEDGER: LedgerId = LedgerId(7);
    /// The index that Apache Pulsar's offloader wrote for a ledger with the entries `aaa` and `bbb`.
    const APACHE_INDEX: &str = "de47de470000004d000000000000009e000000000000008000000001000000190801100118062001\
                                280332070a03623a3110003803480150010000000000000000000000010000000000000000";

    fn block() -> Bytes {
        let mut writer = BlockWriter::new(0, 0);
        writer.push(b"aaa");
        writer.push(b"bbb");
        writer.finish(LEDGER)
    }

    #[test]
    fn the_objects_are_apaches_with_checksums_added() {
        let apache = from_hex(APACHE_INDEX).unwrap();
        let index = Index::decode(LEDGER, &apache).unwrap();
        assert_eq!(
            (&index.blocks[..], index.has_checksums),
            (&[Block { entries: 0..2, bytes: 0..158 }][..], false)
        );
        assert_eq!(Index::decode(LEDGER, &index.encode(LEDGER)), Ok(Index { has_checksums: true, ..index }));
        assert_eq!(
            block()[..28],
            from_hex("fbdbabcb0000000000000080000000000000009e0000000000000000").unwrap()
        );
        assert_eq!(
            block()[128..],
            from_hex("000000030000000000000000616161000000030000000000000001626262").unwrap()
        );
        assert_eq!(Run::of_block(LEDGER, block(), 0..2).unwrap().entry(1), "bbb");
    }

    #[test]
    fn every_changed_bit_every_cut_and_another_ledgers_object_are_errors() {
        let index = Index::decode(LEDGER, &from_hex(APACHE_INDEX).unwrap()).unwrap().encode(LEDGER);
        let is_block =
            |ledger, bytes: &[u8]| Run::of_block(ledger, Bytes::copy_from_slice(bytes), 0..2).is_ok();
        let is_index =
            |ledger, bytes: &[u8]| Index::decode(ledger, bytes).is_ok_and(|index| index.has_checksums);
        for (object, is_valid) in
            [(block(), &is_block as &dyn Fn(LedgerId, &[u8]) -> bool), (index, &is_index)]
        {
            assert!(is_valid(LEDGER, &object) && !is_valid(LedgerId(8), &object));
            for bit in 0..object.len() * 8 {
                let mut changed = object.to_vec();
                changed[bit / 8] ^= 1 << (bit % 8);
                assert!(!is_valid(LEDGER, &changed) && !is_valid(LEDGER, &object[..bit / 8]), "bit {bit}");
            }
        }
    }

    proptest! {
        #[test]
        fn an_index_without_a_checksum_never_causes_a_panic(at in 0..77_usize, byte: u8) {
            let mut bytes = from_hex(APACHE_INDEX).unwrap();
            bytes[at] = byte;
            if let Ok(index) = Index::decode(LEDGER, &bytes) {
                prop_assert!(index.block_of(index.entries() - 1) < index.blocks.len());
            }
        }
    }
}
