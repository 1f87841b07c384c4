//! Verifies every checksum in a bookie's directories, and checks that the files are consistent with each
//! other.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Buf;
use magnetar_common::storage::Storage;

use super::bit_flip::corrected_record;
use super::log_check::LogCheck;
use super::report::{Finding, FindingKind, Severity, Verified};
use super::store::{Store, most_frequent};
use super::{Dirs, OfflineError};
use crate::checkpoint::{self, Decoded};
use crate::identity::IdentityError;
use crate::journal::record::{self, Header, Record, RecordPosition};
use crate::journal::segment::HEADER_BYTES;
use crate::journal::walk::{Hole, SegmentFile, SegmentStatus, WalkEvent};

/// Verifies all files in one sequential pass, and passes each finding to `find` as soon as it is found.
/// Memory use is bounded by the checkpoint, the index of one entry log, one journal segment, and twice the largest
/// entry. Returns an error if a bookie is running on the directories. Blocks on disk I/O.
pub fn verify(
    storage: &Arc<dyn Storage>,
    dirs: &Dirs,
    find: &mut dyn FnMut(Finding),
) -> Result<Verified, OfflineError> {
    let store = Store::open(storage, dirs)?;
    if let Some(path) = store.in_use.clone() {
        return Err(OfflineError::InUse { path });
    }
    let mut check = Verifier { store: &store, verified: Verified::default(), find };
    check.stamps();
    check.checkpoint();
    check.incomplete();
    check.journal();
    check.logs();
    Ok(check.verified)
}

struct Verifier<'a> {
    store: &'a Store,
    verified: Verified,
    find: &'a mut dyn FnMut(Finding),
}

impl Verifier<'_> {
    fn found(&mut self, finding: Finding) {
        self.verified.count(&finding);
        (self.find)(finding);
    }

    fn stamps(&mut self) {
        let store = self.store;
        let known = store.stamps.iter().filter_map(|stamp| stamp.found.as_ref().ok()?.as_ref());
        let own = known.filter(|found| found.instance == store.instance).map(|found| &found.bookie);
        let bookie = most_frequent(&own.collect::<Vec<_>>());
        for stamp in &store.stamps {
            let damage = |detail: String| Finding::damage(FindingKind::Identity, &stamp.path, detail);
            let finding = match &stamp.found {
                Ok(Some(found)) if found.instance != store.instance => damage(format!(
                    "the identity file has instance id {}, but the other files have {}",
                    found.instance, store.instance
                )),
                Ok(Some(found)) if Some(&found.bookie) != bookie => {
                    damage("the identity file has a different bookie id from the other identity files".into())
                }
                Ok(Some(_)) if !stamp.exact => damage(
                    "the identity file is readable, but its bytes differ from what the bookie wrote".into(),
                )
                .harmless(true),
                Ok(Some(_)) => continue,
                Ok(None) => damage("the directory has no identity file".into()),
                Err(error @ (IdentityError::Io { .. } | IdentityError::Permission { .. })) => {
                    Finding::new(Severity::CannotTell, FindingKind::Io, &stamp.path, error.to_string())
                }
                Err(error @ IdentityError::Newer { .. }) => {
                    Finding::new(Severity::CannotTell, FindingKind::Foreign, &stamp.path, error.to_string())
                }
                Err(error) => damage(error.to_string()),
            };
            self.found(finding);
        }
    }

    /// Verifies every copy of the checkpoint. A damaged copy causes no data loss as long as another copy is
    /// intact.
    fn checkpoint(&mut self) {
        let store = self.store;
        for dir in store.dirs.all() {
            let path = dir.join(checkpoint::NAME);
            let finding = match checkpoint::read(&store.storage, dir) {
                Ok(Some(found)) if found.checkpoint.instance != store.instance => {
                    Finding::damage(FindingKind::Foreign, path, "the checkpoint belongs to another bookie")
                }
                Ok(Some(found)) => match copy_finding(store, path, &found) {
                    Some(finding) => finding,
                    None => continue,
                },
                Ok(None) => continue,
                Err(checkpoint::ReadError::Io(error)) => {
                    Finding::new(Severity::CannotTell, FindingKind::Io, path, error.to_string())
                }
                Err(error @ checkpoint::ReadError::Format(checkpoint::FormatError::Newer { .. })) => {
                    Finding::new(Severity::CannotTell, FindingKind::Foreign, path, error.to_string())
                }
                Err(error @ checkpoint::ReadError::Format(checkpoint::FormatError::Damaged)) => {
                    let detail = match &store.checkpoint {
                        Ok(_) => {
                            format!("{error}; another copy is intact, and the next start uses that copy")
                        }
                        Err(_) => format!(
                            "{error}; the journal and the entry logs are checked without a checkpoint"
                        ),
                    };
                    Finding::damage(FindingKind::Checkpoint, path, detail)
                }
            };
            self.found(finding);
        }
    }

    /// Reports a finding if an earlier start flagged the checkpoint because the journal was damaged.
    fn incomplete(&mut self) {
        if self.store.known_checkpoint().is_some_and(|found| found.incomplete) {
            let detail = "an earlier start found that acknowledged journal records are missing; the bookie is \
                 read-only until the loss is accepted with 'magnetar bookie repair --write --accept-loss'";
            self.found(Finding::damage(FindingKind::Incomplete, self.store.checkpoint_path(), detail));
        }
    }

    fn journal(&mut self) {
        let store = self.store;
        if let Err(error) = store.walk_journal(&mut |file, event| self.segment(file, event)) {
            let dir = &store.dirs.journal_dir;
            self.found(Finding::new(Severity::CannotTell, FindingKind::Io, dir, error.to_string()));
        }
    }

    fn segment(&mut self, file: &SegmentFile, event: WalkEvent) {
        match &event {
            WalkEvent::Segment(_) => {
                self.verified.segments += 1;
                self.verified.bytes += file.bytes;
            }
            WalkEvent::Record { .. } => self.verified.records += 1,
            _ => {}
        }
        if let Some(finding) = segment_finding(file, event) {
            self.found(finding);
        }
    }

    fn logs(&mut self) {
        for file in &self.store.logs {
            if file.row.is_none() && self.store.checkpoint.is_ok() {
                let detail = "no checkpoint lists this entry log; the next start removes it, because its entries \
                     are still in the journal";
                self.found(Finding::new(Severity::Note, FindingKind::Leftover, &file.path, detail));
                continue;
            }
            LogCheck { store: self.store, file, verified: &mut self.verified, find: self.find }.run();
        }
    }
}

