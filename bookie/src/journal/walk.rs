//! Reads a journal front to back, past damage: every whole record, every hole between them, and where it ends. The start
//! replays by it, and the offline tools tell what is in a journal: what is rot to one is rot to the other.
//!
//! What ends a segment, and what does not:
//! - the next segment's header names its first sequence: records of this one stop right before it;
//! - in the last segment an unreadable record ends the journal (a torn tail: it was never durable, so never
//!   acknowledged), unless a valid record written *after it had become durable* follows: then it has rotted;
//! - zeros up to the next multiple of 4096 are padding between batches;
//! - a missing or unreadable stretch that the checkpoint covers is no loss.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use magnetar_common::storage::{ALIGNMENT, AlignedBuffer, File, Storage};

use super::reader::Reader;
use super::record::{self, BODY_BYTES_MAX, Header, Record, RecordPosition, Unreadable};
use super::replay::ReplayFrom;
use super::segment::{HEADER_BYTES, HeaderError, SegmentHeader, file_name, parse_file_name, parse_free_name};
use crate::identity::InstanceId;

/// A file of the journal directory.
#[derive(Clone, Debug)]
pub(crate) struct SegmentFile {
    /// The segment's id or, of a free file, its number.
    pub(crate) id: u64,
    /// Its name says that it is free.
    pub(crate) is_free: bool,
    pub(crate) path: PathBuf,
    pub(crate) bytes: u64,
}

/// What a segment's header turned out to be.
pub(crate) enum Begin {
    /// `first` is its first sequence, by the header or, where that is damaged, by the first whole record.
    Live {
        first: u64,
        header_whole: bool,
    },
    /// Below the checkpoint's floor: nothing in it matters.
    BelowFloor,
    /// Its header never became durable, and it holds no record.
    NeverBegun,
    /// It waits to be written again, or was made ready for a segment that has not begun.
    Free,
    Foreign,
    Newer {
        version: u32,
    },
}

/// Records that are missing between two places of a segment.
pub(crate) struct Hole {
    pub(crate) offset: u64,
    /// Where reading goes on.
    pub(crate) end: u64,
    /// First and last missing sequence.
    pub(crate) missing: (u64, u64),
    /// The checkpoint covers all that is missing.
    pub(crate) covered: bool,
    /// The record's bytes, damaged, when it is one record that is missing.
    pub(crate) damaged: Option<Bytes>,
    /// It is one whole record of a kind that this program does not understand.
    pub(crate) unknown: bool,
}

/// What comes next.
pub(crate) enum Seen {
    Segment(Begin),
    Record {
        place: RecordPosition,
        record: Record,
        bytes: u64,
    },
    Hole(Hole),
    /// The journal's last batch, which never became durable, from `offset` on; `behind` of its records are whole.
    Torn {
        offset: u64,
        sequence: u64,
        behind: u64,
    },
    /// First and last of the sequences that neither this segment nor the one before holds.
    Gap {
        missing: (u64, u64),
    },
    /// The segment that the checkpoint names as the lowest one needed is not there.
    Missing,
    Failed(io::Error),
}

/// The files of a journal directory: the free ones, then the segments, both ascending.
pub(crate) fn list(storage: &dyn Storage, dir: &Path) -> io::Result<Vec<SegmentFile>> {
    let mut files = Vec::new();
    for name in storage.list(dir)? {
        let path = dir.join(&name);
        let (is_free, id) = match (parse_free_name(&name), parse_file_name(&name)) {
            (Some(number), _) => (true, number),
            (None, Some(segment)) => (false, segment),
            (None, None) => continue,
        };
        // A segment that cannot be opened is reported when it is read.
        let bytes = storage.open(&path).and_then(|file| file.len()).unwrap_or(0);
        files.push(SegmentFile { id, is_free, path, bytes });
    }
    Ok(files)
}

