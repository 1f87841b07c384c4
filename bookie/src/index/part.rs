//! Defines a part, the unit of the index: consecutive live entries of one ledger in one entry log.

use std::collections::HashMap;
use std::num::NonZeroU32;

use magnetar_proto_base::ids::EntryId;

use crate::entry_log::{Log, Run};

/// A reference to a slot, by entry log id and zero-based slot number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Slot {
    pub(crate) log: u32,
    pub(crate) slot: u32,
}

/// A run of an entry log, or the piece of a run that remains after some of its entries were overwritten. The
/// struct is only 24 bytes because a bookie holds millions of parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Part {
    first: u64,
    log: u32,
    slot: u32,
    count: NonZeroU32,
    bytes: u32,
}

/// The pieces of a part that remain before and after the range removed by [`Part::cut`].
pub(super) struct Pieces {
    pub(super) before: Option<Part>,
    pub(super) after: Option<Part>,
}

impl Part {
    /// Creates a part that covers all of `run` in `log`. The run must have been validated by
    /// [`entry_log::format`](crate::entry_log::format).
    pub(crate) fn new(log: &Log, run: &Run) -> Part {
        let narrow =
            |n: u64| u32::try_from(n).expect("the runs were validated when the entry log was opened");
        Part {
            first: run.first.0,
            log: narrow(log.id),
            slot: log.slot_of(run.slots_at),
            count: NonZeroU32::new(narrow(run.count))
                .expect("the runs were validated when the entry log was opened"),
            bytes: narrow(run.bytes),
        }
    }

    pub(crate) fn log(&self) -> u64 {
        u64::from(self.log)
    }

    pub(crate) fn first(&self) -> EntryId {
        EntryId(self.first)
    }

    pub(crate) fn last(&self) -> EntryId {
        EntryId(self.first + u64::from(self.count.get()) - 1)
    }

    pub(crate) fn count(&self) -> u32 {
        self.count.get()
    }

    /// Returns the total length of the records of this part's entries.
    pub(crate) fn bytes(&self) -> u64 {
        u64::from(self.bytes)
    }

    pub(crate) fn holds(&self, entry: EntryId) -> bool {
        (self.first()..=self.last()).contains(&entry)
    }

    /// Returns the slot number of `entry`, which must be in this part.
    pub(crate) fn slot_of(&self, entry: EntryId) -> u32 {
        assert!(self.holds(entry), "the entry must be in this part");
        self.slot + (entry.0 - self.first) as u32
    }

    fn slot_after(&self, entry: EntryId) -> Slot {
        Slot { log: self.log, slot: self.slot_of(entry) + 1 }
    }

    fn slot(&self, entry: EntryId) -> Slot {
        Slot { log: self.log, slot: self.slot_of(entry) }
    }

    /// Returns the slots whose offsets are needed to remove the entries that `newer` also holds from this
    /// part.
    pub(super) fn slots_to_cut(&self, newer: &Part) -> impl Iterator<Item = Slot> + use<> {
        let before = newer.first.checked_sub(1).map(EntryId).filter(|last| self.holds(*last));
        let after = Some(EntryId(newer.last().0 + 1)).filter(|first| self.holds(*first));
        let part = *self;
        let before = before.map(|last| [part.slot(part.first()), part.slot_after(last)]);
        let after = after.map(|first| [part.slot(first), part.slot_after(part.last())]);
        before.into_iter().chain(after).flatten()
    }

    /// Returns the pieces of this part that remain after removing the entries of the overlapping part
    /// `newer`.
    pub(super) fn cut(&self, newer: &Part, offsets: &Offsets) -> Pieces {
        self.without(newer.first(), newer.last(), offsets)
    }

    /// Returns the pieces of this part that remain after removing the overlapping entries from `from` to `to`.
    pub(super) fn without(&self, from: EntryId, to: EntryId, offsets: &Offsets) -> Pieces {
        let before = from.0.checked_sub(1).filter(|last| *last >= self.first);
        let after = Some(to.0 + 1).filter(|first| *first <= self.last().0);
        let piece = |first: u64, last: u64| {
            let count =
                NonZeroU32::new((last - first + 1) as u32).expect("a remaining piece has at least one entry");
            let mut part = Part { first, count, slot: self.slot_of(EntryId(first)), ..*self };
            part.bytes = offsets.bytes(part.slot(part.first()), part.slot_after(part.last()), self.bytes);
            if part.bytes == 0 {
                // The slots could not be read, so estimate the size. Reads do not depend on this value.
                part.bytes = (self.bytes() * u64::from(count.get()) / u64::from(self.count.get())) as u32;
            }
            part
        };
        Pieces {
            before: before.map(|last| piece(self.first, last)),
            after: after.map(|first| piece(first, self.last().0)),
        }
    }

    /// Returns a part for the same entries at their location in `copy`, a part of another log that contains
    /// all of them.
    pub(super) fn moved_to(&self, copy: &Part) -> Part {
        Part { log: copy.log, slot: copy.slot_of(self.first()), ..*self }
    }

    /// Merges this part with `next` if their entry ids are consecutive and they are adjacent in the same log.
    pub(super) fn joined(&self, next: &Part) -> Option<Part> {
        let follows = self.log == next.log
            && self.last().0 + 1 == next.first
            && self.slot.checked_add(self.count.get()) == Some(next.slot);
        let count = self.count.checked_add(next.count.get()).filter(|_| follows)?;
        Some(Part { count, bytes: self.bytes.checked_add(next.bytes)?, ..*self })
    }
}

/// The file offsets stored in the slots at which parts will be split. The caller reads them in advance,
/// because the index does no I/O.
#[derive(Debug, Default)]
pub(crate) struct Offsets(HashMap<Slot, u64>);

impl Offsets {
    pub(crate) fn insert(&mut self, slot: Slot, offset: u64) {
        self.0.insert(slot, offset);
    }

    /// Returns the number of bytes between the offsets in two slots, or 0 if an offset is missing or
    /// implausible.
    fn bytes(&self, from: Slot, to: Slot, at_most: u32) -> u32 {
        let (Some(from), Some(to)) = (self.0.get(&from), self.0.get(&to)) else { return 0 };
        let bytes = to.checked_sub(*from).and_then(|bytes| u32::try_from(bytes).ok());
        bytes.filter(|bytes| *bytes <= at_most).unwrap_or(0)
    }
}

#[cfg(test)]
impl Part {
    pub(super) fn of(log: u32, first: u64, count: u32, slot: u32, bytes: u32) -> Part {
        Part { first, log, slot, count: NonZeroU32::new(count).unwrap(), bytes }
    }
}
