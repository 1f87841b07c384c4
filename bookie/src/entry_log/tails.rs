//! Defines entry log format version 4: a sorted log in which entries share their tails.
//!
//! ```text
//! record   crc32c:u32 | 1:1 len:31 | head | tail_at:u64 | tail_len:u32 | tail_crc32c:u32 | [tail]
//! slot     tail_kib:24 | offset:40
//! ```
//!
//! `len` and the record's checksum cover the head and the pointer. A tail follows the first record that points to it, and
//! does not depend on that record. A slot has the tail's size, so that a read can be bounded before it starts. Only the
//! footer has this version, because the header is written before any tail is known.
//!
//! A run's `bytes` counts a tail for each entry that has it. The live bytes of a log are therefore never too low for a
//! rewrite, whichever ledgers are deleted, and a log never keeps more space than separate copies would.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use magnetar_common::storage::File;
use magnetar_proto_base::checksum::crc32c;

use super::reader::Unreadable;
use crate::body::{Body, Tail, TailId};
use crate::journal::record::BODY_BYTES_MAX;

pub(super) const POINTER_BYTES: usize = 16;

const OFFSET_BITS: u32 = 40;
const KIB: usize = 1 << 10;

/// The place and the checksum of a tail in its log.
#[derive(Clone, Copy, Debug)]
pub(super) struct TailPointer {
    pub(super) offset: u64,
    pub(super) len: u32,
    crc: u32,
}

/// A verified record, whose tail has not been read yet.
pub(super) struct StoredEntry {
    pub(super) head: Bytes,
    pub(super) tail: Option<TailPointer>,
}

impl TailPointer {
    pub(super) fn new(offset: u64, tail: &[u8]) -> Self {
        let len = u32::try_from(tail.len()).expect("the frame limit keeps the length of a tail within a u32");
        TailPointer { offset, len, crc: crc32c(tail) }
    }

    /// Returns the content of a record with this pointer.
    pub(super) fn encode_after(&self, head: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(head.len() + POINTER_BYTES);
        out.put_slice(head);
        out.put_u64(self.offset);
        out.put_u32(self.len);
        out.put_u32(self.crc);
        out
    }
}

impl StoredEntry {
    /// Decodes the content of a record that has a pointer. Returns `None` if it is malformed.
    pub(super) fn with_pointer(mut head: Bytes) -> Option<Self> {
        let pointer_at = head.len().checked_sub(POINTER_BYTES)?;
        let mut encoded = head.split_off(pointer_at);
        let pointer =
            TailPointer { offset: encoded.get_u64(), len: encoded.get_u32(), crc: encoded.get_u32() };
        (pointer.len as usize <= BODY_BYTES_MAX).then_some(StoredEntry { head, tail: Some(pointer) })
    }

    /// Reads and verifies the entry's tail, if it has one. Blocks on disk I/O.
    pub(super) fn complete(self, file: &dyn File, log: u64) -> Result<Body, Unreadable> {
        let Some(TailPointer { offset, len, crc }) = self.tail else { return Ok(Body::from(self.head)) };
        let mut bytes = vec![0; len as usize];
        file.read_exact_at(&mut bytes, offset)?;
        if crc32c(&bytes) != crc {
            return Err(Unreadable::Damaged { offset });
        }
        let tail = Tail { id: TailId::InLog { log, offset }, bytes: Bytes::from(bytes) };
        Ok(Body { head: self.head, tail: Some(Arc::new(tail)) })
    }
}

/// Returns the slot of a record. Without a tail, that is the plain offset.
pub(super) fn encode_slot(offset: u64, tail_bytes: usize) -> u64 {
    assert!(offset >> OFFSET_BITS == 0, "an entry log is far smaller than 1 TiB");
    ((tail_bytes.div_ceil(KIB) as u64) << OFFSET_BITS) | offset
}

/// Returns the offset in a slot, without validating it.
pub(super) fn offset_in(slot: u64) -> u64 {
    slot & ((1 << OFFSET_BITS) - 1)
}

/// Returns the tail's size in a slot, rounded up and without validating it.
pub(super) fn tail_bytes_in(slot: u64) -> u64 {
    ((slot >> OFFSET_BITS) * KIB as u64).min(BODY_BYTES_MAX as u64)
}
