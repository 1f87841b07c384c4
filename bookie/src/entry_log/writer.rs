//! Writes one entry log. A log that has its final file name is sealed, which means that it is durable and
//! immutable.
//!
//! Logs are written with direct I/O in whole chunks. The last chunk is padded, and the padding is truncated
//! before the sync. Buffered writes would accumulate dirty pages that delay journal syncs. The table shows
//! the latency in µs of durable 4 KiB journal writes while logs are written continuously, as measured by
//! `entry_log::measure` (two shared cores, real-time priority, ext4 on a virtio disk):
//!
//! | logs | MB/s | p50 | p99 | p99.9 | max |
//! |---|---|---|---|---|---|
//! | none | 0 | 183 | 656 | 4287 | 19935 |
//! | buffered | 507 | 194 | 3764 | 34062 | 46742 |
//! | direct, 256 KiB | 485 | 371 | 1519 | 17957 | 28454 |
//! | direct, 64 KiB | 307 | 306 | 662 | 20825 | 36802 |
//!
//! The median rises by the time to write one chunk, because the journal may have to wait for that write.
//! Smaller chunks cost a third of the bandwidth, so a flush uses them only when it has time to spare.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use magnetar_common::storage::{ALIGNMENT, AlignedBuffer, File, Storage};
use magnetar_proto_base::checksum::crc32c;
use magnetar_proto_base::ids::{EntryId, LedgerId};

use super::format::{
    ENTRY_HEADER_BYTES, Footer, Run, SHARED_VERSION, SLOT_BYTES, VERSION, encode_header, encode_runs,
    entry_header, file_name, temporary_name,
};
use super::tails::{POINTER_BYTES, TailPointer, encode_slot};
use crate::body::{Body, TailId};
use crate::files::create_direct_replacing;
use crate::identity::InstanceId;

/// Size of one entry log write: large enough to reach the disk's full bandwidth, and small enough not to
/// delay journal syncs for long.
pub(crate) const CHUNK_BYTES: usize = 256 << 10;

const _: () = assert!(CHUNK_BYTES.is_multiple_of(ALIGNMENT));

/// A pacing callback that is called after each chunk with the number of bytes written so far. It may block,
/// and returns the size of the next chunk.
pub(crate) type Pace<'a> = &'a dyn Fn(u64) -> usize;

/// Writes an entry log with id `log` to `dir` and returns its size in bytes. `entries` must be sorted by
/// ledger id and entry id, without duplicates. The log is durable under its final name when this returns.
/// Blocks on disk I/O.
#[cfg(test)]
pub(crate) fn write(
    storage: &Arc<dyn Storage>,
    dir: &Path,
    instance: InstanceId,
    log: u64,
    entries: impl Iterator<Item = (LedgerId, EntryId, impl Into<Body>)>,
) -> io::Result<u64> {
    let mut writer = Writer::create(storage, &dir.join(temporary_name(log)), instance, log)?;
    writer.add_all(entries.map(|(ledger, entry, body)| (ledger, entry, body.into())))?;
    writer.seal(storage, dir)
}

/// An incremental writer of one entry log. Dropping an unfinished writer leaves its temporary file on disk.
pub(crate) struct Writer {
    instance: InstanceId,
    log: u64,
    out: Output,
    index: IndexBuilder,
    /// The shared tails that have been written.
    tails: HashMap<TailId, TailPointer>,
}

impl Writer {
    /// Starts writing the entry log with id `log` at `path`, replacing any existing file. Blocks on disk I/O.
    pub(crate) fn create(
        storage: &Arc<dyn Storage>,
        path: &Path,
        instance: InstanceId,
        log: u64,
    ) -> io::Result<Writer> {
        let mut out = Output::new(create_direct_replacing(&**storage, path)?, 0);
        out.put(&encode_header(instance, log))?;
        Ok(Writer { instance, log, out, index: IndexBuilder::default(), tails: HashMap::new() })
    }

    /// Appends an entry, which must sort after all earlier entries by ledger id and entry id. Blocks on disk
    /// I/O.
    pub(crate) fn add(&mut self, ledger: LedgerId, entry: EntryId, body: &Body) -> io::Result<()> {
        let offset = self.out.position();
        self.index.add(ledger, entry, encode_slot(offset, body.tail_len()), body.len() as u64);
        let Some(tail) = &body.tail else {
            self.out.put(&entry_header(self.log, offset, &body.head, false))?;
            return self.out.put(&body.head);
        };
        let end = offset + (ENTRY_HEADER_BYTES + body.head.len() + POINTER_BYTES) as u64;
        let pointer = *self.tails.entry(tail.id).or_insert_with(|| TailPointer::new(end, &tail.bytes));
        let content = pointer.encode_after(&body.head);
        self.out.put(&entry_header(self.log, offset, &content, true))?;
        self.out.put(&content)?;
        if pointer.offset == end { self.out.put(&tail.bytes) } else { Ok(()) }
    }

