//! Walks the journal from start to end, continuing past damage, and reports every valid record, every hole
//! between records, and the end of the journal. Startup replay and the offline tools both use this module, so
//! they agree on what counts as damage.
//!
//! These rules determine where a segment ends:
//! - The next segment's header holds its first sequence number, and this segment's records end just before
//!   that number.
//! - In the last segment, an unreadable record ends the journal. It is a torn tail, which was never durable
//!   and so never acknowledged. The exception is when a later valid record was written *after the unreadable
//!   record had become durable*, which proves corruption.
//! - Zeros up to the next multiple of 4096 bytes are padding between batches.
//! - A record whose shared tail is in an unreadable record counts as unreadable too.
//! - Missing or unreadable records that the checkpoint covers are not data loss.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use magnetar_common::storage::{ALIGNMENT, AlignedBuffer, File, Storage};

use super::reader::Reader;
use super::record::{self, BODY_BYTES_MAX, Header, Record, RecordPosition, Unreadable};
use super::segment::{HEADER_BYTES, HeaderError, SegmentHeader, file_name, parse_file_name, parse_free_name};
use super::tails::ReadTails;
use crate::identity::InstanceId;

/// The journal position, taken from the checkpoint, at which replay starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReplayFrom {
    /// The id of the oldest segment that is still needed. `None` if there is no checkpoint; the journal is
    /// then either absent or starts at segment 1.
    pub(crate) floor: Option<u64>,
    /// The sequence number of the last record that the checkpoint covers.
    pub(crate) sequence: u64,
}

/// A segment file or a free file in the journal directory.
#[derive(Clone, Debug)]
pub(crate) struct SegmentFile {
    /// The segment id, or the file number if this is a free file.
    pub(crate) id: u64,
    /// Whether the file has the name of a free file.
    pub(crate) is_free: bool,
    pub(crate) path: PathBuf,
    pub(crate) bytes: u64,
}

/// The status of a journal file, as determined from its name and header.
pub(crate) enum SegmentStatus {
    /// The segment is in use. `first` is its first sequence number, taken from the header or, if the header
    /// is damaged, from the first valid record.
    Live {
        first: u64,
        header_valid: bool,
    },
    /// The segment is below the checkpoint's floor, so none of its records is needed.
    BelowFloor,
    /// The segment's header never became durable, and the file holds no record.
    NeverBegun,
    /// The file is waiting to be recycled, or was preallocated for a segment that has not been started.
    Free,
    Foreign,
    Newer {
        version: u32,
    },
}

/// A range of missing or unreadable records within a segment.
pub(crate) struct Hole {
    pub(crate) offset: u64,
    /// The file offset at which reading resumes.
    pub(crate) end: u64,
    /// The first and last missing sequence numbers.
    pub(crate) missing: (u64, u64),
    /// Whether the checkpoint covers all the missing records.
    pub(crate) covered: bool,
    /// The damaged bytes, if exactly one record is missing.
    pub(crate) damaged: Option<Bytes>,
    /// Whether the hole is a single intact record of a type that this program does not support.
    pub(crate) unknown: bool,
}

/// An event reported during a walk of the journal.
pub(crate) enum WalkEvent {
    Segment(SegmentStatus),
    Record {
        place: RecordPosition,
        record: Record,
        bytes: u64,
    },
    Hole(Hole),
    /// The journal ends at `offset` in a batch that never became durable. `behind` is the number of valid
    /// records of that batch after the offset.
    Torn {
        offset: u64,
        sequence: u64,
        behind: u64,
    },
    /// The records from the first to the last sequence number in `missing` are in neither this segment nor
    /// the previous one.
    Gap {
        missing: (u64, u64),
    },
    /// The oldest segment that the checkpoint needs does not exist.
    Missing,
    Failed(io::Error),
}

/// Lists the segment files and free files in the journal directory.
pub(crate) fn list(storage: &dyn Storage, dir: &Path) -> io::Result<Vec<SegmentFile>> {
    let mut files = Vec::new();
    for name in storage.list(dir)? {
        let path = dir.join(&name);
        let (is_free, id) = match (parse_free_name(&name), parse_file_name(&name)) {
            (Some(number), _) => (true, number),
            (None, Some(segment)) => (false, segment),
            (None, None) => continue,
        };
        // A segment that cannot be opened is reported later, when it is read.
        let bytes = storage.open(&path).and_then(|file| file.len()).unwrap_or(0);
        files.push(SegmentFile { id, is_free, path, bytes });
    }
    Ok(files)
}

