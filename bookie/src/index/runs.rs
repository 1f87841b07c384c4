//! Maps the flushed entries of one ledger to their locations in entry logs.

use magnetar_proto_base::ids::EntryId;

use super::part::{Offsets, Part, Slot};
use super::usage::Usage;

/// The parts of one ledger, sorted by entry id and non-overlapping. If an entry was written twice, only its
/// newest copy is listed.
#[derive(Debug, Default)]
pub(crate) struct Runs(Parts);

/// Storage for a ledger's parts. Most ledgers have a single part, which is stored inline without an
/// allocation.
#[derive(Debug)]
enum Parts {
    One(Part),
    #[expect(clippy::box_collection, reason = "the box makes every ledger 16 bytes smaller")]
    Many(Option<Box<Vec<Part>>>),
}

impl Default for Parts {
    fn default() -> Self {
        Parts::Many(None)
    }
}

impl Runs {
    pub(crate) fn parts(&self) -> &[Part] {
        match &self.0 {
            Parts::One(part) => std::slice::from_ref(part),
            Parts::Many(parts) => parts.as_deref().map_or(&[], Vec::as_slice),
        }
    }

    /// Returns the part that contains `entry`.
    pub(crate) fn find(&self, entry: EntryId) -> Option<&Part> {
        let after = self.parts().partition_point(|part| part.first() <= entry);
        self.parts()[..after].last().filter(|part| part.holds(entry))
    }

    /// Returns the parts that overlap the entry range `first..=last`.
    pub(crate) fn within(&self, first: EntryId, last: EntryId) -> &[Part] {
        let from = self.parts().partition_point(|part| part.last() < first);
        let to = self.parts().partition_point(|part| part.first() <= last);
        &self.parts()[from..to.max(from)]
    }

    /// Returns the lowest entry id that no part contains.
    pub(crate) fn first_missing(&self) -> EntryId {
        let mut next = EntryId::ZERO;
        for part in self.parts() {
            if part.first() != next {
                break;
            }
            next = part.last().next();
        }
        next
    }

    /// Removes the entries from `first` to `last` that are in `log`. The sizes of trimmed parts are estimated.
    pub(super) fn remove(&mut self, log: u64, first: EntryId, last: EntryId, usage: &mut Usage) {
        let from = self.parts().partition_point(|part| part.last() < first);
        let overlapping = self.within(first, last);
        if overlapping.iter().all(|part| part.log() != log) {
            return;
        }
        let to = from + overlapping.len();
        let mut kept = Vec::new();
        for part in overlapping {
            if part.log() != log {
                kept.push(*part);
                continue;
            }
            usage.remove(part);
            let left = part.without(first, last, &Offsets::default());
            for piece in [left.before, left.after].into_iter().flatten() {
                usage.add(&piece);
                kept.push(piece);
            }
        }
        self.to_vec().splice(from..to, kept);
    }

    /// Returns the slots whose offsets [`Runs::add`] needs in order to add `part`.
    pub(super) fn slots_to_cut(&self, part: Part) -> impl Iterator<Item = Slot> {
        let overlapping = self.within(part.first(), part.last()).iter();
        overlapping.flat_map(move |old| {
            let (older, newer) = if old.log() < part.log() { (*old, part) } else { (part, *old) };
            older.slots_to_cut(&newer)
        })
    }

    /// Adds a part. Where parts overlap, the copy in the log with the highest id wins.
    pub(super) fn add(&mut self, part: Part, offsets: &Offsets, usage: &mut Usage) {
        match self.parts().last() {
            Some(last) if last.last() >= part.first() => return self.insert(part, offsets, usage),
            Some(_) => self.push(part),
            None => self.0 = Parts::One(part),
        }
        usage.add(&part);
    }

    /// Appends a part. The vector grows by an eighth instead of doubling, because memory matters more than
    /// speed here.
    fn push(&mut self, part: Part) {
        let parts = self.to_vec();
        if parts.len() == parts.capacity() {
            parts.reserve_exact(1 + parts.len() / 8);
        }
        parts.push(part);
    }