/// Walks through `files`, which [`list`] found in `dir`, until `see` fails. Without `from` every segment counts.
pub(crate) fn walk<E>(
    storage: &dyn Storage,
    dir: &Path,
    files: Vec<SegmentFile>,
    instance: InstanceId,
    from: Option<ReplayFrom>,
    see: &mut dyn FnMut(&SegmentFile, Seen) -> Result<(), E>,
) -> Result<(), E> {
    let floor = from.and_then(|from| from.floor);
    let covered = from.map_or(0, |from| from.sequence);
    if let Some(id) = floor.filter(|floor| !files.iter().any(|file| !file.is_free && file.id == *floor)) {
        see(&SegmentFile { id, is_free: false, path: dir.join(file_name(id)), bytes: 0 }, Seen::Missing)?;
    }
    let mut live: Vec<Live> = Vec::new();
    for file in files {
        let begun = match floor {
            _ if file.is_free => Ok((Begin::Free, None)),
            Some(floor) if file.id < floor => Ok((Begin::BelowFloor, None)),
            _ => begin(storage, &file, instance),
        };
        let (begin, handle) = match begun {
            Ok(begun) => begun,
            Err(error) => {
                see(&file, Seen::Failed(error))?;
                continue;
            }
        };
        if let (Begin::Live { first, .. }, Some(handle)) = (&begin, handle) {
            if let Some(before) = live.last_mut() {
                before.next_first = Some(*first);
            }
            live.push(Live { file: file.clone(), handle, first: *first, next_first: None, covered });
        }
        see(&file, Seen::Segment(begin))?;
    }
    let mut expected = from.map(|from| from.sequence + 1);
    for segment in &live {
        if let Some(expected) = expected.filter(|expected| segment.first > *expected) {
            see(&segment.file, Seen::Gap { missing: (expected, segment.first - 1) })?;
        }
        let end = match segment.walk(see) {
            Ok(end) => end,
            Err(Stop::Told(error)) => return Err(error),
            Err(Stop::Io(error)) => {
                see(&segment.file, Seen::Failed(error))?;
                // What it held is not known: no gap is to be reported on top.
                segment.next_first.unwrap_or(segment.first)
            }
        };
        expected = expected.max(Some(end));
    }
    Ok(())
}

/// Reads a segment's header.
fn begin(
    storage: &dyn Storage,
    file: &SegmentFile,
    instance: InstanceId,
) -> io::Result<(Begin, Option<Arc<dyn File>>)> {
    let handle = open(storage, &file.path)?;
    let mut bytes = AlignedBuffer::default();
    bytes.resize_stale((ALIGNMENT as u64).min(handle.len()?) as usize);
    handle.read_exact_at(&mut bytes, 0)?;
    bytes.truncate(HEADER_BYTES);
    let begin = match SegmentHeader::decode(&bytes) {
        Ok(header) if header.instance != instance => Begin::Foreign,
        Ok(header) if header.segment == file.id => {
            Begin::Live { first: header.first_sequence, header_whole: true }
        }
        Err(HeaderError::Newer { version }) => Begin::Newer { version },
        Err(HeaderError::Damaged) if SegmentHeader::is_mark(&bytes, instance, file.id) => Begin::Free,
        // A recycled or new file whose header did not become durable, or a header that has rotted: records say themselves
        // which segment they are of.
        Ok(_) | Err(HeaderError::Damaged) => match first_record(handle.clone(), file.id)? {
            Some(first) => Begin::Live { first, header_whole: false },
            None => Begin::NeverBegun,
        },
    };
    Ok((begin, Some(handle)))
}

/// Opens a segment's file to be read in whole blocks: past the page cache, unless it is empty or ends within a block.
fn open(storage: &dyn Storage, path: &Path) -> io::Result<Arc<dyn File>> {
    let file = storage.open(path)?;
    let bytes = file.len()?;
    let is_blocks = bytes > 0 && bytes.is_multiple_of(ALIGNMENT as u64);
    // A file system that refuses gives the same bytes through the page cache.
    let direct = if is_blocks { storage.open_direct(path).ok() } else { None };
    Ok(direct.unwrap_or(file))
}

/// The sequence of the first whole record of `segment`, anywhere in the file.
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

/// Whether a segment's file holds nothing that could be a record of it, whole or damaged.
pub(super) fn has_no_trace(file: Arc<dyn File>, segment: u64) -> io::Result<bool> {
    let mut reader = Reader::new(file)?;
    let first = reader.peek()?;
    let is_ours = matches!(first, Ok((place, _, _)) if place.segment == segment);
    Ok(!is_ours && !reader.seek_candidate(segment)?)
}

/// Why a walk ends early.
enum Stop<E> {
    Io(io::Error),
    /// The error of the function that is told what is seen.
    Told(E),
}

impl<E> From<io::Error> for Stop<E> {
    fn from(error: io::Error) -> Self {
        Stop::Io(error)
    }
}