    /// Appends each entry with [`add`](Self::add). Blocks on disk I/O.
    pub(crate) fn add_all(
        &mut self,
        mut entries: impl Iterator<Item = (LedgerId, EntryId, Body)>,
    ) -> io::Result<()> {
        entries.try_for_each(|(ledger, entry, body)| self.add(ledger, entry, &body))
    }

    /// Appends each entry with [`add`](Self::add), and calls `pace` whenever a chunk has been written. Blocks
    /// on disk I/O.
    pub(crate) fn add_paced(
        &mut self,
        entries: impl Iterator<Item = (LedgerId, EntryId, Body)>,
        pace: Pace<'_>,
    ) -> io::Result<()> {
        for (ledger, entry, body) in entries {
            let before = self.out.flushed;
            self.add(ledger, entry, &body)?;
            if self.out.flushed > before {
                self.out.chunk_bytes =
                    pace(self.out.flushed).max(self.out.chunk.len()).next_multiple_of(ALIGNMENT);
            }
        }
        Ok(())
    }

    /// Finishes the log, renames it from its [temporary name](temporary_name) in `dir` to its final name, and
    /// returns its size in bytes. The log is durable under the final name when this returns. Blocks on disk
    /// I/O.
    pub(crate) fn seal(self, storage: &Arc<dyn Storage>, dir: &Path) -> io::Result<u64> {
        let log = self.log;
        let bytes = self.finish()?;
        storage.rename(&dir.join(temporary_name(log)), &dir.join(file_name(log)))?;
        storage.sync_dir(dir)?;
        Ok(bytes)
    }

    /// Writes the index and the footer, syncs the file, and returns its size in bytes. Blocks on disk I/O.
    pub(crate) fn finish(self) -> io::Result<u64> {
        let entries_end = self.out.position();
        let version = if self.tails.is_empty() { VERSION } else { SHARED_VERSION };
        self.index.finish(self.out, version, self.instance, self.log, entries_end)
    }
}

/// Collects the slots and runs of an entry log.
#[derive(Default)]
pub(super) struct IndexBuilder {
    pub(super) slots: Vec<u64>,
    /// The runs so far. Each `slots_at` is counted from the first slot, whose file offset is not yet known.
    pub(super) runs: Vec<Run>,
}

impl IndexBuilder {
    /// Adds an entry, which must sort after all earlier entries by ledger id and entry id.
    pub(super) fn add(&mut self, ledger: LedgerId, entry: EntryId, slot: u64, body_bytes: u64) {
        let bytes = ENTRY_HEADER_BYTES as u64 + body_bytes;
        // With shared tails, a small log can have more bytes of one ledger than a run can count.
        let fits = |run: &Run| u32::try_from(run.bytes + bytes).is_ok();
        match self.runs.last_mut() {
            Some(run) if run.ledger == ledger && run.first.0 + run.count == entry.0 && fits(run) => {
                run.count += 1;
                run.bytes += bytes;
            }
            last => {
                assert!(
                    last.is_none_or(|run| (run.ledger, run.last()) < (ledger, entry)),
                    "entries must be added to an entry log in ascending order"
                );
                let slots_at = (self.slots.len() * SLOT_BYTES) as u64;
                self.runs.push(Run { ledger, first: entry, count: 1, slots_at, bytes });
            }
        }
        self.slots.push(slot);
    }

    /// Writes the index and the footer to `out`, syncs the file, and returns its size in bytes. Blocks on disk
    /// I/O.
    pub(super) fn finish(
        self,
        mut out: Output,
        version: u32,
        instance: InstanceId,
        log: u64,
        last_slot: u64,
    ) -> io::Result<u64> {
        let IndexBuilder { mut slots, mut runs } = self;
        let entries = slots.len() as u64;
        let slots_at = out.position();
        debug_assert_eq!(
            runs.iter().map(|run| run.count).sum::<u64>(),
            entries,
            "the runs of an entry log must list every entry that was written"
        );
        slots.push(last_slot);
        for slot in slots {
            out.put(&slot.to_be_bytes())?;
        }
        for run in &mut runs {
            run.slots_at += slots_at;
        }
        let section = encode_runs(&runs);
        let runs_at = out.position();
        let runs_crc = crc32c(&section);
        out.put(&section)?;
        let footer = Footer { version, instance, log, runs_at, runs: runs.len() as u64, entries, runs_crc };
        out.put(&footer.encode())?;
        let bytes = out.position();
        out.finish()?;
        Ok(bytes)
    }
}