    fn insert(&mut self, part: Part, offsets: &Offsets, usage: &mut Usage) {
        let from = self.parts().partition_point(|old| old.last() < part.first());
        let overlapping = self.within(part.first(), part.last());
        let to = from + overlapping.len();
        let mut all = Vec::with_capacity(overlapping.len() + 3);
        // `rest` is the piece of the new part that lies after the old parts visited so far, without the
        // entries that newer logs hold.
        let mut rest = Some(part);
        for old in overlapping {
            if old.log() < part.log() {
                usage.remove(old);
                let left = old.cut(&part, offsets);
                all.extend(left.before.into_iter().chain(left.after).inspect(|piece| usage.add(piece)));
            } else {
                all.push(*old);
                let left = rest.take().map(|rest| rest.cut(old, offsets));
                let (before, after) = left.map_or((None, None), |left| (left.before, left.after));
                all.extend(before.inspect(|piece| usage.add(piece)));
                rest = after;
            }
        }
        all.extend(rest.inspect(|piece| usage.add(piece)));
        all.sort_unstable_by_key(Part::first);
        self.to_vec().splice(from..to, all);
        debug_assert!(
            self.parts().is_sorted_by(|a, b| a.last() < b.first()),
            "the parts of a ledger must be sorted and must not overlap"
        );
    }

    /// Redirects to `copy` the parts that it covers and that are currently in one of `logs`, which must be sorted.
    pub(super) fn move_to(&mut self, copy: &Part, logs: &[u64], usage: &mut Usage) {
        let from = self.parts().partition_point(|part| part.last() < copy.first());
        let to = from + self.within(copy.first(), copy.last()).len();
        let parts = match &mut self.0 {
            Parts::One(part) => std::slice::from_mut(part),
            Parts::Many(None) => return,
            Parts::Many(Some(parts)) => parts.as_mut_slice(),
        };
        for part in &mut parts[from..to] {
            // A part that extends beyond the copy was written after the copy was made, so it is not moved.
            let whole = copy.first() <= part.first() && part.last() <= copy.last();
            if whole && logs.binary_search(&part.log()).is_ok() {
                usage.remove(part);
                *part = part.moved_to(copy);
                usage.add(part);
            }
        }
        self.join(usage);
    }

    /// Merges parts that are adjacent in the same log, which happens after compaction.
    fn join(&mut self, usage: &mut Usage) {
        let Parts::Many(Some(parts)) = &mut self.0 else { return };
        parts.dedup_by(|next, part| match part.joined(next) {
            Some(joined) => {
                usage.remove(part);
                usage.remove(next);
                usage.add(&joined);
                *part = joined;
                true
            }
            None => false,
        });
        match parts[..] {
            [only] => self.0 = Parts::One(only),
            _ => parts.shrink_to_fit(),
        }
    }