/// Walks `files`, as returned by [`list`] for `dir`, and passes each event to `visit`. Stops at the first error
/// from `visit`. If `from` is `None`, every segment is read.
pub(crate) fn walk<E>(
    storage: &dyn Storage,
    dir: &Path,
    files: Vec<SegmentFile>,
    instance: InstanceId,
    from: Option<ReplayFrom>,
    visit: &mut dyn FnMut(&SegmentFile, WalkEvent) -> Result<(), E>,
) -> Result<(), E> {
    let floor = from.and_then(|from| from.floor);
    let covered = from.map_or(0, |from| from.sequence);
    if let Some(id) = floor.filter(|floor| !files.iter().any(|file| !file.is_free && file.id == *floor)) {
        visit(
            &SegmentFile { id, is_free: false, path: dir.join(file_name(id)), bytes: 0 },
            WalkEvent::Missing,
        )?;
    }
    let mut live: Vec<Live> = Vec::new();
    for file in files {
        let begun = match floor {
            _ if file.is_free => Ok((SegmentStatus::Free, None)),
            Some(floor) if file.id < floor => Ok((SegmentStatus::BelowFloor, None)),
            _ => begin(storage, &file, instance),
        };
        let (begin, handle) = match begun {
            Ok(begun) => begun,
            Err(error) => {
                visit(&file, WalkEvent::Failed(error))?;
                continue;
            }
        };
        if let (SegmentStatus::Live { first, .. }, Some(handle)) = (&begin, handle) {
            if let Some(before) = live.last_mut() {
                before.next_first = Some(*first);
            }
            live.push(Live { file: file.clone(), handle, first: *first, next_first: None, covered });
        }
        visit(&file, WalkEvent::Segment(begin))?;
    }
    let mut expected = from.map(|from| from.sequence + 1);
    for segment in &live {
        if let Some(expected) = expected.filter(|expected| segment.first > *expected) {
            visit(&segment.file, WalkEvent::Gap { missing: (expected, segment.first - 1) })?;
        }
        let end = match segment.walk(visit) {
            Ok(end) => end,
            Err(WalkError::Visitor(error)) => return Err(error),
            Err(WalkError::Io(error)) => {
                visit(&segment.file, WalkEvent::Failed(error))?;
                // The segment's content is unknown and its failure has been reported, so do not also report a
                // gap.
                segment.next_first.unwrap_or(segment.first)
            }
        };
        expected = expected.max(Some(end));
    }
    Ok(())
}

/// Reads a segment's header and returns the segment's status with the open file.
fn begin(
    storage: &dyn Storage,
    file: &SegmentFile,
    instance: InstanceId,
) -> io::Result<(SegmentStatus, Option<Arc<dyn File>>)> {
    let handle = open(storage, &file.path)?;
    let mut bytes = AlignedBuffer::default();
    bytes.resize_stale((ALIGNMENT as u64).min(handle.len()?) as usize);
    handle.read_exact_at(&mut bytes, 0)?;
    bytes.truncate(HEADER_BYTES);
    let begin = match SegmentHeader::decode(&bytes) {
        Ok(header) if header.instance != instance => SegmentStatus::Foreign,
        Ok(header) if header.segment == file.id => {
            SegmentStatus::Live { first: header.first_sequence, header_valid: true }
        }
        Err(HeaderError::Newer { version }) => SegmentStatus::Newer { version },
        Err(HeaderError::Damaged) if SegmentHeader::is_mark(&bytes, instance, file.id) => SegmentStatus::Free,
        // Either the header of a new or recycled file never became durable, or the header is corrupt. Each
        // record carries its segment id, so search for a record of this segment.
        Ok(_) | Err(HeaderError::Damaged) => match first_record(handle.clone(), file.id)? {
            Some(first) => SegmentStatus::Live { first, header_valid: false },
            None => SegmentStatus::NeverBegun,
        },
    };
    Ok((begin, Some(handle)))
}

