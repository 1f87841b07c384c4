//! Scans an entry log from start to end without trusting its index. This is possible because each record's
//! checksum covers the log id and the record's offset, length and body. Bytes between two valid records are
//! reported as unreadable. The index and the footer only speed up the search for the next valid record.
//!
//! Index rebuilding and the offline tools use this module. A scan must never return a record with a wrong
//! checksum, and must never skip a byte without reporting it.
//!
//! Bytes inside an entry body could be mistaken for a record only if the enclosing record is damaged and the
//! client knew the log id and the offset in advance.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Buf;
use magnetar_common::storage::{File, Storage};
use magnetar_proto_base::ids::{EntryId, LedgerId};

use super::format::{
    ENTRY_HEADER_BYTES, FOOTER_BYTES, Footer, FormatError, HEADER_BYTES, SLOT_BYTES, content_len,
    decode_entry, decode_header,
};
use super::reader::OpenError;
use super::tails;
use super::window::Window;
use crate::body::Body;
use crate::identity::InstanceId;
use crate::journal::record::BODY_BYTES_MAX;

/// Minimum size of an entry body, which starts with the ledger id and the entry id.
const BODY_BYTES_MIN: usize = 16;

/// Maximum body sizes for the successive searches for the next record when no slot points to it. Garbage
/// nearly always decodes to a large length, so searching for short records first avoids most checksum work.
const RESYNC_BODY_BYTES: [usize; 2] = [1 << 20, BODY_BYTES_MAX];

/// Maximum number of bytes that one scan may checksum while searching for records, so that a log full of
/// garbage does not take hours to scan.
const RESYNC_BUDGET_BYTES: u64 = 4 << 30;

/// The next item found by a scan of an entry log.
#[derive(Debug)]
pub(crate) enum ScanItem {
    Entry(Found),
    /// A non-empty byte range that holds no valid record.
    Unreadable(Range<u64>),
}

/// An entry with a valid checksum, found by a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Found {
    pub(crate) ledger: LedgerId,
    pub(crate) entry: EntryId,
    /// File offset of the entry's record.
    pub(crate) offset: u64,
    /// File offset at which the record ends, including a tail that is stored with it.
    pub(crate) end: u64,
    pub(crate) body: Body,
}

impl Found {
    /// Returns the slot that an intact index has for the entry.
    pub(crate) fn slot(&self) -> u64 {
        tails::encode_slot(self.offset, self.body.tail_len())
    }

    fn id(&self) -> (LedgerId, EntryId) {
        (self.ledger, self.entry)
    }
}

/// A sequential scan of an entry log that verifies every record and does not rely on the log's index.
pub(crate) struct Scan {
    log: u64,
    window: Window,
    /// The file from which shared tails are read, so that they do not move the window.
    file: Arc<dyn File>,
    /// Whether the footer or an intact record has shown that the log has shared tails.
    has_tails: bool,
    header_valid: bool,
    footer: Option<Footer>,
    /// The record offsets stored in the slots, sorted but not validated. Loaded on first use.
    slots: Option<Vec<u64>>,
    offset: u64,
    last: Option<(LedgerId, EntryId)>,
    budget: u64,
    end_known: bool,
}

impl Scan {
    /// Starts a scan at the first entry. Fails if an intact header or footer shows that the log belongs to
    /// another bookie or has a newer format version. Damage is not an error. Blocks on disk I/O.
    pub(crate) fn open(
        storage: &Arc<dyn Storage>,
        path: &Path,
        log: u64,
        instance: InstanceId,
    ) -> Result<Scan, OpenError> {
        let file = storage.open(path)?;
        let mut window = Window::new(file.clone())?;
        let checked = |found: Result<(InstanceId, u64), FormatError>| match found {
            Ok(owner) if owner != (instance, log) => Err(OpenError::Foreign),
            Ok(_) => Ok(true),
            Err(FormatError::Damaged) => Ok(false),
            Err(newer) => Err(newer.into()),
        };
        let bytes = window.file_bytes();
        let footer = match bytes.checked_sub(FOOTER_BYTES as u64) {
            Some(at) => Footer::decode(&window.view(at, FOOTER_BYTES)?.unwrap_or_default()),
            None => Err(FormatError::Damaged),
        };
        checked(footer.map(|footer| (footer.instance, footer.log)))?;
        let header = window.view(0, HEADER_BYTES)?.unwrap_or_default();
        let header_valid = checked(decode_header(&header))?;
        Ok(Scan {
            log,
            window,
            file,
            has_tails: footer.is_ok_and(|footer| footer.has_tails()),
            header_valid,
            // A footer with inconsistent fields is ignored.
            footer: footer.ok().filter(|footer| footer.slots_at().is_some()),
            slots: None,
            offset: HEADER_BYTES as u64,
            last: None,
            budget: RESYNC_BUDGET_BYTES,
            end_known: false,
        })
    }

