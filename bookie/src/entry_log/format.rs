//! Defines the file format of a sorted entry log. An [adopted](super::adopted) log shares its runs and footer,
//! and a log with shared [tails](super::tails) has further kinds of records and slots.
//!
//! ```text
//! header   magic[8] | version:u32 | instance[16] | log:u64 | crc32c:u32                                    (40 bytes)
//! entries  { crc32c:u32 | len:u32 | body[len] }*            sorted by (ledger, entry); the body starts with both ids
//! slots    { offset:u64 }*                                  the start of each entry's record, in the same order, plus
//!                                                           a final slot with the end of the entries
//! runs     { ledger:u64 | first:u64 | count:u64 | slots:u64 | bytes:u64 }*
//!                                                           consecutive entries of one ledger; `slots` is the file
//!                                                           offset of the run's first slot, and `bytes` is the length
//!                                                           of its entry records. Version 1 has no `bytes`.
//! footer   magic[8] | version:u32 | instance[16] | log:u64 | runs_at:u64 | runs:u64 | entries:u64 | runs_crc32c:u32 |
//!          crc32c:u32                                                                                      (68 bytes)
//! ```
//!
//! Integers are big-endian. An entry's checksum covers the log id, the offset, the length and the body, so an
//! entry read from the wrong offset, from the wrong log or through a corrupt slot never passes as valid. Runs
//! have no gaps, so the checksummed runs alone determine whether an entry is absent; slots are never used for
//! that.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use magnetar_proto_base::checksum::{crc32c, crc32c_parts};
use magnetar_proto_base::ids::{EntryId, LedgerId};

use super::tails::StoredEntry;
use crate::identity::InstanceId;

pub(crate) const HEADER_BYTES: usize = 40;
pub(crate) const ENTRY_HEADER_BYTES: usize = 8;
pub(crate) const SLOT_BYTES: usize = 8;
pub(crate) const RUN_BYTES: usize = 40;
/// Size of one row of the runs section in format version 1.
const RUN_BYTES_V1: usize = 32;
pub(crate) const FOOTER_BYTES: usize = 68;

/// The format version of the sorted logs that this code writes.
pub(crate) const VERSION: u32 = 2;

/// The format version of an adopted journal segment.
pub(crate) const ADOPTED_VERSION: u32 = 3;

/// The format version of a sorted log with shared tails, and the highest version that can be read.
pub(crate) const SHARED_VERSION: u32 = 4;

/// The bit of a record's length field that is set if the record ends with a pointer to a tail.
const HAS_POINTER: u32 = 1 << 31;

const _: () = assert!(magnetar_common::sizes::FRAME_BYTES_MAX < HAS_POINTER as usize);

/// The first format version in which each run stores its length in bytes.
const VERSION_WITH_BYTES: u32 = 2;

const HEADER_MAGIC: [u8; 8] = *b"MAGELOG\n";
const FOOTER_MAGIC: [u8; 8] = *b"MAGEEND\n";

/// Consecutive entries of one ledger in one log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Run {
    pub(crate) ledger: LedgerId,
    pub(crate) first: EntryId,
    /// Number of entries in the run, at least 1 and below 2^32.
    pub(crate) count: u64,
    /// File offset of the first entry's slot.
    pub(crate) slots_at: u64,
    /// Total length of the entries' records including their headers, as if none had a shared tail. It is below 2^32.
    pub(crate) bytes: u64,
}

impl Run {
    /// Returns the id of the last entry in the run.
    pub(crate) fn last(&self) -> EntryId {
        EntryId(self.first.0 + self.count - 1)
    }

    /// Returns the file offset of the slot of `entry`, or `None` if the run does not contain the entry.
    pub(crate) fn slot_of(&self, entry: EntryId) -> Option<u64> {
        let index = entry.0.checked_sub(self.first.0).filter(|index| *index < self.count)?;
        Some(self.slots_at + index * SLOT_BYTES as u64)
    }
}

/// The footer of a sealed entry log, which locates and checksums its index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Footer {
    /// The format version, which determines the layout of the runs section.
    pub(crate) version: u32,
    pub(crate) instance: InstanceId,
    pub(crate) log: u64,
    pub(crate) runs_at: u64,
    pub(crate) runs: u64,
    pub(crate) entries: u64,
    pub(crate) runs_crc: u32,
}

/// The reason why part of an entry log cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    #[error("the entry log is damaged")]
    Damaged,
    #[error("the entry log has format version {version}, which is newer than this program supports")]
    Newer { version: u32 },
}