/// Opens a segment file for reading in whole blocks. Uses direct I/O unless the file is empty or its length
/// is not a multiple of the block size.
fn open(storage: &dyn Storage, path: &Path) -> io::Result<Arc<dyn File>> {
    let file = storage.open(path)?;
    let bytes = file.len()?;
    let is_blocks = bytes > 0 && bytes.is_multiple_of(ALIGNMENT as u64);
    // If the file system does not support direct I/O, fall back to buffered reads.
    let direct = if is_blocks { storage.open_direct(path).ok() } else { None };
    Ok(direct.unwrap_or(file))
}

/// Returns the sequence number of the first valid record of `segment` anywhere in the file.
fn first_record(handle: Arc<dyn File>, segment: u64) -> io::Result<Option<u64>> {
    let mut reader = Reader::new(handle)?;
    loop {
        match reader.peek()? {
            Ok((place, _, _)) if place.segment == segment => return Ok(Some(place.sequence)),
            _ => {}
        }
        if !reader.seek_candidate(segment)? {
            return Ok(None);
        }
    }
}

/// Returns whether the file contains nothing that could be a record of `segment`, valid or damaged.
pub(super) fn has_no_records(file: Arc<dyn File>, segment: u64) -> io::Result<bool> {
    let mut reader = Reader::new(file)?;
    let first = reader.peek()?;
    let is_ours = matches!(first, Ok((place, _, _)) if place.segment == segment);
    Ok(!is_ours && !reader.seek_candidate(segment)?)
}

/// The reason why the walk of a segment ended early.
enum WalkError<E> {
    Io(io::Error),
    /// The visitor callback returned this error.
    Visitor(E),
}

impl<E> From<io::Error> for WalkError<E> {
    fn from(error: io::Error) -> Self {
        WalkError::Io(error)
    }
}

/// A segment that has been started and whose records are read.
struct Live {
    file: SegmentFile,
    handle: Arc<dyn File>,
    first: u64,
    /// The first sequence number of the next segment, if there is one.
    next_first: Option<u64>,
    /// The last sequence number that the checkpoint covers.
    covered: u64,
}

/// The result of searching for a valid record after an unreadable one.
enum Resume {
    /// Reading resumes at this valid record. All records before it had been durable or are covered by the
    /// checkpoint.
    At { offset: u64, sequence: u64 },
    /// The journal ends at the unreadable record, which belongs to a batch that never became durable.
    Torn { behind: u64 },
    /// No valid record follows in this segment.
    Nothing,
}

impl Live {
    /// Reports the segment's records and holes to `visit`. Returns the sequence number that follows the
    /// segment's last record, whether that record was read or is missing.
    fn walk<E>(
        &self,
        visit: &mut dyn FnMut(&SegmentFile, WalkEvent) -> Result<(), E>,
    ) -> Result<u64, WalkError<E>> {
        let mut visit = |event| visit(&self.file, event).map_err(WalkError::Visitor);
        let mut expected = self.first;
        let mut reader = Reader::new(self.handle.clone())?;
        // `padded_from` is the start of any padding that immediately precedes the current offset.
        let mut padded_from = None;
        let mut tails = ReadTails::default();
        while self.next_first.is_none_or(|next| expected < next) {
            let offset = reader.offset();
            match reader.peek()? {
                Ok((place, record, bytes)) if self.is_at(place, expected) => {
                    reader.skip(bytes);
                    visit(match tails.resolve(record, expected) {
                        Some(record) => WalkEvent::Record { place, record, bytes: bytes as u64 },
                        None => WalkEvent::Hole(self.hole_of_one(offset, bytes, expected)),
                    })?;
                    expected += 1;
                    padded_from = None;
                    continue;
                }
                Err(_) if reader.skip_padding()? => {
                    padded_from.get_or_insert(offset);
                    continue;
                }
                Err(Unreadable::Unsupported) => {
                    let head = reader.peek_bytes(record::HEADER_BYTES)?;
                    let header = Header::peek(&head).filter(|header| self.is_at(header.place, expected));
                    if let Some(header) = header {
                        let bytes = record::HEADER_BYTES + header.len;
                        reader.skip(bytes);
                        visit(WalkEvent::Hole(Hole {
                            unknown: true,
                            ..self.hole_of_one(offset, bytes, expected)
                        }))?;
                        expected += 1;
                        continue;
                    }
                }
                _ => {}
            }
            let head = reader.peek_bytes(record::HEADER_BYTES)?;
            let (end, sequence) = match (self.resume(&mut reader, expected)?, self.next_first) {
                (Resume::At { offset, sequence }, _) => (offset, sequence),
                (Resume::Nothing, Some(next)) => (end_of(&head, offset, self.file.bytes), next),
                (Resume::Torn { behind }, _) => {
                    visit(WalkEvent::Torn { offset, sequence: expected, behind })?;
                    break;
                }
                (Resume::Nothing, None) => {
                    if looks_written(&head, self.file.id, expected) {
                        visit(WalkEvent::Torn { offset, sequence: expected, behind: 0 })?;
                    }
                    break;
                }
            };
            if sequence > expected {
                // The zeros that were skipped as padding are actually the missing records.
                let offset = padded_from.take().filter(|_| end == offset).unwrap_or(offset);
                let missing = (expected, sequence - 1);
                let is_one = sequence - expected == 1
                    && end - offset <= (record::HEADER_BYTES + BODY_BYTES_MAX) as u64;
                reader.seek(offset);
                let damaged = is_one.then(|| reader.peek_bytes((end - offset) as usize)).transpose()?;
                let covered = missing.1 <= self.covered;
                visit(WalkEvent::Hole(Hole { offset, end, missing, covered, damaged, unknown: false }))?;
            }
            reader.seek(end);
            expected = sequence;
        }
        Ok(expected)
    }