/// A segment that has begun.
struct Live {
    file: SegmentFile,
    handle: Arc<dyn File>,
    first: u64,
    /// The first sequence of the segment after it.
    next_first: Option<u64>,
    /// The checkpoint covers everything up to this sequence.
    covered: u64,
}

/// What follows an unreadable place.
enum Resume {
    /// The next whole record; everything before it had been durable, or is covered.
    At { offset: u64, sequence: u64 },
    /// The journal ends at the unreadable place, in a batch that was never durable.
    Torn { behind: u64 },
    /// No whole record follows in this segment.
    Nothing,
}

impl Live {
    /// Returns the sequence after the last one of the segment, read or missing.
    fn walk<E>(&self, see: &mut dyn FnMut(&SegmentFile, Seen) -> Result<(), E>) -> Result<u64, Stop<E>> {
        let mut see = |seen| see(&self.file, seen).map_err(Stop::Told);
        let mut expected = self.first;
        let mut reader = Reader::new(self.handle.clone())?;
        // Where the padding right before the current offset began.
        let mut padded_from = None;
        while self.next_first.is_none_or(|next| expected < next) {
            let offset = reader.offset();
            match reader.peek()? {
                Ok((place, record, bytes)) if self.is_at(place, expected) => {
                    reader.skip(bytes);
                    see(Seen::Record { place, record, bytes: bytes as u64 })?;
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
                        let (end, missing) = (offset + bytes as u64, (expected, expected));
                        let covered = expected <= self.covered;
                        see(Seen::Hole(Hole {
                            offset,
                            end,
                            missing,
                            covered,
                            damaged: None,
                            unknown: true,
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
                    see(Seen::Torn { offset, sequence: expected, behind })?;
                    break;
                }
                (Resume::Nothing, None) => {
                    if looks_written(&head, self.file.id, expected) {
                        see(Seen::Torn { offset, sequence: expected, behind: 0 })?;
                    }
                    break;
                }
            };
            if sequence > expected {
                // What looked like padding was the missing records, turned to zeros.
                let offset = padded_from.take().filter(|_| end == offset).unwrap_or(offset);
                let missing = (expected, sequence - 1);
                let is_one = sequence - expected == 1
                    && end - offset <= (record::HEADER_BYTES + BODY_BYTES_MAX) as u64;
                reader.seek(offset);
                let damaged = is_one.then(|| reader.peek_bytes((end - offset) as usize)).transpose()?;
                let covered = missing.1 <= self.covered;
                see(Seen::Hole(Hole { offset, end, missing, covered, damaged, unknown: false }))?;
            }
            reader.seek(end);
            expected = sequence;
        }
        Ok(expected)
    }

    fn is_at(&self, place: RecordPosition, sequence: u64) -> bool {
        place.segment == self.file.id && place.sequence == sequence
    }

    /// Looks for the record to go on with behind an unreadable place where `expected` should stand.
    fn resume(&self, reader: &mut Reader, expected: u64) -> io::Result<Resume> {
        // What the checkpoint covers is no loss.
        let missing = expected.max(self.covered + 1);
        let (mut first, mut behind) = (None, 0);
        loop {
            while let Ok((place, _, bytes)) = reader.peek()? {
                let (offset, sequence) = (reader.offset(), place.sequence);
                let is_later = sequence >= expected && self.next_first.is_none_or(|next| sequence < next);
                if place.segment != self.file.id || !is_later {
                    break;
                }
                if sequence <= missing {
                    return Ok(Resume::At { offset, sequence });
                }
                let (offset, sequence) = *first.get_or_insert((offset, sequence));
                // A segment after this one, or a later batch in it, was begun only when all before was durable.
                if self.next_first.is_some() || place.durable_before() > missing {
                    return Ok(Resume::At { offset, sequence });
                }
                // Perhaps torn together with `expected`. Records written later may still follow.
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

/// Where the record with this header says it ends, as far as the file goes.
fn end_of(head: &[u8], offset: u64, file_bytes: u64) -> u64 {
    let end = Header::peek(head).map(|header| offset + (record::HEADER_BYTES + header.len) as u64);
    end.filter(|end| *end <= file_bytes).unwrap_or(file_bytes.max(offset))
}

/// Whether bytes are what is left of a record of this place, rather than what the file held before.
fn looks_written(head: &[u8], segment: u64, sequence: u64) -> bool {
    match Header::peek(head) {
        Some(header) => header.place.segment == segment || header.place.sequence == sequence,
        // The file ends within a record's header.
        None => head.iter().any(|byte| *byte != 0),
    }
}