    #[expect(clippy::wrong_self_convention, reason = "the method converts the representation in place")]
    fn to_vec(&mut self) -> &mut Vec<Part> {
        if let Parts::One(part) = self.0 {
            self.0 = Parts::Many(Some(Box::new(vec![part])));
        }
        match &mut self.0 {
            Parts::Many(parts) => parts.get_or_insert_default(),
            Parts::One(_) => unreachable!("a single part was converted to a vector above"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a part in which every record is 10 bytes long.
    fn part(log: u32, first: u64, count: u32) -> Part {
        Part::of(log, first, count, first as u32, count * 10)
    }

    fn runs(list: &[(u32, u64, u32)]) -> (Runs, Usage) {
        let mut runs = Runs::default();
        let mut usage = Usage::default();
        for (log, first, count) in list {
            let part = part(*log, *first, *count);
            let mut offsets = Offsets::default();
            for slot in runs.slots_to_cut(part) {
                offsets.insert(slot, u64::from(slot.slot) * 10);
            }
            runs.add(part, &offsets, &mut usage);
        }
        (runs, usage)
    }

    fn summary(runs: &Runs) -> Vec<(u64, u64, u32, u64)> {
        runs.parts().iter().map(|part| (part.log(), part.first().0, part.count(), part.bytes())).collect()
    }

    #[test]
    fn an_entry_is_found_in_its_part_or_not_at_all() {
        let (runs, _) = runs(&[(1, 0, 3), (1, 5, 2), (2, 7, 10)]);
        let log = |entry| runs.find(EntryId(entry)).map(|part| (part.log(), part.first().0));
        assert_eq!([log(0), log(2), log(3), log(4)], [Some((1, 0)), Some((1, 0)), None, None]);
        assert_eq!([log(6), log(7), log(16), log(17)], [Some((1, 5)), Some((2, 7)), Some((2, 7)), None]);
    }

    #[test]
    fn a_newer_part_replaces_exactly_what_it_holds_too() {
        for (newer, expected) in [
            ((3, 4), vec![(1, 0, 3, 30), (2, 3, 4, 40), (1, 7, 3, 30), (1, 20, 10, 100)]),
            ((0, 2), vec![(2, 0, 2, 20), (1, 2, 8, 80), (1, 20, 10, 100)]),
            ((8, 2), vec![(1, 0, 8, 80), (2, 8, 2, 20), (1, 20, 10, 100)]),
            ((0, 10), vec![(2, 0, 10, 100), (1, 20, 10, 100)]),
            ((5, 20), vec![(1, 0, 5, 50), (2, 5, 20, 200), (1, 25, 5, 50)]),
            ((12, 3), vec![(1, 0, 10, 100), (2, 12, 3, 30), (1, 20, 10, 100)]),
            ((0, 40), vec![(2, 0, 40, 400)]),
        ] {
            let (runs, usage) = runs(&[(1, 0, 10), (1, 20, 10), (2, newer.0, newer.1)]);
            assert_eq!(summary(&runs), expected, "{newer:?}");
            for log in [1, 2] {
                let parts: Vec<_> = expected.iter().filter(|part| part.0 == log).collect();
                assert_eq!(usage.of(log).bytes, parts.iter().map(|part| part.3).sum::<u64>());
                assert_eq!(usage.of(log).entries, parts.iter().map(|part| u64::from(part.2)).sum::<u64>());
                assert_eq!(usage.of(log).parts, parts.len() as u64);
            }
        }
    }

    #[test]
    fn an_older_part_that_comes_later_only_fills_gaps() {
        let (runs, usage) = runs(&[(2, 3, 2), (3, 8, 4), (1, 0, 20)]);
        let expected = [(1, 0, 3, 30), (2, 3, 2, 20), (1, 5, 3, 30), (3, 8, 4, 40), (1, 12, 8, 80)];
        assert_eq!(summary(&runs), expected);
        assert_eq!(
            [usage.of(1), usage.of(2)].map(|log| (log.bytes, log.entries, log.parts)),
            [(140, 14, 3), (20, 2, 1)]
        );
        assert_eq!(runs.find(EntryId(13)).map(|part| part.slot_of(EntryId(13))), Some(13));
    }

    #[test]
    fn a_part_whose_slots_cannot_be_read_is_split_in_proportion() {
        let mut runs = Runs::default();
        let mut usage = Usage::default();
        runs.add(part(1, 0, 10), &Offsets::default(), &mut usage);
        runs.add(part(2, 2, 1), &Offsets::default(), &mut usage);
        assert_eq!(summary(&runs), [(1, 0, 2, 20), (2, 2, 1, 10), (1, 3, 7, 70)]);
    }

    #[test]
    fn compaction_moves_only_parts_that_are_still_in_the_old_logs() {
        let (mut runs, mut usage) = runs(&[(1, 0, 10), (2, 10, 5), (3, 15, 5), (5, 4, 2)]);
        let copy = Part::of(4, 0, 20, 100, 200);
        runs.move_to(&copy, &[1, 3], &mut usage);
        assert_eq!(
            summary(&runs),
            [(4, 0, 4, 40), (5, 4, 2, 20), (4, 6, 4, 40), (2, 10, 5, 50), (4, 15, 5, 50)]
        );
        assert_eq!(runs.find(EntryId(7)).map(|part| part.slot_of(EntryId(7))), Some(107));
        assert_eq!([usage.of(1).bytes, usage.of(3).bytes, usage.of(4).bytes], [0, 0, 130]);
        runs.move_to(&Part::of(6, 6, 9, 0, 90), &[2, 4], &mut usage);
        assert_eq!(summary(&runs), [(4, 0, 4, 40), (5, 4, 2, 20), (6, 6, 9, 90), (4, 15, 5, 50)]);
    }
}
