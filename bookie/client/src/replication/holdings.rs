//! Decodes the list of a ledger's entries on one bookie, and finds the entries that are missing.
//!
//! In BookKeeper's encoding, each group describes equally long runs of consecutive entries that repeat with a
//! fixed period. A malformed list is an error, never an empty list.

use crate::protocol::quorum::Quorum;
use bytes::{Buf, Bytes};
use magnetar_proto_base::ids::EntryId;

const HEADER_BYTES: usize = 64;
const GROUP_BYTES: usize = 24;

/// The set of entries of one ledger that one bookie stores.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Holdings {
    /// The groups of entry runs, in ascending order and without overlap.
    groups: Vec<Group>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Group {
    first_start: u64,
    last_start: u64,
    size: u64,
    /// The distance between the starts of consecutive runs. It is never 0.
    period: u64,
}

/// The error when a bookie's encoded entry list is malformed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the bookie's entry list is malformed: {0}")]
pub struct MalformedList(&'static str);

impl Holdings {
    /// Decodes and validates an entry list in BookKeeper's format.
    pub fn decode(mut list: Bytes) -> Result<Self, MalformedList> {
        if list.len() < HEADER_BYTES {
            return Err(MalformedList("it is shorter than its header"));
        }
        let version = list.get_i32();
        let count = list.get_i32();
        if version != 0 {
            return Err(MalformedList("its version is unknown"));
        }
        list.advance(HEADER_BYTES - 8);
        if usize::try_from(count).ok().and_then(|count| count.checked_mul(GROUP_BYTES)) != Some(list.len()) {
            return Err(MalformedList("its length does not match its group count"));
        }
        let mut groups: Vec<Group> = Vec::new();
        while list.has_remaining() {
            let group = Group::decode(list.get_i64(), list.get_i64(), list.get_i32(), list.get_i32())?;
            if groups.last().is_some_and(|before| before.end() > group.first_start) {
                return Err(MalformedList("its groups are not in ascending order"));
            }
            groups.push(group);
        }
        Ok(Self { groups })
    }

    /// Returns whether the bookie stores the entry.
    pub fn contains(&self, entry: EntryId) -> bool {
        let after = self.groups.partition_point(|group| group.first_start <= entry.0);
        after > 0 && self.groups[after - 1].contains(entry.0)
    }

    pub(crate) fn starts_after(&self, entry: EntryId) -> bool {
        self.groups.first().is_some_and(|group| group.first_start > entry.0)
    }

    /// Returns the id after the highest stored entry, or 0 if there is none.
    pub(crate) fn end(&self) -> u64 {
        self.groups.last().map_or(0, Group::end)
    }

    /// Returns the entries from `first` to `last` that the bookie in `slot` should store but does not.
    pub fn missing(
        &self,
        quorum: Quorum,
        slot: usize,
        first: EntryId,
        last: EntryId,
    ) -> impl Iterator<Item = EntryId> {
        let range = (first.0..=last.0).map(EntryId);
        range.filter(move |entry| quorum.keeps(*entry, slot) && !self.contains(*entry))
    }
}

impl Group {
    fn decode(first_start: i64, last_start: i64, size: i32, period: i32) -> Result<Self, MalformedList> {
        let positive =
            |number: i64| u64::try_from(number).map_err(|_| MalformedList("it contains a negative number"));
        let first_start = positive(first_start)?;
        let last_start = positive(last_start)?;
        let size = positive(size.into())?;
        let period = positive(period.into())?.max(1);
        let runs_fit = first_start == last_start || (period >= size && first_start < last_start);
        if size == 0 || !runs_fit {
            return Err(MalformedList("it contains empty or overlapping runs"));
        }
        Ok(Self { first_start, last_start, size, period })
    }

    /// Returns the first entry id after this group.
    fn end(&self) -> u64 {
        self.last_start + self.size
    }

    fn contains(&self, entry: u64) -> bool {
        let Some(offset) = entry.checked_sub(self.first_start) else { return false };
        if self.first_start == self.last_start {
            return offset < self.size;
        }
        entry < self.end() && offset % self.period < self.size
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::{BufMut, BytesMut};
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn encoded(groups: &[(i64, i64, i32, i32)]) -> Bytes {
        let mut out = BytesMut::new();
        out.put_i32(0);
        out.put_i32(i32::try_from(groups.len()).expect("few"));
        out.resize(HEADER_BYTES, 0);
        for (first, last, size, period) in groups {
            out.put_i64(*first);
            out.put_i64(*last);
            out.put_i32(*size);
            out.put_i32(*period);
        }
        out.freeze()
    }

    #[test]
    fn only_entries_in_the_slots_write_sets_count_as_missing() {
        let quorum = Quorum::new(3, 2, 2).expect("valid");
        // Slot 0 should store entries 0, 2, 3, 5, 6, 8 and 9.
        let holdings = Holdings::decode(encoded(&[(2, 5, 2, 3)])).expect("a list");
        let missing: Vec<u64> =
            holdings.missing(quorum, 0, EntryId(0), EntryId(9)).map(|entry| entry.0).collect();
        assert_eq!(missing, [0, 8, 9]);
        let nothing = Holdings::default();
        assert_eq!(nothing.missing(quorum, 0, EntryId(3), EntryId(5)).count(), 2);
    }

    #[test]
    fn a_malformed_list_is_an_error_not_an_empty_list() {
        for groups in [
            &[(5, 4, 1, 1)][..],
            &[(-1, -1, 1, 0)],
            &[(0, 0, 0, 0)],
            &[(0, 9, 5, 3)],
            &[(0, 0, 5, 0), (4, 4, 1, 0)],
        ] {
            assert!(Holdings::decode(encoded(groups)).is_err(), "{groups:?}");
        }
        let list = encoded(&[(0, 0, 1, 0)]);
        assert!(Holdings::decode(list.slice(..list.len() - 1)).is_err());
        assert!(Holdings::decode(list.slice(..10)).is_err());
    }

    proptest! {
        #[test]
        fn any_bytes_are_a_list_or_an_error(bytes: Vec<u8>) {
            let _ = Holdings::decode(bytes.into());
        }

        #[test]
        fn groups_mean_what_upstream_means_by_them(
            groups in prop::collection::vec((0_i64..10, 0_i64..4, 1_i32..5, 0_i32..4), 0..5),
        ) {
            let mut next = 0;
            let mut wanted = BTreeSet::new();
            let mut list = Vec::new();
            for (gap, more, size, slack) in groups {
                let first = next + gap;
                let period = size + slack;
                let last = first + more * i64::from(period);
                list.push((first, last, size, if more == 0 { 0 } else { period }));
                for start in (0..=more).map(|run| first + run * i64::from(period)) {
                    wanted.extend(start..start + i64::from(size));
                }
                next = last + i64::from(size);
            }
            let holdings = Holdings::decode(encoded(&list)).expect("a list");
            for entry in 0..next + 5 {
                prop_assert_eq!(holdings.contains(EntryId(entry as u64)), wanted.contains(&entry), "{}", entry);
            }
        }
    }
}
