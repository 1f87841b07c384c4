//! Verifies an entry log that was adopted from the journal. Every record is checked against its checksum, and
//! each slot against the records.

use std::io;
use std::ops::Range;

use bytes::Buf;
use magnetar_proto_base::ids::EntryId;

use super::log_check::LogCheck;
use super::report::{Finding, FindingKind};
use crate::entry_log::adopted::{IntactRecord, SegmentScan, decode_slot};
use crate::entry_log::format::SLOT_BYTES;
use crate::entry_log::{OpenError, Run};

impl LogCheck<'_> {
    pub(super) fn check_adopted(&mut self, mut scan: SegmentScan) -> Result<(), OpenError> {
        self.check_header_and_size(scan.header_valid, scan.window.file_bytes());
        match self.open_index()? {
            Some((_, runs)) => self.check_slots(&mut scan, &runs)?,
            None => self.check_without_index(&scan),
        }
        self.report_failed_reads(scan.window.take_failed());
        Ok(())
    }

    fn check_slots(&mut self, scan: &mut SegmentScan, runs: &[Run]) -> io::Result<()> {
        let newest = scan.newest_records();
        let mut lost: Vec<Range<u64>> = Vec::new();
        for (run, index) in runs.iter().flat_map(|run| (0..run.count).map(move |index| (run, index))) {
            let id = (run.ledger, EntryId(run.first.0 + index));
            let slot_at = run.slots_at + index * SLOT_BYTES as u64;
            let slot = scan.window.peek(slot_at, SLOT_BYTES)?.map_or(0, |mut slot| slot.get_u64());
            let listed = IntactRecord { id, bytes: decode_slot(slot) };
            let found = scan.records.binary_search_by_key(&listed.bytes.start, |record| record.bytes.start);
            let is_intact = newest.binary_search_by_key(&id, |record| record.id).is_ok();
            self.verified.entries += u64::from(is_intact);
            if found.is_ok_and(|at| scan.records[at] == listed) {
                continue;
            }
            let finding = if is_intact {
                let detail = "the entry has an intact record, but its slot does not point to one, so the entry \
                     cannot be served";
                Finding::damage(FindingKind::Slot, &self.file.path, detail).at(slot_at, SLOT_BYTES as u64)
            } else {
                let Range { start, end } = listed.bytes;
                lost.push(start..end);
                Finding::damage(FindingKind::Entry, &self.file.path, "the entry is damaged")
                    .at(start, end - start)
            };
            self.found(finding.of(id.0.0, id.1.0, true));
        }
        for range in &scan.unreadable {
            if !lost.iter().any(|record| range.contains(&record.start)) {
                let detail = "a record that no slot points to is damaged; reads are not affected";
                let finding = Finding::damage(FindingKind::Stretch, &self.file.path, detail);
                self.found(finding.at(range.start, range.end - range.start).harmless(true));
            }
        }
        if !scan.end_known {
            let detail = "the mark after the last journal record is damaged; reads are not affected";
            self.found(Finding::damage(FindingKind::Stretch, &self.file.path, detail).harmless(true));
        }
        Ok(())
    }

    fn check_without_index(&mut self, scan: &SegmentScan) {
        self.verified.entries += scan.newest_records().len() as u64;
        for range in &scan.unreadable {
            let finding =
                Finding::damage(FindingKind::Stretch, &self.file.path, "some records are unreadable");
            self.found(finding.at(range.start, range.end - range.start));
        }
        if !scan.header_valid || !scan.end_known {
            let detail = "the start or the end of the entry log is missing; entries may have been lost there";
            self.found(Finding::damage(FindingKind::LogEnd, &self.file.path, detail));
        }
    }
}
