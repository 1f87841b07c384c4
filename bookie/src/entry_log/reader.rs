//! Opens a sealed entry log and reads its index. The `extent` module reads the entries.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use magnetar_common::storage::{File, Storage};

use super::format::{FOOTER_BYTES, Footer, FormatError, HEADER_BYTES, Run, SLOT_BYTES, decode_runs};
use super::salvage::{Salvaged, salvage};
use super::tails;
use crate::identity::InstanceId;

/// A sealed entry log that is open for reading. The file stays readable while this value exists, even after
/// it has been deleted.
pub(crate) struct Log {
    pub(crate) id: u64,
    pub(crate) bytes: u64,
    pub(crate) entries: u64,
    pub(super) storage: Arc<dyn Storage>,
    pub(super) path: PathBuf,
    /// The file handle for reads through the page cache.
    pub(super) file: Arc<dyn File>,
    footer: Footer,
    /// File offset of the first slot, which is also the end of the entries.
    slots_at: u64,
    /// File offset of the runs section, which is also the end of the slots.
    pub(super) runs_at: u64,
    /// An in-memory index that replaces the log's slots and runs if those are damaged.
    rebuilt: Option<Salvaged>,
}

/// The reason why an entry log cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Format(#[from] FormatError),
    #[error("the entry log belongs to another bookie, or its id does not match its file name")]
    Foreign,
}

/// The reason why an indexed entry cannot be read. Such an entry must never be reported as absent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unreadable {
    #[error("cannot read entry log: {0}")]
    Io(#[from] io::Error),
    #[error("entry log is damaged at byte {offset}")]
    Damaged { offset: u64 },
}

impl OpenError {
    /// Returns the underlying I/O error, if there is one.
    pub(crate) fn io(&self) -> Option<&io::Error> {
        match self {
            OpenError::Io(error) => Some(error),
            OpenError::Format(_) | OpenError::Foreign => None,
        }
    }
}

impl Log {
    /// Opens the entry log with the given `id`, and returns it with its runs, sorted by ledger id and first
    /// entry id. Blocks on disk I/O.
    pub(crate) fn open(
        storage: &Arc<dyn Storage>,
        path: &Path,
        id: u64,
        instance: InstanceId,
    ) -> Result<(Log, Vec<Run>), OpenError> {
        let file = storage.open_for_long(path)?;
        let bytes = file.len()?;
        // The index stores log ids in 32 bits, which is enough for one log per second for 136 years.
        if bytes < (HEADER_BYTES + FOOTER_BYTES) as u64 || u32::try_from(id).is_err() {
            return Err(FormatError::Damaged.into());
        }
        let footer_at = bytes - FOOTER_BYTES as u64;
        let mut footer = [0; FOOTER_BYTES];
        file.read_exact_at(&mut footer, footer_at)?;
        let footer = Footer::decode(&footer)?;
        if footer.instance != instance || footer.log != id {
            return Err(OpenError::Foreign);
        }
        let slots_at =
            footer.slots_at().filter(|_| footer.runs_at <= footer_at).ok_or(FormatError::Damaged)?;
        let storage = storage.clone();
        let path = path.to_owned();
        let log = Log {
            id,
            bytes,
            entries: footer.entries,
            storage,
            path,
            file,
            footer,
            slots_at,
            runs_at: footer.runs_at,
            rebuilt: None,
        };
        let runs = log.runs()?;
        log.file.expect_random_reads();
        Ok((log, runs))
    }

    /// Opens an entry log whose index is damaged, by rebuilding the index from its entries. The rebuilt index
    /// stays in memory and uses 8 bytes per entry and 40 bytes per run. The returned flag is false if entries
    /// may have been lost. Blocks while the whole log is read.
    pub(crate) fn rebuild(
        storage: &Arc<dyn Storage>,
        path: &Path,
        id: u64,
        instance: InstanceId,
    ) -> Result<(Log, Vec<Run>, bool), OpenError> {
        let salvaged = salvage(storage, path, id, instance)?;
        for range in &salvaged.unreadable {
            tracing::error!(
                log = id,
                ?range,
                "a byte range of an entry log holds no readable entry; skipping it while rebuilding the \
                 index"
            );
        }
        for (range, error) in &salvaged.failed {
            tracing::error!(
                log = id,
                ?range,
                %error,
                "the disk returned an error for a byte range of an entry log; skipping it while rebuilding \
                 the index"
            );
        }
        let file = storage.open_for_long(path)?;
        let bytes = file.len()?;
        let entries = salvaged.slots.len() as u64 - 1;
        let fits = |n: u64| u32::try_from(n).is_ok();
        if !fits(id) || !fits(entries) || !fits(bytes) {
            return Err(FormatError::Damaged.into());
        }
        let runs_at = salvaged.slots.len() as u64 * SLOT_BYTES as u64;
        let runs = salvaged.runs.clone();
        let footer = Footer {
            version: salvaged.version,
            instance,
            log: id,
            runs_at,
            runs: runs.len() as u64,
            entries,
            runs_crc: 0,
        };
        let complete = salvaged.complete;
        let rebuilt = Some(salvaged);
        let storage = storage.clone();
        let path = path.to_owned();
        let log = Log { id, bytes, entries, storage, path, file, footer, slots_at: 0, runs_at, rebuilt };
        Ok((log, runs, complete))
    }

