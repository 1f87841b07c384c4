//! Encodes and decodes the notes of a ledger row, which say what the bookie should have of that ledger.
//!
//! A note is a value and a tag, and belongs to the preceding ledger row. It has the form of a removed entry log, with
//! the tag in place of the directory index. Earlier releases therefore skip it, which keeps a rollback possible.
//!
//! | tag          | value                                                             |
//! |--------------|-------------------------------------------------------------------|
//! | `0xffffff00` | the id after the ledger's highest entry on this bookie            |
//! | `0xffffff01` | the lowest id of an entry log whose entries of the ledger count   |
//! | `0xffffff02` | the id below which a missing entry may have been lost             |
//! | `0xffffff03` | the entry log of a range of bad copies; the next two notes follow |
//! | `0xffffff04` | the first entry of that range                                     |
//! | `0xffffff05` | the last entry of that range                                      |

use crate::index::{BadCopies, Damage};

/// The lowest tag. A lower value is the index of a ledger directory.
pub(super) const TAG_MIN: u32 = 0xffff_ff00;

const ENTRIES_END: u32 = TAG_MIN;
const FIRST_LOG: u32 = TAG_MIN + 1;
const LOST_BELOW: u32 = TAG_MIN + 2;
const BAD_LOG: u32 = TAG_MIN + 3;
const BAD_FIRST: u32 = TAG_MIN + 4;
const BAD_LAST: u32 = TAG_MIN + 5;

/// The notes of one ledger row. A row of an earlier release has the default value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Notes {
    /// The bookie has never stored an entry with this id or a higher one. `None` if that is unknown.
    pub(crate) entries_end: Option<u64>,
    /// The ledger's entries in logs with lower ids were dropped.
    pub(crate) first_log: u64,
    pub(crate) damage: Option<Box<Damage>>,
}

impl Notes {
    /// Calls `note` with the tag and the value of each note.
    pub(super) fn encode(&self, mut note: impl FnMut(u32, u64)) {
        if let Some(end) = self.entries_end {
            note(ENTRIES_END, end);
        }
        if self.first_log > 0 {
            note(FIRST_LOG, self.first_log);
        }
        let Some(damage) = &self.damage else { return };
        note(LOST_BELOW, damage.lost_below);
        for bad in &damage.bad_copies {
            note(BAD_LOG, bad.log);
            note(BAD_FIRST, bad.first);
            note(BAD_LAST, bad.last);
        }
    }

    /// Applies one note, and skips an unknown one. Returns `None` if the note lacks one that must precede it.
    pub(super) fn decode(&mut self, tag: u32, value: u64) -> Option<()> {
        match tag {
            ENTRIES_END => self.entries_end = Some(value),
            FIRST_LOG => self.first_log = value,
            LOST_BELOW => self.damage.get_or_insert_default().lost_below = value,
            BAD_LOG => self.damage.as_mut()?.bad_copies.push(BadCopies { log: value, first: 0, last: 0 }),
            BAD_FIRST => self.damage.as_mut()?.bad_copies.last_mut()?.first = value,
            BAD_LAST => self.damage.as_mut()?.bad_copies.last_mut()?.last = value,
            _ => {}
        }
        Some(())
    }
}