/// Encodes the file header of an entry log.
pub(crate) fn encode_header(instance: InstanceId, log: u64) -> Bytes {
    let mut out = BytesMut::with_capacity(HEADER_BYTES);
    out.put_slice(&HEADER_MAGIC);
    out.put_u32(VERSION);
    out.put_slice(instance.as_bytes());
    out.put_u64(log);
    out.put_u32(crc32c(&out));
    out.freeze()
}

/// Decodes the file header of an entry log, and returns the instance id and the log id.
pub(crate) fn decode_header(bytes: &[u8]) -> Result<(InstanceId, u64), FormatError> {
    let checked = HEADER_BYTES - 4;
    if bytes.len() != HEADER_BYTES
        || bytes[..8] != HEADER_MAGIC
        || crc32c(&bytes[..checked]) != (&bytes[checked..]).get_u32()
    {
        return Err(FormatError::Damaged);
    }
    let mut rest = &bytes[8..checked];
    let version = rest.get_u32();
    if version > VERSION {
        return Err(FormatError::Newer { version });
    }
    let mut instance = [0; 16];
    rest.copy_to_slice(&mut instance);
    Ok((InstanceId::from_bytes(instance), rest.get_u64()))
}

/// Returns the record header (checksum and length) of an entry that is written at `offset` in entry log
/// `log`.
pub(super) fn entry_header(
    log: u64,
    offset: u64,
    body: &[u8],
    has_pointer: bool,
) -> [u8; ENTRY_HEADER_BYTES] {
    let len =
        u32::try_from(body.len()).expect("the frame limit keeps the length of an entry body within a u32");
    let len = if has_pointer { len | HAS_POINTER } else { len };
    let mut out = [0; ENTRY_HEADER_BYTES];
    out[..4].copy_from_slice(&entry_crc(log, offset, len, body).to_be_bytes());
    out[4..].copy_from_slice(&len.to_be_bytes());
    out
}

/// Returns the number of bytes after a record's header, according to its length field.
pub(super) fn content_len(length_field: u32) -> usize {
    (length_field & !HAS_POINTER) as usize
}

/// Verifies and decodes an entry record that was read at `offset` in entry log `log`.
pub(super) fn decode_entry(log: u64, offset: u64, record: &Bytes) -> Result<StoredEntry, FormatError> {
    if record.len() < ENTRY_HEADER_BYTES {
        return Err(FormatError::Damaged);
    }
    let crc = (&record[..4]).get_u32();
    let len = (&record[4..]).get_u32();
    let end = ENTRY_HEADER_BYTES.saturating_add(content_len(len));
    if record.len() < end {
        return Err(FormatError::Damaged);
    }
    let body = record.slice(ENTRY_HEADER_BYTES..end);
    if entry_crc(log, offset, len, &body) != crc {
        return Err(FormatError::Damaged);
    }
    if len & HAS_POINTER == 0 {
        return Ok(StoredEntry { head: body, tail: None });
    }
    StoredEntry::with_pointer(body).ok_or(FormatError::Damaged)
}

fn entry_crc(log: u64, offset: u64, len: u32, body: &[u8]) -> u32 {
    crc32c_parts(&[&log.to_be_bytes(), &offset.to_be_bytes(), &len.to_be_bytes(), body])
}

/// Encodes the runs section of an entry log.
pub(crate) fn encode_runs(runs: &[Run]) -> Bytes {
    let mut out = BytesMut::with_capacity(runs.len() * RUN_BYTES);
    for run in runs {
        out.put_u64(run.ledger.0);
        out.put_u64(run.first.0);
        out.put_u64(run.count);
        out.put_u64(run.slots_at);
        out.put_u64(run.bytes);
    }
    out.freeze()
}

/// Decodes and validates the runs section that `footer` describes. In a version 1 log, the `bytes` of every
/// run is 0.
pub(crate) fn decode_runs(footer: &Footer, mut section: &[u8]) -> Result<Vec<Run>, FormatError> {
    let row = if footer.has_run_bytes() { RUN_BYTES } else { RUN_BYTES_V1 };
    if footer.runs.checked_mul(row as u64) != Some(section.len() as u64) || crc32c(section) != footer.runs_crc
    {
        return Err(FormatError::Damaged);
    }
    let mut runs = Vec::with_capacity(section.len() / row);
    while section.has_remaining() {
        runs.push(Run {
            ledger: LedgerId(section.get_u64()),
            first: EntryId(section.get_u64()),
            count: section.get_u64(),
            slots_at: section.get_u64(),
            bytes: if footer.has_run_bytes() { section.get_u64() } else { 0 },
        });
    }
    if runs_are_valid(footer, &runs) { Ok(runs) } else { Err(FormatError::Damaged) }
}