    pub(crate) fn header_valid(&self) -> bool {
        self.header_valid
    }

    /// Returns the log's footer, if it is valid.
    pub(crate) fn footer(&self) -> Option<&Footer> {
        self.footer.as_ref()
    }

    pub(crate) fn file_bytes(&self) -> u64 {
        self.window.file_bytes()
    }

    /// Returns the offset at which the entries end according to the footer, or the file size if there is no
    /// valid footer.
    pub(crate) fn entries_end(&self) -> u64 {
        self.limit()
    }

    /// Returns the unverified ledger id and entry id of a damaged record, if the record's length field
    /// matches the unreadable `range` exactly.
    pub(crate) fn claimed_ids(&mut self, range: &Range<u64>) -> io::Result<Option<(LedgerId, EntryId)>> {
        if self.claimed_end(range.start)? != Some(range.end) {
            return Ok(None);
        }
        let ids = self.window.peek(range.start + ENTRY_HEADER_BYTES as u64, BODY_BYTES_MIN)?;
        Ok(ids.map(|mut ids| (LedgerId(ids.get_u64()), EntryId(ids.get_u64()))))
    }

    /// Returns whether the scan ended exactly at the end of the entries, as given by the footer or the slots.
    /// If not, the log is truncated or its index is too damaged to confirm the end.
    pub(crate) fn end_known(&self) -> bool {
        self.end_known
    }

    /// Returns the byte ranges for which the disk has returned I/O errors since the last call. The scan also
    /// reports their entries as unreadable.
    pub(crate) fn take_failed(&mut self) -> Vec<(Range<u64>, io::Error)> {
        self.window.take_failed()
    }

    /// Returns the next entry or unreadable byte range in file order, or `None` at the end of the entries.
    /// Blocks on disk I/O.
    pub(crate) fn next(&mut self) -> io::Result<Option<ScanItem>> {
        if self.at_end(self.offset)? {
            self.end_known = true;
            return Ok(None);
        }
        if self.offset >= self.limit() {
            return Ok(None);
        }
        if let Some(found) = self.record_at(self.offset, BODY_BYTES_MAX)? {
            self.offset = found.end;
            self.last = Some(found.id());
            return Ok(Some(ScanItem::Entry(found)));
        }
        let from = self.offset;
        self.offset = self.resync()?;
        assert!(self.offset > from, "a scan must advance past an unreadable record");
        Ok(Some(ScanItem::Unreadable(from..self.offset)))
    }

    /// Returns the offset beyond which no record can extend.
    fn limit(&self) -> u64 {
        self.footer.as_ref().and_then(Footer::slots_at).unwrap_or_else(|| self.window.file_bytes())
    }

    /// Returns whether the entries end at `offset`, according to the footer or, without a footer, because the
    /// slots start there.
    fn at_end(&mut self, offset: u64) -> io::Result<bool> {
        if self.footer.is_some() {
            return Ok(offset == self.limit());
        }
        self.slots_begin_at(offset)
    }

    /// Returns whether the slots section starts at `offset`. That section is an ascending list of offsets
    /// that starts with the end of the header and ends with `offset` itself, a pattern that occurs nowhere
    /// else in a log.
    fn slots_begin_at(&mut self, offset: u64) -> io::Result<bool> {
        let mut previous = 0;
        let mut at = offset;
        while let Some(mut slot) = self.window.peek(at, SLOT_BYTES)? {
            let slot = slot.get_u64();
            let slot = self.offset_in(slot);
            let first_sound = at > offset || slot == HEADER_BYTES as u64;
            if !first_sound || slot <= previous || slot > offset {
                return Ok(false);
            }
            if slot == offset {
                return Ok(true);
            }
            previous = slot;
            at += SLOT_BYTES as u64;
        }
        Ok(false)
    }

    fn offset_in(&self, slot: u64) -> u64 {
        if self.has_tails { tails::offset_in(slot) } else { slot }
    }

