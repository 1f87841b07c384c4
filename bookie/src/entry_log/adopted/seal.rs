//! Appends an index to a closed journal segment.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use magnetar_common::storage::{File, align_up};
use magnetar_proto_base::ids::{EntryId, LedgerId};

use super::{COPY_SEQUENCE, encode_end, encode_slot};
use crate::entry_log::format::ADOPTED_VERSION;
use crate::entry_log::writer::{IndexBuilder, Output};
use crate::identity::InstanceId;
use crate::journal::ClosedSegment;
use crate::journal::record::{self, Record, RecordPosition};

/// An entry of a segment that is being adopted.
pub(crate) struct AdoptedEntry {
    pub(crate) ledger: LedgerId,
    pub(crate) entry: EntryId,
    pub(crate) source: Source,
}

/// The record from which an entry of an adopted segment is read.
pub(crate) enum Source {
    /// The byte range of the record that the journal wrote.
    InPlace(Range<u64>),
    /// The entry's body, which is written again next to its ledger's other entries.
    Copy(Bytes),
}

/// Turns `file`, which holds `segment`, into the entry log with id `log`, and returns its size in bytes.
/// `entries` must be sorted by ledger id and entry id, without duplicates. The file's content is durable when
/// this returns. No block of the segment is written, so the journal can replay it whatever happens here.
/// Blocks on disk I/O.
pub(crate) fn seal(
    file: Arc<dyn File>,
    segment: ClosedSegment,
    instance: InstanceId,
    log: u64,
    entries: impl Iterator<Item = AdoptedEntry>,
) -> io::Result<u64> {
    let mut out = Output::new(file, align_up(segment.bytes));
    out.put(&encode_end(segment.segment, segment.end_sequence))?;
    let mut index = IndexBuilder::default();
    let mut encoded = Vec::new();
    for AdoptedEntry { ledger, entry, source } in entries {
        let record = match source {
            Source::InPlace(record) => {
                assert!(record.end <= segment.bytes, "an adopted entry must lie within its segment");
                record
            }
            Source::Copy(body) => {
                let position =
                    RecordPosition { segment: segment.segment, sequence: COPY_SEQUENCE, batch_offset: 0 };
                encoded.clear();
                Record::Entry(body).encode(position, |part| encoded.extend_from_slice(part));
                let start = out.position();
                out.put(&encoded)?;
                start..out.position()
            }
        };
        let body_bytes = record.end - record.start - record::HEADER_BYTES as u64;
        index.add(ledger, entry, encode_slot(&record), body_bytes);
    }
    index.finish(out, ADOPTED_VERSION, instance, log, 0)
}
