//! Plans the repair of a ledger, as a pure function of its metadata and the status of its bookies.
//!
//! A plan never replaces a bookie in a segment that can still grow, because only a recovery can determine
//! which entries of that segment exist.

use magnetar_proto_base::ids::EntryId;
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};

/// The status of a bookie for re-replication: whether it has, and can keep, the replicas that the metadata
/// assigns to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BookieStatus {
    /// The bookie is assumed to have all its replicas.
    Sound,
    /// The bookie is running but may be missing replicas, so its entries must be listed.
    Suspect,
    /// The bookie is running but is being drained, so its replicas must be moved.
    Leaving,
    /// The bookie is not running, so its replicas must be recreated on another bookie.
    Gone,
}

impl BookieStatus {
    /// Classifies a bookie. A bookie that is neither draining nor listed in the ledger's under-replication
    /// mark is `Sound`, even if it is briefly unavailable.
    pub fn of(serves: bool, is_draining: bool, is_suspect: bool) -> Self {
        match (serves, is_draining, is_suspect) {
            (_, false, false) => Self::Sound,
            (false, ..) => Self::Gone,
            (true, true, _) => Self::Leaving,
            (true, false, true) => Self::Suspect,
        }
    }
}

/// The entries of one ledger segment that one bookie stores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fragment {
    /// The first entry of the segment, which is its key in the ledger's metadata.
    pub segment: EntryId,
    /// The last entry of the segment. `None` if the segment is empty or still `unsettled`.
    pub last: Option<EntryId>,
    /// The bookie's position in the segment's ensemble.
    pub slot: usize,
    /// The bookie that the metadata lists in this slot.
    pub bookie: BookieId,
    /// The status of the bookie, which is never [`BookieStatus::Sound`].
    pub standing: BookieStatus,
    /// Whether entries may still be added to the segment. If so, only entries up to the last add confirmed
    /// can be checked, and the metadata must not be changed.
    pub unsettled: bool,
}

/// The steps that are needed to restore a ledger's replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Whether the ledger must be recovered first, because it is not closed and its last ensemble contains a
    /// lost or draining bookie.
    pub abandoned: bool,
    /// The fragments that can be repaired now, in segment order.
    pub fragments: Vec<Fragment>,
}

impl Plan {
    /// Returns whether the ledger needs no repair.
    pub fn is_empty(&self) -> bool {
        !self.abandoned && self.fragments.is_empty()
    }
}

/// Builds the repair plan for a ledger. `standing` returns the status of each bookie.
pub fn plan(record: &LedgerMetadata, standing: impl Fn(&BookieId) -> BookieStatus) -> Plan {
    let mut plan = Plan::default();
    let mut segments = record.segments.iter().peekable();
    while let Some((first, ensemble)) = segments.next() {
        let next = segments.peek().map(|(next, _)| **next);
        let (last, settled) = match (next, record.state) {
            (Some(next), _) => (next.0.checked_sub(1).map(EntryId), true),
            (None, LedgerState::Closed { last_entry, .. }) => (last_entry.filter(|last| last >= first), true),
            (None, LedgerState::Open | LedgerState::InRecovery) => (None, false),
        };
        for (slot, bookie) in ensemble.iter().enumerate() {
            let standing = standing(bookie);
            match standing {
                BookieStatus::Sound => continue,
                BookieStatus::Leaving | BookieStatus::Gone if !settled => plan.abandoned = true,
                BookieStatus::Suspect | BookieStatus::Leaving | BookieStatus::Gone => {
                    plan.fragments.push(Fragment {
                        segment: *first,
                        last,
                        slot,
                        bookie: bookie.clone(),
                        standing,
                        unsettled: !settled,
                    })
                }
            }
        }
    }
    plan
}