    /// Describes a record that is intact, but cannot be used.
    fn hole_of_one(&self, offset: u64, bytes: usize, sequence: u64) -> Hole {
        let end = offset + bytes as u64;
        let covered = sequence <= self.covered;
        Hole { offset, end, missing: (sequence, sequence), covered, damaged: None, unknown: false }
    }

    fn is_at(&self, place: RecordPosition, sequence: u64) -> bool {
        place.segment == self.file.id && place.sequence == sequence
    }

    /// Searches for the record at which to resume, after unreadable bytes where record `expected` should be.
    fn resume(&self, reader: &mut Reader, expected: u64) -> io::Result<Resume> {
        // Records that the checkpoint covers do not count as missing.
        let missing = expected.max(self.covered + 1);
        let mut first = None;
        let mut behind = 0;
        loop {
            while let Ok((place, _, bytes)) = reader.peek()? {
                let offset = reader.offset();
                let sequence = place.sequence;
                let is_later = sequence >= expected && self.next_first.is_none_or(|next| sequence < next);
                if place.segment != self.file.id || !is_later {
                    break;
                }
                if sequence <= missing {
                    return Ok(Resume::At { offset, sequence });
                }
                let (offset, sequence) = *first.get_or_insert((offset, sequence));
                // A later segment or batch is started only after all earlier records are durable, so the
                // unreadable record is corrupt rather than torn.
                if self.next_first.is_some() || place.durable_before() > missing {
                    return Ok(Resume::At { offset, sequence });
                }
                // This record may belong to the same torn batch as `expected`. Keep searching, because a
                // later batch may follow.
                behind += 1;
                reader.skip(bytes);
            }
            if !reader.seek_candidate(self.file.id)? {
                break;
            }
        }
        Ok(if behind > 0 { Resume::Torn { behind } } else { Resume::Nothing })
    }
}

/// Returns the end offset of the record with header `head`, according to its length field but capped at the
/// end of the file.
fn end_of(head: &[u8], offset: u64, file_bytes: u64) -> u64 {
    let end = Header::peek(head).map(|header| offset + (record::HEADER_BYTES + header.len) as u64);
    end.filter(|end| *end <= file_bytes).unwrap_or(file_bytes.max(offset))
}

/// Returns whether `head` looks like the remains of the record with this segment id and sequence number,
/// rather than the file's previous content.
fn looks_written(head: &[u8], segment: u64, sequence: u64) -> bool {
    match Header::peek(head) {
        Some(header) => header.place.segment == segment || header.place.sequence == sequence,
        // The file ends in the middle of a record header.
        None => head.iter().any(|byte| *byte != 0),
    }
}