    /// Returns the record at `offset` if it and its shared tail are valid, and it sorts after the previous record.
    fn record_at(&mut self, offset: u64, body_bytes_max: usize) -> io::Result<Option<Found>> {
        let limit = self.limit();
        let Some(head) = self.window.peek(offset, ENTRY_HEADER_BYTES + BODY_BYTES_MIN)? else {
            return Ok(None);
        };
        let len = content_len((&head[4..]).get_u32());
        let end = offset + (ENTRY_HEADER_BYTES + len) as u64;
        if !(BODY_BYTES_MIN..=body_bytes_max).contains(&len) || end > limit {
            return Ok(None);
        }
        let mut ids = &head[ENTRY_HEADER_BYTES..];
        let id = (LedgerId(ids.get_u64()), EntryId(ids.get_u64()));
        if self.last.is_some_and(|last| last >= id) {
            return Ok(None);
        }
        let Some(record) = self.window.view(offset, ENTRY_HEADER_BYTES + len)? else { return Ok(None) };
        let Ok(stored) = decode_entry(self.log, offset, &record) else { return Ok(None) };
        self.has_tails |= stored.tail.is_some();
        let end = end + stored.tail.filter(|tail| tail.offset == end).map_or(0, |tail| u64::from(tail.len));
        let body = stored.complete(&*self.file, self.log).ok();
        Ok(body.map(|body| Found { ledger: id.0, entry: id.1, offset, end, body }))
    }

    /// Returns the offset of the next valid record after the unreadable record at the current offset, or the
    /// end of the entries if there is none.
    fn resync(&mut self) -> io::Result<u64> {
        let from = self.offset;
        let (mut bound, by_slot) = self.next_by_slots(from)?;
        if by_slot && self.claimed_end(from)? == Some(bound) {
            return Ok(bound);
        }
        for body_bytes_max in RESYNC_BODY_BYTES {
            bound = self.search(from + 1..bound, body_bytes_max)?;
        }
        Ok(bound)
    }

    /// Returns the first offset after `from` at which a slot points to a valid record, and whether that is
    /// the very next slot. Returns the end of the entries if there is no such slot.
    fn next_by_slots(&mut self, from: u64) -> io::Result<(u64, bool)> {
        let limit = self.limit();
        if self.slots.is_none() {
            self.slots = Some(self.read_slots()?);
        }
        let first = self.slots().partition_point(|slot| *slot <= from);
        let mut at = first;
        while let Some(slot) = self.slots().get(at).copied().filter(|slot| *slot <= limit) {
            if slot == limit || self.record_at(slot, BODY_BYTES_MAX)?.is_some() {
                return Ok((slot, at == first));
            }
            at += 1;
        }
        Ok((limit, false))
    }

    fn slots(&self) -> &[u64] {
        self.slots.as_deref().unwrap_or_default()
    }

    /// Reads all slots and returns them sorted. The list is empty if there is no valid footer to locate them.
    fn read_slots(&mut self) -> io::Result<Vec<u64>> {
        let Some(footer) = self.footer else { return Ok(Vec::new()) };
        let mut at = self.limit();
        let mut slots = Vec::new();
        while at < footer.runs_at {
            let Some(mut slot) = self.window.peek(at, SLOT_BYTES)? else { break };
            let slot = slot.get_u64();
            slots.push(self.offset_in(slot));
            at += SLOT_BYTES as u64;
        }
        slots.sort_unstable();
        slots.dedup();
        Ok(slots)
    }

    /// Returns the end offset of the damaged record at `offset`, according to its unverified length field.
    fn claimed_end(&mut self, offset: u64) -> io::Result<Option<u64>> {
        let head = self.window.peek(offset, ENTRY_HEADER_BYTES)?;
        Ok(head.map(|head| offset + (ENTRY_HEADER_BYTES + content_len((&head[4..]).get_u32())) as u64))
    }

    /// Returns the first offset in `range` at which either the slots section or a valid record with a body of
    /// at most `body_bytes_max` starts. Returns the end of the range if there is none.
    fn search(&mut self, range: Range<u64>, body_bytes_max: usize) -> io::Result<u64> {
        for offset in range.clone() {
            let Some(mut head) = self.window.peek(offset, ENTRY_HEADER_BYTES)? else { break };
            let word = head.get_u64();
            // The second half of the word is the length field.
            let len = content_len(word as u32);
            if (BODY_BYTES_MIN..=body_bytes_max).contains(&len) {
                if self.budget < len as u64 {
                    break;
                }
                self.budget -= len as u64;
                if self.record_at(offset, body_bytes_max)?.is_some() {
                    return Ok(offset);
                }
            }
            let may_be_slots = self.footer.is_none() && self.offset_in(word) == HEADER_BYTES as u64;
            if may_be_slots && self.slots_begin_at(offset)? {
                return Ok(offset);
            }
        }
        Ok(range.end)
    }
}