/// Returns a finding if a checkpoint copy with an intact base is out of date or has an unreadable tail.
fn copy_finding(store: &Store, path: PathBuf, found: &Decoded) -> Option<Finding> {
    let number = found.checkpoint.number;
    let newest = store.known_checkpoint().map_or(number, |newest| newest.number);
    let behind = match newest - number.min(newest) {
        0 => "no copy has a later change".to_owned(),
        changes => format!("another copy has {changes} later changes, and the next start uses that copy"),
    };
    let Some(offset) = found.unread else {
        let detail = format!("this checkpoint copy ends with change {number}; {behind}");
        return (newest > number)
            .then(|| Finding::new(Severity::Note, FindingKind::Checkpoint, path, detail));
    };
    // An interrupted append leaves a change that is shorter than its declared length, unless the disk
    // reordered the blocks.
    if found.is_truncated {
        let detail = format!("this checkpoint copy ends with a partly written change; {behind}");
        return Some(Finding::new(Severity::Note, FindingKind::Checkpoint, path, detail).at(offset, 0));
    }
    let detail = format!(
        "the checkpoint change after {number} is unreadable because of corruption or a torn write; \
         {behind}; the journal and the entry logs are checked against the newest readable checkpoint"
    );
    Some(Finding::damage(FindingKind::Checkpoint, path, detail).at(offset, 0).harmless(newest > number))
}

