//! Verifies one entry log in a single pass. Each entry is checked against its checksum, and the index is
//! checked against the entries.

use std::io;
use std::ops::Range;

use bytes::Buf;
use magnetar_proto_base::ids::{EntryId, LedgerId};

use super::report::{Finding, FindingKind, Severity, Verified};
use super::store::{LogFile, Store};
use crate::body::Body;
use crate::entry_log::adopted::SegmentScan;
use crate::entry_log::format::{FormatError, SLOT_BYTES};
use crate::entry_log::{Found, Log, OpenError, Run, Scan, ScanItem, Window};

/// The verification of one entry log. Findings are passed to `find` in file order.
pub(super) struct LogCheck<'a> {
    pub(super) store: &'a Store,
    pub(super) file: &'a LogFile,
    pub(super) verified: &'a mut Verified,
    pub(super) find: &'a mut dyn FnMut(Finding),
}

/// An entry that the log's index lists.
#[derive(Clone, Copy)]
struct IndexedEntry {
    id: (LedgerId, EntryId),
    /// File offset of the entry's slot.
    slot_at: u64,
    /// The content of the entry's slot.
    slot: u64,
}

impl LogCheck<'_> {
    pub(super) fn run(mut self) {
        if !self.file.exists {
            self.damage(
                FindingKind::MissingLog,
                "the checkpoint lists this entry log, but the file does not exist; its entries are lost on \
                 this bookie",
            );
            return;
        }
        self.verified.logs += 1;
        if let Err(error) = self.check() {
            let (weight, what) = match &error {
                OpenError::Io(_) => (Severity::CannotTell, FindingKind::Io),
                OpenError::Format(FormatError::Newer { .. }) => (Severity::CannotTell, FindingKind::Foreign),
                OpenError::Format(FormatError::Damaged) => (Severity::Damage, FindingKind::LogIndex),
                OpenError::Foreign => (Severity::Damage, FindingKind::Foreign),
            };
            self.found(Finding::new(weight, what, &self.file.path, error.to_string()));
        }
    }

    pub(super) fn found(&mut self, finding: Finding) {
        self.verified.count(&finding);
        (self.find)(finding);
    }

    fn damage(&mut self, what: FindingKind, detail: impl Into<String>) {
        self.found(Finding::damage(what, &self.file.path, detail));
    }

    fn check(&mut self) -> Result<(), OpenError> {
        let Store { storage, instance, .. } = self.store;
        let LogFile { path, log, .. } = self.file;
        if let Some(scan) = SegmentScan::run(storage, path, *log, *instance)? {
            return self.check_adopted(scan);
        }
        let mut scan = Scan::open(storage, path, *log, *instance)?;
        self.check_header_and_size(scan.header_valid(), scan.file_bytes());
        match self.open_index()? {
            Some((log, runs)) => IndexedCheck::new(self, &scan, log, &runs)?.check(&mut scan)?,
            None => self.check_unindexed(&mut scan)?,
        }
        self.report_failed_reads(scan.take_failed());
        Ok(())
    }

    pub(super) fn check_header_and_size(&mut self, header_valid: bool, file_bytes: u64) {
        self.verified.bytes += file_bytes;
        if !header_valid {
            let finding = Finding::damage(
                FindingKind::LogHeader,
                &self.file.path,
                "the entry log's header is damaged; reads are not affected",
            );
            self.found(finding.at(0, 0).harmless(true));
        }
        if let Some(row) = self.file.row.filter(|row| row.bytes != file_bytes) {
            let detail = format!("the file has {file_bytes} bytes, but the checkpoint records {}", row.bytes);
            self.found(Finding::damage(FindingKind::LogSize, &self.file.path, detail).harmless(true));
        }
    }

    /// Opens the log with its index, or reports that the index cannot be used and returns `None`.
    pub(super) fn open_index(&mut self) -> Result<Option<(Log, Vec<Run>)>, OpenError> {
        match Log::open(&self.store.storage, &self.file.path, self.file.log, self.store.instance) {
            Ok(opened) => Ok(Some(opened)),
            Err(error @ (OpenError::Io(_) | OpenError::Format(FormatError::Damaged))) => {
                let detail = format!("the index cannot be used ({error}); the entry log needs repair");
                self.damage(FindingKind::LogIndex, detail);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    pub(super) fn report_failed_reads(&mut self, failed: Vec<(Range<u64>, io::Error)>) {
        for (range, error) in failed {
            let finding =
                Finding::new(Severity::CannotTell, FindingKind::Io, &self.file.path, error.to_string());
            self.found(finding.at(range.start, range.end - range.start));
        }
    }

    /// Verifies a log that has no usable index. Each unreadable range is described by the entries before and
    /// after it.
    fn check_unindexed(&mut self, scan: &mut Scan) -> io::Result<()> {
        let mut last: Option<Found> = None;
        let mut hole: Option<Range<u64>> = None;
        loop {
            let next = match scan.next()? {
                Some(ScanItem::Unreadable(range)) => {
                    hole = Some(range);
                    continue;
                }
                Some(ScanItem::Entry(found)) => Some(found),
                None => None,
            };
            if let Some(range) = hole.take() {
                let id = |found: &Found| (found.ledger.0, found.entry.0);
                let before = last.as_ref().map(id);
                let after = next.as_ref().map(id);
                let claim = scan.claimed_ids(&range)?.map(|(ledger, entry)| (ledger.0, entry.0));
                let claim = claim.filter(|claim| {
                    before.is_none_or(|before| before < *claim) && after.is_none_or(|after| *claim < after)
                });
                let around = |id: Option<(u64, u64)>| id.map_or("none".into(), |(l, e)| format!("{l}:{e}"));
                let detail = format!(
                    "unreadable bytes (previous entry: {}, next entry: {})",
                    around(before),
                    around(after)
                );
                let what = if claim.is_some() { FindingKind::Entry } else { FindingKind::Stretch };
                let mut finding = Finding::damage(what, &self.file.path, detail);
                if let Some((ledger, entry)) = claim {
                    finding = finding.of(ledger, entry, false);
                }
                self.found(finding.at(range.start, range.end - range.start));
            }
            let Some(found) = next else { break };
            self.verified.entries += 1;
            last = Some(found);
        }
        if !scan.end_known() {
            self.damage(
                FindingKind::LogEnd,
                "the end of the entry log is missing; entries after the last intact entry may have been lost",
            );
        }
        Ok(())
    }
}

/// The verification of an entry log with an intact index, which allows each missing entry to be identified.
struct IndexedCheck<'c, 'a, 'r> {
    check: &'c mut LogCheck<'a>,
    log: Log,
    slots: Window,
    runs: &'r [Run],
    /// The position of the next expected entry: the index of its run, and its index within that run.
    at: (usize, u64),
    /// The slot offset and the body of the previous intact entry.
    last: Option<(u64, Body)>,
    entries_end: u64,
}

impl<'c, 'a, 'r> IndexedCheck<'c, 'a, 'r> {
    fn new(check: &'c mut LogCheck<'a>, scan: &Scan, log: Log, runs: &'r [Run]) -> Result<Self, OpenError> {
        let entries_end = scan.entries_end();
        let mut slot_at = entries_end;
        for run in runs {
            if run.slots_at != slot_at {
                return Err(FormatError::Damaged.into());
            }
            slot_at += run.count * SLOT_BYTES as u64;
        }
        let slots = Window::new(check.store.storage.open(&check.file.path)?)?;
        Ok(IndexedCheck { check, log, slots, runs, at: (0, 0), last: None, entries_end })
    }

    fn slot(&mut self, at: u64) -> io::Result<u64> {
        let bytes = self.slots.peek(at, SLOT_BYTES)?;
        Ok(bytes.map_or(0, |mut bytes| bytes.get_u64()))
    }

    /// Returns the entry that the index lists next.
    fn expected(&mut self) -> io::Result<Option<IndexedEntry>> {
        let Some(run) = self.runs.get(self.at.0) else { return Ok(None) };
        let slot_at = run.slots_at + self.at.1 * SLOT_BYTES as u64;
        let slot = self.slot(slot_at)?;
        Ok(Some(IndexedEntry { id: (run.ledger, EntryId(run.first.0 + self.at.1)), slot_at, slot }))
    }

    fn advance(&mut self) {
        self.at.1 += 1;
        if self.runs[self.at.0].count == self.at.1 {
            self.at = (self.at.0 + 1, 0);
        }
    }

    fn check(mut self, scan: &mut Scan) -> io::Result<()> {
        let mut hole = None;
        loop {
            let found = match scan.next()? {
                Some(ScanItem::Unreadable(range)) => {
                    hole = Some(range);
                    continue;
                }
                Some(ScanItem::Entry(found)) => found,
                None => break,
            };
            self.lost_before(Some((found.ledger, found.entry)), hole.take())?;
            self.check_intact_entry(found)?;
        }
        self.lost_before(None, hole.take())?;
        let end_slot_at = self.entries_end + self.check_entries() * SLOT_BYTES as u64;
        if self.slot(end_slot_at)? != self.entries_end {
            self.wrong_slot(end_slot_at, None)?;
        }
        Ok(())
    }

    fn check_entries(&self) -> u64 {
        self.runs.iter().map(|run| run.count).sum()
    }

    /// Reports as lost the indexed entries that precede `until` and were not found. `hole` is the unreadable
    /// range in which they should be.
    fn lost_before(
        &mut self,
        until: Option<(LedgerId, EntryId)>,
        hole: Option<Range<u64>>,
    ) -> io::Result<()> {
        let mut named = false;
        while let Some(expected) = self.expected()?.filter(|e| until.is_none_or(|until| e.id < until)) {
            named = true;
            self.advance();
            self.last = None;
            let ledger = expected.id.0.0;
            let entry = expected.id.1.0;
            let path = &self.check.file.path;
            let finding = match &hole {
                Some(hole) => {
                    let start = self.log.offset_in(expected.slot);
                    let offset = if hole.contains(&start) { start } else { hole.start };
                    let next = self.slots.peek(expected.slot_at + SLOT_BYTES as u64, SLOT_BYTES)?;
                    let next = self.log.offset_in(next.map_or(0, |mut next| next.get_u64()));
                    let end = if next > offset && next <= hole.end { next } else { hole.end };
                    Finding::damage(FindingKind::Entry, path, "the entry is damaged").at(offset, end - offset)
                }
                None => Finding::damage(
                    FindingKind::Entry,
                    path,
                    "the index lists an entry that is not in the entry log",
                )
                .at(expected.slot_at, SLOT_BYTES as u64),
            };
            self.check.found(finding.of(ledger, entry, true));
        }
        if let Some(hole) = hole.filter(|_| !named) {
            let path = &self.check.file.path;
            let finding = Finding::damage(
                FindingKind::Stretch,
                path,
                "the bytes between two entries do not belong to any entry",
            );
            self.check.found(finding.at(hole.start, hole.end - hole.start).harmless(true));
        }
        Ok(())
    }

    /// Checks an intact entry against the index.
    fn check_intact_entry(&mut self, found: Found) -> io::Result<()> {
        self.check.verified.entries += 1;
        let Some(expected) = self.expected()?.filter(|e| e.id == (found.ledger, found.entry)) else {
            let path = &self.check.file.path;
            let finding = Finding::damage(
                FindingKind::Entry,
                path,
                "the entry is intact, but the index does not list it",
            );
            let bytes = found.end - found.offset;
            self.check.found(finding.at(found.offset, bytes).of(found.ledger.0, found.entry.0, true));
            self.last = None;
            return Ok(());
        };
        self.advance();
        if expected.slot != found.slot() {
            self.wrong_slot(expected.slot_at, Some((expected.id, &found.body)))?;
        }
        self.last = Some((expected.slot_at, found.body));
        Ok(())
    }

    /// Reports a damaged slot. A slot marks the start of its own entry and the end of the previous entry, so
    /// each of the two is reported as lost if it cannot be read.
    fn wrong_slot(&mut self, slot_at: u64, own: Option<((LedgerId, EntryId), &Body)>) -> io::Result<()> {
        let before = self.last.take().filter(|(at, body)| !self.readable(*at, body));
        let own_lost = own.is_some_and(|(_, body)| !self.readable(slot_at, body));
        let slot = |check: &LogCheck<'_>, detail: &str| {
            Finding::damage(FindingKind::Slot, &check.file.path, detail).at(slot_at, SLOT_BYTES as u64)
        };
        let mut named = false;
        if let Some(id) = before.and_then(|(at, _)| self.id_of_slot(at)) {
            let finding = slot(
                self.check,
                "the entry is intact, but the slot that marks its end is damaged, so the entry cannot \
                     be served",
            );
            self.check.found(finding.of(id.0.0, id.1.0, true));
            named = true;
        }
        if let Some((id, _)) = own.filter(|_| own_lost) {
            let finding = slot(
                self.check,
                "the entry is intact, but its slot is damaged, so the entry cannot be served",
            );
            self.check.found(finding.of(id.0.0, id.1.0, true));
            named = true;
        }
        if !named {
            let finding =
                slot(self.check, "a slot is damaged; every entry can still be served").harmless(true);
            self.check.found(finding);
        }
        Ok(())
    }

    /// Returns whether the engine would read `body` through the slot at `slot_at`.
    fn readable(&self, slot_at: u64, body: &Body) -> bool {
        self.log.read(slot_at, 1, 0).is_ok_and(|read| read.first() == Some(&body.clone().into_bytes()))
    }

    fn id_of_slot(&self, slot_at: u64) -> Option<(LedgerId, EntryId)> {
        let run = self.runs.iter().rev().find(|run| run.slots_at <= slot_at)?;
        Some((run.ledger, EntryId(run.first.0 + (slot_at - run.slots_at) / SLOT_BYTES as u64)))
    }
}
