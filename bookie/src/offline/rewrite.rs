//! Rewrites a damaged entry log from its intact entries. The new log is always a sorted one.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use magnetar_common::storage::Storage;
use magnetar_proto_base::ids::{EntryId, LedgerId};

use super::store::{LogFile, Store};
use crate::body::Body;
use crate::entry_log::adopted::{IntactRecord, SegmentScan};
use crate::entry_log::format::temporary_name;
use crate::entry_log::{Log, OpenError, Scan, ScanItem, Writer};

/// The result of rewriting a damaged entry log.
pub(super) struct RewriteResult {
    /// Number of intact entries.
    pub(super) entries: u64,
    pub(super) written: Option<TemporaryLog>,
}

/// A complete entry log under its temporary name. Its content is durable, but its name is not.
pub(super) struct TemporaryLog {
    pub(super) path: PathBuf,
    pub(super) bytes: u64,
}

/// Counts the intact entries of `source` and, if `write` is set, copies them to a new entry log. The entries
/// in `lost`, which must be sorted, get unreadable placeholder records in the new log. Blocks on disk I/O.
pub(super) fn rewrite(
    store: &Store,
    storage: &Arc<dyn Storage>,
    source: &LogFile,
    lost: &[(u64, u64)],
    write: bool,
) -> io::Result<RewriteResult> {
    let mut intact = IntactEntries::open(store, &source.path, source.log).map_err(into_io)?;
    if !write {
        let entries = intact.by_ref().count() as u64;
        return intact.failed.map_or(Ok(RewriteResult { entries, written: None }), Err);
    }
    let dir = &store.dirs.ledger_dirs[source.dir as usize];
    let path = dir.join(temporary_name(source.log));
    let merged = Merged { intact: intact.by_ref().peekable(), lost: lost.iter().peekable() };
    let mut writer = Writer::create(storage, &path, store.instance, source.log)?;
    writer.add_all(merged)?;
    let bytes = writer.finish()?;
    let entries = intact.entries;
    if let Some(error) = intact.failed {
        return Err(error);
    }
    invalidate_placeholders(store, storage, source.log, &path, lost)?;
    let found = IntactEntries::open(store, &path, source.log).map_err(into_io)?.count() as u64;
    if found != entries {
        return Err(io::Error::other(
            "the rewritten entry log does not contain the entries that were written to it",
        ));
    }
    Ok(RewriteResult { entries, written: Some(TemporaryLog { path, bytes }) })
}

/// Corrupts the checksums of the placeholder records for lost entries, so that the placeholders are never
/// served as real entries.
fn invalidate_placeholders(
    store: &Store,
    storage: &Arc<dyn Storage>,
    log: u64,
    path: &Path,
    lost: &[(u64, u64)],
) -> io::Result<()> {
    if lost.is_empty() {
        return Ok(());
    }
    let (_, runs) = Log::open(storage, path, log, store.instance).map_err(into_io)?;
    let file = storage.open(path)?;
    for (ledger, entry) in lost {
        let slot_at =
            runs.iter().filter(|run| run.ledger.0 == *ledger).find_map(|run| run.slot_of(EntryId(*entry)));
        let mut slot = [0; 8];
        file.read_exact_at(&mut slot, slot_at.expect("the new log has a placeholder for every lost entry"))?;
        let mut checksum = [0; 4];
        let offset = u64::from_be_bytes(slot);
        file.read_exact_at(&mut checksum, offset)?;
        file.write_all_at(&checksum.map(|byte| !byte), offset)?;
    }
    file.sync_data()
}

/// An iterator over the intact entries of a log, in order. It stops at the first I/O error and stores that
/// error.
struct IntactEntries {
    source: Source,
    entries: u64,
    failed: Option<io::Error>,
}

enum Source {
    Sorted(Scan),
    Adopted(SegmentScan, std::vec::IntoIter<IntactRecord>),
}

impl IntactEntries {
    fn open(store: &Store, path: &Path, log: u64) -> Result<Self, OpenError> {
        let source = match SegmentScan::run(&store.storage, path, log, store.instance)? {
            Some(scan) => {
                let records = scan.newest_records().into_iter();
                Source::Adopted(scan, records)
            }
            None => Source::Sorted(Scan::open(&store.storage, path, log, store.instance)?),
        };
        Ok(IntactEntries { source, entries: 0, failed: None })
    }

    fn read_next(&mut self) -> io::Result<Option<(LedgerId, EntryId, Body)>> {
        match &mut self.source {
            Source::Adopted(scan, records) => records
                .next()
                .map(|record| Ok((record.id.0, record.id.1, Body::from(scan.body(&record)?))))
                .transpose(),
            Source::Sorted(scan) => loop {
                match scan.next()? {
                    Some(ScanItem::Entry(found)) => return Ok(Some((found.ledger, found.entry, found.body))),
                    Some(ScanItem::Unreadable(_)) => {}
                    None => return Ok(None),
                }
            },
        }
    }
}

impl Iterator for IntactEntries {
    type Item = (LedgerId, EntryId, Body);

    fn next(&mut self) -> Option<Self::Item> {
        let next = self.read_next().map_err(|error| self.failed = Some(error)).ok().flatten();
        self.entries += u64::from(next.is_some());
        next
    }
}

/// An iterator that merges the intact entries with placeholders for the lost entries, in order.
struct Merged<'a> {
    intact: std::iter::Peekable<&'a mut IntactEntries>,
    lost: std::iter::Peekable<std::slice::Iter<'a, (u64, u64)>>,
}

impl Iterator for Merged<'_> {
    type Item = (LedgerId, EntryId, Body);

    fn next(&mut self) -> Option<Self::Item> {
        let next_whole = self.intact.peek().map(|(ledger, entry, _)| (ledger.0, entry.0));
        match self.lost.peek() {
            Some(lost) if next_whole.is_none_or(|intact| **lost < intact) => {
                let (ledger, entry) = *self.lost.next()?;
                let mut body = BytesMut::with_capacity(24);
                body.put_u64(ledger);
                body.put_u64(entry);
                body.put_i64(EntryId::NONE_ON_WIRE);
                Some((LedgerId(ledger), EntryId(entry), Body::from(body.freeze())))
            }
            // The entry was listed as lost but is intact, so it needs no placeholder.
            Some(lost) if next_whole == Some(**lost) => {
                self.lost.next();
                self.intact.next()
            }
            _ => self.intact.next(),
        }
    }
}

fn into_io(error: OpenError) -> io::Error {
    match error {
        OpenError::Io(error) => error,
        other => io::Error::new(io::ErrorKind::InvalidData, other),
    }
}