/// Returns the metadata with `by` replacing the fragment's bookie, in that segment only. Returns `None` if
/// the metadata has changed since the fragment was planned, in which case the caller must plan again.
pub fn replaced(record: &LedgerMetadata, fragment: &Fragment, by: &BookieId) -> Option<LedgerMetadata> {
    let same = plan(
        record,
        |bookie| if *bookie == fragment.bookie { fragment.standing } else { BookieStatus::Sound },
    );
    if fragment.unsettled || !same.fragments.contains(fragment) {
        return None;
    }
    let mut record = record.clone();
    let ensemble = record.segments.get_mut(&fragment.segment)?;
    if ensemble.contains(by) {
        return None;
    }
    ensemble[fragment.slot] = by.clone();
    Some(record)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use magnetar_proto_bookkeeper::entry::DigestType;
    use std::collections::BTreeMap;

    fn id(name: &str) -> BookieId {
        BookieId::new(name).expect("an id")
    }

    fn record(state: LedgerState, segments: &[(u64, &str)]) -> LedgerMetadata {
        let segment = |(first, names): &(u64, &str)| (EntryId(*first), names.split(' ').map(id).collect());
        LedgerMetadata {
            ensemble_size: 3,
            write_quorum: 3,
            ack_quorum: 2,
            state,
            segments: segments.iter().map(segment).collect(),
            digest: DigestType::Crc32c,
            password: Bytes::new(),
            ctime_ms: None,
            custom: BTreeMap::new(),
            c_token: None,
        }
    }

    fn closed(last: u64) -> LedgerState {
        LedgerState::Closed { last_entry: Some(EntryId(last)), length: 1 }
    }

    fn gone(name: &str) -> impl Fn(&BookieId) -> BookieStatus {
        move |bookie| if bookie.as_str() == name { BookieStatus::Gone } else { BookieStatus::Sound }
    }

    /// Returns the first entry, the last entry and the slot of each fragment.
    fn shapes(plan: &Plan) -> Vec<(u64, Option<u64>, usize)> {
        plan.fragments.iter().map(|f| (f.segment.0, f.last.map(|last| last.0), f.slot)).collect()
    }

    #[test]
    fn an_unmarked_bookie_is_not_replaced_during_a_brief_outage() {
        assert_eq!(BookieStatus::of(false, false, false), BookieStatus::Sound);
        assert_eq!(BookieStatus::of(false, false, true), BookieStatus::Gone);
        assert_eq!(BookieStatus::of(false, true, false), BookieStatus::Gone);
        assert_eq!(
            BookieStatus::of(true, false, true),
            BookieStatus::Suspect,
            "a running bookie may still have all its entries"
        );
        assert_eq!(BookieStatus::of(true, true, true), BookieStatus::Leaving);
    }

    #[test]
    fn every_segment_that_names_a_lost_bookie_is_a_fragment() {
        let record = record(closed(99), &[(0, "a b c"), (40, "a d c"), (70, "d b c")]);
        let plan = plan(&record, gone("a"));
        assert_eq!((plan.abandoned, shapes(&plan)), (false, vec![(0, Some(39), 0), (40, Some(69), 0)]));
    }

    #[test]
    fn segments_without_entries_are_fragments_too() {
        let empty = LedgerState::Closed { last_entry: None, length: 0 };
        assert_eq!(shapes(&plan(&record(empty, &[(0, "a b c")]), gone("b"))), [(0, None, 1)]);
        // In this ledger, the writer changed the ensemble and then wrote no more entries.
        let late = record(closed(9), &[(0, "x b c"), (10, "a b c")]);
        assert_eq!(shapes(&plan(&late, gone("a"))), [(10, None, 0)]);
    }

    #[test]
    fn the_last_segment_of_a_ledger_that_is_not_closed_waits_for_a_recovery() {
        for state in [LedgerState::Open, LedgerState::InRecovery] {
            let record = record(state, &[(0, "a b c"), (40, "a d c")]);
            let lost = plan(&record, gone("a"));
            assert_eq!((lost.abandoned, shapes(&lost)), (true, vec![(0, Some(39), 0)]));
            let moved_on = plan(&record, gone("b"));
            assert_eq!((moved_on.abandoned, shapes(&moved_on)), (false, vec![(0, Some(39), 1)]));
        }
    }

    #[test]
    fn a_bookie_that_came_back_does_not_cost_a_writer_its_ledger() {
        let record = record(LedgerState::Open, &[(0, "a b c")]);
        let plan = plan(&record, |_| BookieStatus::Suspect);
        assert!(!plan.abandoned && plan.fragments.iter().all(|fragment| fragment.unsettled));
    }

    #[test]
    fn only_the_slot_and_the_segment_that_were_repaired_are_changed() {
        let before = record(closed(99), &[(0, "a b c"), (40, "a d c")]);
        let fragments = plan(&before, gone("a")).fragments;
        let after = replaced(&before, &fragments[0], &id("e")).expect("the metadata still matches the plan");
        assert_eq!(after, record(closed(99), &[(0, "e b c"), (40, "a d c")]));
    }

    #[test]
    fn a_record_that_has_changed_is_planned_for_anew() {
        let before = record(LedgerState::Open, &[(0, "a b c"), (40, "d b c")]);
        let fragment = plan(&before, gone("a")).fragments.remove(0);
        let by = id("e");
        for other in [
            record(LedgerState::Open, &[(0, "x b c"), (40, "d b c")]),
            record(LedgerState::Open, &[(0, "a b c")]),
            record(LedgerState::Open, &[(0, "a b c"), (50, "d b c")]),
            record(closed(9), &[(0, "a b e"), (40, "d b c")]),
        ] {
            assert_eq!(replaced(&other, &fragment, &by), None, "{other:?}");
        }
        let written_on = record(closed(60), &[(0, "a b c"), (40, "d b c"), (55, "d x c")]);
        assert!(
            replaced(&written_on, &fragment, &by).is_some(),
            "changes to later segments do not invalidate the fragment"
        );
    }
}