/// The buffered output file of an entry log. Every write except the last is one whole chunk, so that offsets
/// stay aligned for direct I/O.
pub(super) struct Output {
    file: Arc<dyn File>,
    flushed: u64,
    /// Size of the next write. Always a multiple of [`ALIGNMENT`], and at least the length of `chunk`.
    chunk_bytes: usize,
    chunk: AlignedBuffer,
}

impl Output {
    /// Creates an output that writes from `offset`, which must be a multiple of [`ALIGNMENT`].
    pub(super) fn new(file: Arc<dyn File>, offset: u64) -> Self {
        Output {
            file,
            flushed: offset,
            chunk_bytes: CHUNK_BYTES,
            chunk: AlignedBuffer::with_capacity(CHUNK_BYTES),
        }
    }

    pub(super) fn position(&self) -> u64 {
        self.flushed + self.chunk.len() as u64
    }

    pub(super) fn put(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while self.chunk.len() + bytes.len() >= self.chunk_bytes {
            let (fitting, rest) = bytes.split_at(self.chunk_bytes - self.chunk.len());
            self.chunk.extend_from_slice(fitting);
            self.flush()?;
            bytes = rest;
        }
        self.chunk.extend_from_slice(bytes);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        assert!(self.chunk.len().is_multiple_of(ALIGNMENT), "an entry log must be written in whole blocks");
        self.file.write_all_at(&self.chunk, self.flushed)?;
        self.flushed += self.chunk.len() as u64;
        self.chunk.clear();
        Ok(())
    }

    /// Writes the last chunk with padding, truncates the file so that the footer ends it, and syncs it.
    fn finish(mut self) -> io::Result<()> {
        let bytes = self.position();
        if !self.chunk.is_empty() {
            self.chunk.pad();
            self.flush()?;
        }
        self.file.truncate(bytes)?;
        self.file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use magnetar_common::storage::{MemoryStorage, Unsynced};

    use super::super::format::{FOOTER_BYTES, HEADER_BYTES, RUN_BYTES};
    use super::super::reader::Log;
    use super::*;
    use crate::testing::{body, instance};

    #[test]
    fn a_log_around_the_size_of_a_chunk_is_durable_to_its_last_byte_and_no_longer() {
        // A log with one entry has two slots: one for the entry and one for the end of the entries.
        let around = HEADER_BYTES + ENTRY_HEADER_BYTES + 2 * SLOT_BYTES + RUN_BYTES + FOOTER_BYTES;
        for total in
            [CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, CHUNK_BYTES + ALIGNMENT, 5 * CHUNK_BYTES / 2]
        {
            let memory = MemoryStorage::new();
            memory.create_dir_all("/d".as_ref()).unwrap();
            let storage: Arc<dyn Storage> = Arc::new(memory.clone());
            let mut stored = body(1, 1).to_vec();
            stored.resize(total - around, 9);
            let entries = [(LedgerId(1), EntryId(1), Bytes::from(stored.clone()))];
            let bytes = write(&storage, "/d".as_ref(), instance(), 1, entries.into_iter()).unwrap();
            assert_eq!(bytes, total as u64);

            let left: Arc<dyn Storage> = Arc::new(memory.crash(Unsynced::Lost));
            let (log, runs) = Log::open(&left, &Path::new("/d").join(file_name(1)), 1, instance()).unwrap();
            assert_eq!(log.bytes, total as u64);
            let slot = runs[0].slot_of(EntryId(1)).unwrap();
            assert_eq!(log.read(slot, 1, 0).unwrap(), [stored]);
        }
    }

    #[test]
    fn a_run_ends_before_its_length_exceeds_32_bits() {
        let mut index = IndexBuilder::default();
        for entry in 0..5 {
            index.add(LedgerId(1), EntryId(entry), entry, 1 << 30);
        }
        assert_eq!(Vec::from_iter(index.runs.iter().map(|run| run.count)), [3, 2]);
    }

    #[test]
    fn a_log_is_the_same_whatever_pieces_it_was_written_in() {
        let storage = crate::testing::memory(&["/logs"]);
        let dir = Path::new("/logs");
        let entries = || {
            (0..60).map(|n| (LedgerId(1), EntryId(n), Body::from(Bytes::from(vec![n as u8; 1 << (n % 20)]))))
        };
        write(&storage, dir, instance(), 1, entries()).unwrap();
        let mut paced = Writer::create(&storage, &dir.join("paced"), instance(), 1).unwrap();
        paced
            .add_paced(entries(), &|written| [ALIGNMENT, 64 << 10, CHUNK_BYTES][written as usize % 3])
            .unwrap();
        paced.finish().unwrap();
        let content = |name: &str| crate::testing::content(&storage, &dir.join(name));
        assert!(content("paced") == content(&file_name(1)));
    }
}
