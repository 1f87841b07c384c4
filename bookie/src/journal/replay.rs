//! Replays the journal records that follow a checkpoint. [`super::walk`] decides which records are valid.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use magnetar_common::storage::Storage;

use super::damage::Damage;
use super::files::Segment;
use super::record::Record;
use super::walk::{ReplayFrom, SegmentFile, SegmentStatus, WalkEvent, list, walk};
use crate::guards;
use crate::identity::InstanceId;

/// The journal's state after replay, from which writing continues.
#[derive(Debug)]
pub(crate) struct Replayed {
    pub(crate) next_sequence: u64,
    pub(crate) last_segment: u64,
    pub(super) live: Vec<Segment>,
    pub(super) free: Vec<PathBuf>,
    pub(super) next_free_number: u64,
    /// The id of the last live segment, if it has a header but no records.
    pub(super) unused: Option<u64>,
    /// The ranges of possibly acknowledged records that were lost. If there are any, no entry may be reported
    /// as absent.
    pub(crate) damage: Vec<Damage>,
}

/// The reason why a journal cannot be replayed at all.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    #[error("cannot read the journal: {0}")]
    Io(#[from] io::Error),
    #[error(
        "journal segment {segment:016x} has format version {version}, which is newer than this program \
         supports"
    )]
    Newer { segment: u64, version: u32 },
    #[error("journal segment {segment:016x} was written by another bookie")]
    Foreign { segment: u64 },
    #[error(
        "journal record {sequence} in segment {segment:016x} has a type that this program does not support"
    )]
    UnknownRecord { segment: u64, sequence: u64 },
}

/// Calls `apply(sequence, record)` for every journal record after `from`, in order.
pub(crate) fn replay<E: From<ReplayError>>(
    storage: &Arc<dyn Storage>,
    dir: &Path,
    instance: InstanceId,
    from: ReplayFrom,
    apply: &mut dyn FnMut(u64, Record) -> Result<(), E>,
) -> Result<Replayed, E> {
    let files = list(&**storage, dir).map_err(ReplayError::Io)?;
    let last = |free| files.iter().filter(|file| file.is_free == free).map(|file| file.id).max().unwrap_or(0);
    let mut replayed = Replayed {
        next_sequence: from.sequence + 1,
        last_segment: last(false).max(from.floor.unwrap_or(0)),
        live: Vec::new(),
        free: Vec::new(),
        next_free_number: last(true),
        unused: None,
        damage: Vec::new(),
    };
    let mut missing_floor = None;
    walk(&**storage, dir, files, instance, Some(from), &mut |file, event| match event {
        WalkEvent::Record { place, record, .. } => {
            replayed.next_sequence = replayed.next_sequence.max(place.sequence + 1);
            if place.sequence > from.sequence { apply(place.sequence, record) } else { Ok(()) }
        }
        WalkEvent::Missing => {
            missing_floor = Some(file.id);
            Ok(())
        }
        event => Ok(replayed.take(file, event, from.sequence)?),
    })?;
    let Replayed { next_sequence, live, damage, .. } = &mut replayed;
    match (live.last(), missing_floor) {
        (Some(last), _) if last.first_sequence >= *next_sequence => {
            *next_sequence = last.first_sequence;
            replayed.unused = Some(last.segment);
        }
        (None, Some(segment)) => {
            damage.push(Damage { segment, offset: 0, first: *next_sequence, end: *next_sequence });
        }
        _ => {}
    }
    Ok(replayed)
}

impl Replayed {
    /// Records the damage if the journal ends before a record that is known to have been synced.
    pub(crate) fn expect_up_to(&mut self, synced: u64) {
        if guards::CUT_JOURNAL_IS_DAMAGE.stops(self.next_sequence <= synced) {
            let first = std::mem::replace(&mut self.next_sequence, synced + 1);
            self.damage.push(Damage { segment: self.last_segment + 1, offset: 0, first, end: synced + 1 });
        }
    }

    /// Updates the replay state for a walk event other than a record, such as a segment header or a damaged
    /// range.
    fn take(&mut self, file: &SegmentFile, event: WalkEvent, covered: u64) -> Result<(), ReplayError> {
        let segment = file.id;
        let (offset, (first, last)) = match event {
            WalkEvent::Segment(SegmentStatus::Live { first, header_valid }) => {
                if !header_valid {
                    tracing::error!(
                        segment,
                        "the header of a journal segment is damaged; replaying its records anyway"
                    );
                }
                self.live.push(Segment { segment, first_sequence: first });
                return Ok(());
            }
            WalkEvent::Segment(
                SegmentStatus::BelowFloor | SegmentStatus::NeverBegun | SegmentStatus::Free,
            ) => {
                // The file keeps its old segment name until it is reused. That name is harmless until then.
                self.free.push(file.path.clone());
                return Ok(());
            }
            WalkEvent::Segment(SegmentStatus::Foreign) => return Err(ReplayError::Foreign { segment }),
            WalkEvent::Segment(SegmentStatus::Newer { version }) => {
                return Err(ReplayError::Newer { segment, version });
            }
            WalkEvent::Hole(hole) if hole.unknown => {
                return Err(ReplayError::UnknownRecord { segment, sequence: hole.missing.0 });
            }
            WalkEvent::Failed(error) => return Err(error.into()),
            WalkEvent::Hole(hole) => (hole.offset, hole.missing),
            WalkEvent::Gap { missing } => (0, missing),
            WalkEvent::Record { .. } | WalkEvent::Torn { .. } | WalkEvent::Missing => return Ok(()),
        };
        self.next_sequence = self.next_sequence.max(last + 1);
        if last > covered {
            self.damage.push(Damage { segment, offset, first: first.max(covered + 1), end: last + 1 });
        }
        Ok(())
    }
}