/// Converts a journal walk event into a finding, if the event describes a problem.
pub(super) fn segment_finding(file: &SegmentFile, event: WalkEvent) -> Option<Finding> {
    let damage = |what, detail: String| Finding::damage(what, &file.path, detail);
    Some(match event {
        WalkEvent::Segment(begin) => return begin_finding(file, &begin),
        WalkEvent::Record { .. } => return None,
        WalkEvent::Hole(hole) => hole_finding(file, &hole),
        WalkEvent::Torn { offset, sequence, behind } => {
            let detail = format!(
                "the journal ends at record {sequence} in a batch that never became durable, which is \
                 normal after a crash ({behind} later intact records of that batch are dropped too)"
            );
            let bytes = file.bytes.saturating_sub(offset);
            Finding::new(Severity::Note, FindingKind::TornTail, &file.path, detail).at(offset, bytes)
        }
        WalkEvent::Gap { missing: (first, last) } => {
            let detail = format!(
                "journal records {first} to {last} are missing from this segment or the one before it"
            );
            let mut finding = damage(FindingKind::JournalRecord, detail);
            finding.sequences = Some((first, last));
            finding
        }
        WalkEvent::Missing => damage(
            FindingKind::MissingSegment,
            "the checkpoint needs this journal segment, but it does not exist".into(),
        ),
        WalkEvent::Failed(error) => {
            Finding::new(Severity::CannotTell, FindingKind::Io, &file.path, error.to_string())
        }
    })
}

fn begin_finding(file: &SegmentFile, begin: &SegmentStatus) -> Option<Finding> {
    let path: PathBuf = file.path.clone();
    match begin {
        SegmentStatus::Live { header_valid: true, .. } if file.bytes < HEADER_BYTES as u64 => {
            let detail =
                "the segment file ends within its header; it was truncated, or a start was interrupted";
            Some(Finding::new(Severity::Note, FindingKind::NeverBegun, path, detail))
        }
        SegmentStatus::Live { header_valid: true, .. } | SegmentStatus::BelowFloor | SegmentStatus::Free => {
            None
        }
        SegmentStatus::NeverBegun => {
            let detail =
                "no record of this segment ever became durable, which is normal after an interrupted start";
            Some(Finding::new(Severity::Note, FindingKind::NeverBegun, path, detail))
        }
        SegmentStatus::Live { first, header_valid: false } => {
            let detail =
                format!("the segment's header is damaged; its records start at sequence number {first}");
            Some(Finding::damage(FindingKind::SegmentHeader, path, detail).at(0, 0))
        }
        SegmentStatus::Foreign => {
            Some(Finding::damage(FindingKind::Foreign, path, "the segment was written by another bookie"))
        }
        SegmentStatus::Newer { version } => {
            let detail = format!("format version {version} is newer than this program supports");
            Some(Finding::new(Severity::CannotTell, FindingKind::Foreign, path, detail))
        }
    }
}

fn hole_finding(file: &SegmentFile, hole: &Hole) -> Finding {
    let (first, last) = hole.missing;
    let what = if hole.unknown { FindingKind::UnknownRecord } else { FindingKind::JournalRecord };
    let mut detail = match (hole.unknown, first == last) {
        (true, _) => format!("journal record {first} has a type that this program does not support"),
        (false, true) => format!("journal record {first} is damaged"),
        (false, false) => format!("journal records {first} to {last} cannot be read"),
    };
    if hole.covered {
        detail.push_str("; no data is lost, because the checkpoint covers this range");
    }
    let mut finding = Finding::damage(what, &file.path, detail)
        .at(hole.offset, hole.end - hole.offset)
        .harmless(hole.covered);
    finding.sequences = Some(hole.missing);
    let claim = hole.damaged.as_ref().and_then(|bytes| claimed_ids(file.id, first, bytes));
    match claim {
        Some((ledger, entry, certain)) => finding.of(ledger, entry, certain),
        None => finding,
    }
}

/// Returns the ledger id and the entry id in a damaged journal record, and whether they are reliable. They
/// are reliable if a single flipped bit explains the damage.
fn claimed_ids(segment: u64, sequence: u64, damaged: &[u8]) -> Option<(u64, u64, bool)> {
    let fits = |place: RecordPosition| place.segment == segment && place.sequence == sequence;
    let ids = |mut body: &[u8]| Some((body.try_get_u64().ok()?, body.try_get_u64().ok()?));
    if let Some((_, record)) = corrected_record(damaged).filter(|(place, _)| fits(*place)) {
        let Record::Entry(body) = record else { return None };
        return ids(&body).map(|(ledger, entry)| (ledger, entry, true));
    }
    Header::peek(damaged).filter(|header| fits(header.place) && header.is_entry())?;
    ids(damaged.get(record::HEADER_BYTES..)?).map(|(ledger, entry)| (ledger, entry, false))
}
