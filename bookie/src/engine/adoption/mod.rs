//! Flushes a generation by adopting its journal segments as entry logs, so that its bytes are written only
//! once. This needs the journal and the ledger directories on one file system.
//!
//! 1. The journal ends its segment after the generation's last record.
//! 2. Each of the generation's segments gets a second name in a ledger directory, and an index is appended.
//! 3. The flush writes its checkpoint, and the journal removes its own names of the segments.
//!
//! A crash before the checkpoint leaves a complete journal and unlisted logs, as with any other flush. The
//! journal never recycles a file that has a second name. Whenever adoption is impossible or not worthwhile,
//! the flush writes a sorted log from the write cache instead.

mod layout;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io;

use magnetar_common::storage::is_full;
use magnetar_proto_base::ids::LedgerId;

use self::layout::{Thresholds, scattered_ledgers, spanned_bytes};
use super::Engine;
use super::disk::OpenLog;
use super::flush::FlushJob;
use crate::cache::Generation;
use crate::checkpoint::LogRow;
use crate::entry_log::adopted::{self, AdoptedEntry, Source};
use crate::entry_log::{OpenError, Run, format};
use crate::error::FatalError;
use crate::journal::{ClosedSegment, Placement, Written, record};

/// The largest segment size at which segments are adopted. Their slots hold offsets of 32 bits.
const SEGMENT_BYTES_MAX: u64 = 1 << 30;

/// The part of the journal that no generation has taken yet, as far as the journal has reported it.
#[derive(Default)]
pub(super) struct Unflushed {
    written: Written,
    /// The sequence number of the last record that a generation has taken.
    taken: u64,
}

impl Unflushed {
    /// Removes and returns what was written up to `sequence`.
    fn take_through(&mut self, sequence: u64) -> Written {
        let Written { entries, closed } = &mut self.written;
        self.taken = sequence;
        Written {
            entries: entries.drain(..entries.partition_point(|entry| entry.sequence <= sequence)).collect(),
            closed: closed.extract_if(.., |segment| segment.end_sequence <= sequence + 1).collect(),
        }
    }
}

impl<T: Send + 'static> Engine<T> {
    /// Makes the journal report its entries if all data directories are on one device. With ledger disks of
    /// their own, adoption would put every entry on the journal's disk.
    pub(super) fn enable_adoption(&self) {
        if self.shares_journal_disk && self.limits.segment_bytes <= SEGMENT_BYTES_MAX {
            self.journal.queue.placements.enable(Thresholds::of(&self.limits).batch_bytes_min);
        }
    }

    /// Returns whether the entries since the last flush are laid out well enough to end their segment.
    pub(super) fn expects_adoption(&self, unflushed: &mut Unflushed) -> bool {
        let placements = &self.journal.queue.placements;
        placements.take(&mut unflushed.written);
        // The last generation's final records may have been written only after it was taken.
        unflushed.take_through(unflushed.taken);
        let entries = &unflushed.written.entries;
        let has_tails = self.lock().cache.active.has_tails();
        // An adoption uses up a segment file, which the journal needs for itself when space is low.
        placements.is_bulk()
            && !has_tails
            && !self.mode.borrow().is_low_on_space()
            && scattered_ledgers(entries, spanned_bytes(entries), Thresholds::of(&self.limits)).is_some()
    }

    /// Adopts the segments of a generation, and adds them to the index. Returns false if the generation must
    /// be written to a sorted log instead. The caller must hold the flush lock. Blocks on disk I/O.
    pub(super) fn adopt(&self, job: &FlushJob, unflushed: &mut Unflushed) -> Result<bool, FatalError> {
        let mut is_written = false;
        if job.ends_segment {
            while self.journal.step() {}
            self.journal.queue.wait_for_segment_end().map_err(|_| FatalError::Stopped)?;
            // The last records are not written yet if the journal waits for space.
            is_written = self.is_durable(job.sequence);
            self.journal.queue.placements.take(&mut unflushed.written);
        }
        let written = unflushed.take_through(job.sequence);
        let thresholds = Thresholds::of(&self.limits);
        let plan = if is_written { Plan::new(&job.generation, written, thresholds) } else { None };
        let Some(plan) = plan else { return Ok(false) };

        let begun = self.metrics.now();
        let sealed = self.seal_segments(job, &plan);
        self.metrics.storage.flush_log.ended(self.metrics.now() - begun, &sealed);
        let logs = match sealed {
            Ok(logs) => logs,
            Err(error) => {
                self.note_failed_adoption(&error);
                return Ok(false);
            }
        };
        for (open, runs) in logs {
            self.metrics.storage.flush_bytes.record(open.log.bytes);
            self.metrics.storage.adopted_bytes.add(open.log.bytes);
            self.index_log(open, &runs);
        }
        self.journal.files.keep_short_spare().map_err(FatalError::journal)?;
        Ok(true)
    }

    /// Turns all segments of the plan into entry logs, or none.
    fn seal_segments(&self, job: &FlushJob, plan: &Plan) -> Result<Vec<(OpenLog, Vec<Run>)>, OpenError> {
        let mut logs: Vec<(OpenLog, Vec<Run>)> = Vec::new();
        for (segment, entries) in &plan.segments {
            let log = if logs.is_empty() { job.log } else { self.lock().take_log_id() };
            let dir = self.dirs.candidates(log).first().copied().unwrap_or(0);
            let entries = entries.iter().map(|placement| plan.entry(&job.generation, placement));
            match self.seal_segment(*segment, log, dir, entries) {
                Ok(sealed) => logs.push(sealed),
                Err(error) => {
                    self.disk.discard_log(log, dir);
                    for (open, _) in &logs {
                        self.disk.discard_log(open.log.id, open.dir as usize);
                    }
                    return Err(error);
                }
            }
        }
        Ok(logs)
    }

    fn seal_segment(
        &self,
        segment: ClosedSegment,
        log: u64,
        dir: usize,
        entries: impl Iterator<Item = AdoptedEntry>,
    ) -> Result<(OpenLog, Vec<Run>), OpenError> {
        let storage = &self.disk.storage;
        let path = self.dirs.path(dir);
        let temporary = path.join(format::temporary_name(log));
        self.journal.files.link(segment.segment, &temporary)?;
        let bytes =
            adopted::seal(storage.open_direct(&temporary)?, segment, self.disk.instance, log, entries)?;
        storage.rename(&temporary, &path.join(format::file_name(log)))?;
        storage.sync_dir(path)?;
        self.check_ledger_dir(dir)?;
        self.disk.open_log(&LogRow { log, dir: dir as u32, bytes })
    }

    /// Stops adopting segments, unless the disk was only full. The sorted log that follows handles a failed
    /// or full disk.
    fn note_failed_adoption(&self, error: &OpenError) {
        use io::ErrorKind::{CrossesDevices, PermissionDenied, Unsupported};
        if error.io().is_some_and(is_full) {
            return;
        }
        self.journal.queue.placements.disable();
        if error
            .io()
            .is_some_and(|error| matches!(error.kind(), CrossesDevices | PermissionDenied | Unsupported))
        {
            tracing::info!(
                %error,
                "journal segments cannot be linked into the ledger directory, so every entry is written twice; \
                 put both directories on one mount of a file system with hard links to avoid that"
            );
        } else {
            tracing::warn!(
                %error,
                "could not turn a journal segment into an entry log; entries are copied to entry logs until \
                 the next start"
            );
        }
    }
}

