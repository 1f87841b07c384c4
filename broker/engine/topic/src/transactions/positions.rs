//! Stores a set of positions as one compressed bitmap per ledger, which takes about one bit per entry at worst.

use std::collections::BTreeMap;
use std::io;

use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use roaring::RoaringBitmap;

/// A set of positions. No bitmap is empty.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct PositionSet(BTreeMap<LedgerId, RoaringBitmap>);

fn at(ledger_id: LedgerId, entry: u32) -> Position {
    Position::new(ledger_id, EntryId(entry.into()))
}

impl PositionSet {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn len(&self) -> u64 {
        self.0.values().map(RoaringBitmap::len).sum()
    }

    pub(crate) fn contains(&self, position: Position) -> bool {
        self.find(position).is_some()
    }

    pub(crate) fn of_ledger(&self, id: LedgerId) -> Option<&RoaringBitmap> {
        self.0.get(&id)
    }

    fn find(&self, position: Position) -> Option<(&RoaringBitmap, u32)> {
        let entry = u32::try_from(position.entry_id.0).ok()?;
        self.0.get(&position.ledger_id).filter(|bitmap| bitmap.contains(entry)).map(|bitmap| (bitmap, entry))
    }

    pub(super) fn first(&self) -> Option<Position> {
        let (ledger_id, bitmap) = self.0.first_key_value()?;
        Some(at(*ledger_id, bitmap.min()?))
    }

    /// Returns the first position of the set that is at or after `from` in the same ledger.
    pub(crate) fn next_in_ledger(&self, from: Position) -> Option<Position> {
        let entry = u32::try_from(from.entry_id.0).ok()?;
        Some(at(from.ledger_id, self.0.get(&from.ledger_id)?.range(entry..).next()?))
    }

    /// Returns the last of the consecutive positions from `position` on, or `None` if that is not in the set.
    pub(crate) fn run_end(&self, position: Position) -> Option<Position> {
        let (bitmap, entry) = self.find(position)?;
        let more = longest(u32::MAX - entry, |more| bitmap.contains_range(entry..=entry + more));
        Some(at(position.ledger_id, entry + more))
    }

    /// Returns the first of the consecutive positions up to `position`, or `None` if that is not in the set.
    pub(crate) fn run_start(&self, position: Position) -> Option<Position> {
        let (bitmap, entry) = self.find(position)?;
        let more = longest(entry, |more| bitmap.contains_range(entry - more..=entry));
        Some(at(position.ledger_id, entry - more))
    }

    pub(super) fn insert(&mut self, position: Position) {
        let entry =
            u32::try_from(position.entry_id.0).expect("a ledger is rolled over long before 2^32 entries");
        self.0.entry(position.ledger_id).or_default().insert(entry);
    }

    pub(super) fn add_all(&mut self, other: PositionSet) {
        for (ledger_id, bitmap) in other.0 {
            self.0.entry(ledger_id).or_default().extend(bitmap);
        }
    }

    /// Removes the positions in the ledgers before `first`.
    pub(super) fn drop_before(&mut self, first: LedgerId) {
        self.0 = self.0.split_off(&first);
    }

    /// Returns each ledger's bitmap in the portable format of Roaring bitmaps.
    pub(super) fn encode(&self) -> BTreeMap<u64, Vec<u8>> {
        let encode = |(ledger_id, bitmap): (&LedgerId, &RoaringBitmap)| {
            let mut bytes = Vec::with_capacity(bitmap.serialized_size());
            bitmap.serialize_into(&mut bytes).expect("writing to memory cannot fail");
            (ledger_id.0, bytes)
        };
        self.0.iter().map(encode).collect()
    }

    pub(super) fn decode(encoded: BTreeMap<u64, Vec<u8>>) -> io::Result<Self> {
        let mut set = PositionSet::default();
        for (ledger_id, bytes) in encoded {
            set.0.insert(LedgerId(ledger_id), RoaringBitmap::deserialize_from(&bytes[..])?);
        }
        set.0.retain(|_, bitmap| !bitmap.is_empty());
        Ok(set)
    }
}

/// Returns the highest number up to `max` for which `holds` is true. It must be true from 0 up to some number, and
/// false from there on. The time grows with the logarithm of the result.
fn longest(max: u32, holds: impl Fn(u32) -> bool) -> u32 {
    let mut found = 0;
    let mut step = 1_u32;
    while step > 0 {
        if step <= max - found && holds(found + step) {
            found += step;
            step = step.saturating_mul(2);
        } else {
            step /= 2;
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn runs_are_found_as_by_stepping_through_a_plain_set(runs in prop::collection::vec((0_u32..200, 1_u32..40), 0..8)) {
            // The entries straddle the boundary between two containers of the bitmap.
            const BASE: u32 = 65_450;
            let model = BTreeSet::from_iter(runs.into_iter().flat_map(|(first, count)| BASE + first..BASE + first + count));
            let position = |entry| at(LedgerId(3), entry);
            let mut set = PositionSet::default();
            for entry in &model {
                set.insert(position(*entry));
            }
            let set = PositionSet::decode(set.encode()).unwrap();
            for entry in BASE..BASE + 250 {
                let end = (entry..).take_while(|entry| model.contains(entry)).last();
                let start = (0..=entry).rev().take_while(|entry| model.contains(entry)).last();
                prop_assert_eq!(set.run_end(position(entry)), end.map(position));
                prop_assert_eq!(set.run_start(position(entry)), start.map(position));
                prop_assert_eq!(set.next_in_ledger(position(entry)), model.range(entry..).next().copied().map(position));
            }
        }
    }
}