    /// Returns whether the log is an [adopted](super::adopted) journal segment.
    pub(crate) fn is_adopted(&self) -> bool {
        self.footer.is_adopted()
    }

    /// Returns whether each slot is just an offset, and the distance between two slots is the size of an entry.
    pub(crate) fn has_plain_slots(&self) -> bool {
        !self.is_adopted() && !self.footer.has_tails()
    }

    /// Returns the offset in a slot of a sorted log, without validating it.
    pub(crate) fn offset_in(&self, slot: u64) -> u64 {
        if self.footer.has_tails() { tails::offset_in(slot) } else { slot }
    }

    /// Returns the approximate size of the shared tail that belongs to a slot, or 0 if there is none.
    pub(super) fn tail_bytes_in(&self, slot: u64) -> u64 {
        if self.footer.has_tails() { tails::tail_bytes_in(slot) } else { 0 }
    }

    /// Returns whether the index in the log's file is damaged, so that it was rebuilt in memory.
    pub(crate) fn has_rebuilt_index(&self) -> bool {
        self.rebuilt.is_some()
    }

    /// Reads the log's runs, sorted by ledger id and first entry id. Blocks on disk I/O.
    pub(crate) fn runs(&self) -> Result<Vec<Run>, OpenError> {
        if let Some(rebuilt) = &self.rebuilt {
            return Ok(rebuilt.runs.clone());
        }
        let mut section = vec![0; (self.bytes - FOOTER_BYTES as u64 - self.runs_at) as usize];
        self.file.read_exact_at(&mut section, self.runs_at)?;
        let mut runs = decode_runs(&self.footer, &section)?;
        if !self.footer.has_run_bytes() {
            self.measure_runs(&mut runs)?;
        }
        Ok(runs)
    }

    /// Computes the byte length of each run from the slots, because format version 1 does not store it. A
    /// corrupt slot gives a wrong length, which at worst makes compaction run too early or too late.
    fn measure_runs(&self, runs: &mut [Run]) -> io::Result<()> {
        let mut start = HEADER_BYTES as u64;
        for run in runs {
            let end = self.offset(self.slot_of(run.slots_at) + run.count as u32)?;
            let end = end.clamp(start, self.slots_at.min(start + u64::from(u32::MAX)));
            run.bytes = end - start;
            start = end;
        }
        Ok(())
    }

    /// Returns the total length of the log's records, slots and index rows, excluding the fixed overhead that
    /// every log has.
    pub(crate) fn content_bytes(&self) -> u64 {
        self.bytes.saturating_sub((HEADER_BYTES + SLOT_BYTES + FOOTER_BYTES) as u64)
    }

    /// Converts the file offset of a slot, which must come from a validated run, into its slot number.
    pub(crate) fn slot_of(&self, slot_at: u64) -> u32 {
        let slot = slot_at.checked_sub(self.slots_at).map(|bytes| bytes / SLOT_BYTES as u64);
        slot.and_then(|slot| u32::try_from(slot).ok())
            .expect("the runs were validated when the entry log was opened")
    }

    /// Returns the file offset of slot number `slot`.
    pub(crate) fn slot_at(&self, slot: u32) -> u64 {
        self.slots_at + u64::from(slot) * SLOT_BYTES as u64
    }

    /// Reads the offset stored in a slot, without validating it. The offset is the start of an entry's record
    /// or, in the last slot, the end of the entries. The log must have plain slots. Blocks on disk I/O.
    pub(crate) fn offset(&self, slot: u32) -> io::Result<u64> {
        assert!(self.has_plain_slots(), "only plain slots can be read as offsets");
        let mut offset = [0; SLOT_BYTES];
        self.read_slots(&mut offset, self.slot_at(slot))?;
        Ok(u64::from_be_bytes(offset))
    }

    /// Returns the offset at which the entries end: the start of the slots, or the end of the file if the
    /// index was rebuilt.
    pub(super) fn entries_end(&self) -> u64 {
        if self.rebuilt.is_some() { self.bytes } else { self.slots_at }
    }

    /// Advises the kernel to prefetch the slots in this byte range of the file.
    pub(super) fn prefetch_slots(&self, bytes: Range<u64>) {
        // The slots of a rebuilt index are already in memory.
        if self.rebuilt.is_none() {
            self.file.expect_read(bytes);
        }
    }

    /// Fills `slots` with consecutive slots, starting at offset `slot_at`.
    pub(super) fn read_slots(&self, slots: &mut [u8], slot_at: u64) -> io::Result<()> {
        let Some(rebuilt) = &self.rebuilt else { return self.file.read_exact_at(slots, slot_at) };
        let from = usize::try_from(slot_at).unwrap_or(usize::MAX) / SLOT_BYTES;
        let count = slots.len() / SLOT_BYTES;
        let found =
            rebuilt.slots.get(from..from.saturating_add(count)).ok_or(io::ErrorKind::UnexpectedEof)?;
        for (slot, offset) in slots.chunks_exact_mut(SLOT_BYTES).zip(found) {
            slot.copy_from_slice(&offset.to_be_bytes());
        }
        Ok(())
    }
}