/// Returns whether the runs meet the requirements of the engine's index: they are sorted and disjoint, their
/// slots and records are contiguous, and every number fits the index's integer types.
fn runs_are_valid(footer: &Footer, runs: &[Run]) -> bool {
    let Some(slots_at) = footer.slots_at() else { return false };
    let fits = |run: &Run| {
        (1..=u64::from(u32::MAX)).contains(&run.count)
            && run.bytes <= u64::from(u32::MAX)
            && run.first.0.checked_add(run.count).is_some()
    };
    if footer.entries > u64::from(u32::MAX) || !runs.iter().all(fits) {
        return false;
    }
    let sorted = runs.is_sorted_by(|a, b| (a.ledger, a.last()) < (b.ledger, b.first));
    let mut entries = 0u64;
    let mut bytes = HEADER_BYTES as u64;
    for run in runs {
        if run.slots_at != slots_at + entries * SLOT_BYTES as u64 {
            return false;
        }
        entries = entries.saturating_add(run.count);
        bytes = bytes.saturating_add(run.bytes);
    }
    let fills_log = if footer.is_adopted() {
        bytes <= slots_at
    } else {
        bytes == slots_at || !footer.has_run_bytes() || footer.has_tails()
    };
    sorted && entries == footer.entries && fills_log
}

impl Footer {
    /// Returns the offset of the first slot, which is also the end of the entries. Returns `None` if the
    /// footer's fields are inconsistent.
    pub(crate) fn slots_at(&self) -> Option<u64> {
        let slots = self.entries.checked_add(1)?.checked_mul(SLOT_BYTES as u64)?;
        self.runs_at.checked_sub(slots).filter(|at| *at >= HEADER_BYTES as u64)
    }

    /// Returns whether this format version stores the byte length of each run.
    pub(crate) fn has_run_bytes(&self) -> bool {
        self.version >= VERSION_WITH_BYTES
    }

    pub(crate) fn is_adopted(&self) -> bool {
        self.version == ADOPTED_VERSION
    }

    pub(crate) fn has_tails(&self) -> bool {
        self.version == SHARED_VERSION
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(FOOTER_BYTES);
        out.put_slice(&FOOTER_MAGIC);
        out.put_u32(self.version);
        out.put_slice(self.instance.as_bytes());
        out.put_u64(self.log);
        out.put_u64(self.runs_at);
        out.put_u64(self.runs);
        out.put_u64(self.entries);
        out.put_u32(self.runs_crc);
        out.put_u32(crc32c(&out));
        out.freeze()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Footer, FormatError> {
        let checked = FOOTER_BYTES - 4;
        if bytes.len() != FOOTER_BYTES || bytes[..8] != FOOTER_MAGIC {
            return Err(FormatError::Damaged);
        }
        if crc32c(&bytes[..checked]) != (&bytes[checked..]).get_u32() {
            return Err(FormatError::Damaged);
        }
        let mut rest = &bytes[8..checked];
        let version = rest.get_u32();
        if version > SHARED_VERSION {
            return Err(FormatError::Newer { version });
        }
        let mut instance = [0; 16];
        rest.copy_to_slice(&mut instance);
        Ok(Footer {
            version,
            instance: InstanceId::from_bytes(instance),
            log: rest.get_u64(),
            runs_at: rest.get_u64(),
            runs: rest.get_u64(),
            entries: rest.get_u64(),
            runs_crc: rest.get_u32(),
        })
    }
}

/// Returns the file name of a sealed entry log.
pub(crate) fn file_name(log: u64) -> String {
    format!("{log:016x}.elog")
}

/// Parses the log id from a name produced by [`file_name`].
pub(crate) fn parse_file_name(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".elog")?;
    (digits.len() == 16).then(|| u64::from_str_radix(digits, 16).ok()).flatten()
}

/// Returns the file name that an entry log has while it is being written. Such a file remains only after a
/// crash.
pub(crate) fn temporary_name(log: u64) -> String {
    format!("{log:016x}.elog.tmp")
}

/// Returns whether `name` was produced by [`temporary_name`].
pub(crate) fn is_temporary_name(name: &str) -> bool {
    name.strip_suffix(".tmp").is_some_and(|rest| parse_file_name(rest).is_some())
}