/// The entries that each segment of a generation contributes.
struct Plan {
    /// Each segment's entries are sorted by ledger id and entry id.
    segments: Vec<(ClosedSegment, Vec<Placement>)>,
    scattered: BTreeSet<LedgerId>,
}

impl Plan {
    /// Returns `None` if the segments are not worth adopting, or if they lack some of the generation's
    /// entries. The journal does not report the entries that were replayed at startup.
    fn new(generation: &Generation, written: Written, thresholds: Thresholds) -> Option<Self> {
        // An adopted log cannot hold an entry with a shared tail, whose record is not complete by itself.
        if generation.has_tails() {
            return None;
        }
        let Written { mut entries, closed } = written;
        entries.retain(|placement| generation.get(placement.ledger, placement.entry).is_some());
        let mut segments = Vec::new();
        for some in entries.chunk_by(|one, next| one.segment == next.segment) {
            segments.push((*closed.iter().find(|closed| closed.segment == some[0].segment)?, Vec::new()));
        }
        let file_bytes = segments.iter().map(|(segment, _)| segment.bytes).sum();
        let scattered = scattered_ledgers(&entries, file_bytes, thresholds)?;

        // The generation holds the last version of an entry that was written several times.
        entries.sort_by_key(|placement| {
            (placement.ledger, placement.entry, std::cmp::Reverse(placement.sequence))
        });
        entries.dedup_by_key(|placement| (placement.ledger, placement.entry));
        if entries.len() as u64 != generation.entries() {
            return None;
        }
        for placement in entries {
            segments.iter_mut().find(|(closed, _)| closed.segment == placement.segment)?.1.push(placement);
        }
        segments.retain(|(_, entries)| !entries.is_empty());
        Some(Plan { segments, scattered })
    }

    fn entry(&self, generation: &Generation, placement: &Placement) -> AdoptedEntry {
        let Placement { ledger, entry, offset, bytes, .. } = *placement;
        let body = generation.get(ledger, entry).expect("a plan holds only entries of its generation");
        assert_eq!(
            (record::HEADER_BYTES + body.len()) as u64,
            bytes,
            "an adopted record must hold the entry that the write cache has"
        );
        let source = if self.scattered.contains(&ledger) {
            Source::Copy(body.clone().into_bytes())
        } else {
            Source::InPlace(offset..offset + bytes)
        };
        AdoptedEntry { ledger, entry, source }
    }
}
