//! Rebuilds the index of an entry log from its entries when its runs, slots or footer are damaged. Bookie
//! startup and the offline tools use this module. Every skipped byte range must be reported, because it may
//! have held an entry.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use magnetar_common::storage::Storage;

use super::adopted::{IntactRecord, SegmentScan, encode_slot};
use super::format::{ADOPTED_VERSION, Run, SHARED_VERSION, VERSION};
use super::reader::OpenError;
use super::scan::{Scan, ScanItem};
use super::writer::IndexBuilder;
use crate::identity::InstanceId;
use crate::journal::record;

/// The index of an entry log, rebuilt from its records.
#[derive(Debug)]
pub(crate) struct Salvaged {
    /// The runs, sorted by ledger id and first entry id. Each run's `slots_at` is a byte offset into `slots`,
    /// as if that list were stored at the start of the file.
    pub(crate) runs: Vec<Run>,
    /// The start offset of each valid record, followed by the end offset of the last record. The range
    /// between two slots holds one valid record, possibly followed by unreadable bytes.
    pub(crate) slots: Vec<u64>,
    /// The byte ranges among the entries that hold no valid record, in ascending order.
    pub(crate) unreadable: Vec<Range<u64>>,
    /// The byte ranges for which the disk returned an I/O error. Each lies within `unreadable` or outside the
    /// entries.
    pub(crate) failed: Vec<(Range<u64>, io::Error)>,
    /// Whether `runs` is known to contain every entry that was written to the log.
    pub(crate) complete: bool,
    /// The format version whose encoding the `slots` have.
    pub(crate) version: u32,
}

/// Scans a whole entry log and rebuilds its index. Damage is reported in the result; a log from another
/// bookie or with a newer format version is an error. Memory use grows with the number of entries (8 bytes
/// each) and runs (40 bytes each). Blocks on disk I/O.
pub(crate) fn salvage(
    storage: &Arc<dyn Storage>,
    path: &Path,
    id: u64,
    instance: InstanceId,
) -> Result<Salvaged, OpenError> {
    if let Some(scan) = SegmentScan::run(storage, path, id, instance)? {
        return Ok(salvage_adopted(scan));
    }
    let mut scan = Scan::open(storage, path, id, instance)?;
    let mut index = IndexBuilder::default();
    let mut version = VERSION;
    let mut unreadable = Vec::new();
    let mut end = 0;
    while let Some(stretch) = scan.next()? {
        let found = match stretch {
            ScanItem::Entry(found) => found,
            ScanItem::Unreadable(range) => {
                unreadable.push(range);
                continue;
            }
        };
        index.add(found.ledger, found.entry, found.slot(), found.body.len() as u64);
        end = found.end;
        if found.body.tail.is_some() {
            version = SHARED_VERSION;
        }
    }
    let IndexBuilder { mut slots, runs } = index;
    let counted = scan.footer().is_none_or(|footer| footer.entries == slots.len() as u64);
    let complete = scan.end_known() && unreadable.is_empty() && counted;
    slots.push(end);
    Ok(Salvaged { runs, slots, unreadable, failed: scan.take_failed(), complete, version })
}

fn salvage_adopted(mut scan: SegmentScan) -> Salvaged {
    let mut index = IndexBuilder::default();
    for IntactRecord { id: (ledger, entry), bytes } in scan.newest_records() {
        index.add(ledger, entry, encode_slot(&bytes), bytes.end - bytes.start - record::HEADER_BYTES as u64);
    }
    let IndexBuilder { mut slots, runs } = index;
    slots.push(0);
    let complete = scan.is_complete();
    Salvaged {
        runs,
        slots,
        unreadable: scan.unreadable,
        failed: scan.window.take_failed(),
        complete,
        version: ADOPTED_VERSION,
    }
}

#[cfg(test)]
mod tests;
