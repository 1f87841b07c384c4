//! Chooses the ensembles that lead to a ledger's entries, as a pure function of the entries that each bookie has.

use crate::protocol::quorum::Quorum;
use crate::replication::holdings::Holdings;
use crate::replication::inventory::segments;
use magnetar_proto_base::ids::EntryId;
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The entries of one ledger on each bookie that has answered.
pub(super) type Inventories = BTreeMap<BookieId, Holdings>;

/// Turns the consecutive entries that any bookies have of an open last segment into completed segments. The ledger then
/// ends with an empty segment on its former last ensemble, so that a recovery still has to fence those bookies.
pub(super) fn complete_last_segment(record: &mut LedgerMetadata, quorum: Quorum, inventories: &Inventories) {
    let (start, listed) = record.last_segment();
    let listed = listed.to_vec();
    let limit = inventories.values().map(Holdings::end).max().unwrap_or(0);
    let has = |bookie: &BookieId, entry| inventories.get(bookie).is_some_and(|held| held.contains(entry));
    let mut ensemble = listed.clone();
    let mut next = start;
    while inventories.values().any(|held| held.contains(next)) {
        if !quorum.write_set(next).any(|slot| has(&ensemble[slot], next)) {
            ensemble = best_ensemble(&ensemble, quorum, inventories, next.0..limit);
            record.segments.insert(next, ensemble.clone());
        }
        next = next.next();
    }
    record.segments.insert(next, listed);
}

/// Returns the ensemble whose bookies have the longest runs of their slots' entries. If any bookie has the first entry,
/// one in that entry's write set has it.
fn best_ensemble(
    before: &[BookieId],
    quorum: Quorum,
    inventories: &Inventories,
    entries: Range<u64>,
) -> Vec<BookieId> {
    let mut candidates = Vec::new();
    for (slot, incumbent) in before.iter().enumerate() {
        let Some(first) = entries.clone().map(EntryId).find(|entry| quorum.keeps(*entry, slot)) else {
            continue;
        };
        for (bookie, held) in inventories.iter().filter(|(_, held)| held.contains(first)) {
            let run_end = first_missing(held, quorum, slot, entries.clone()).unwrap_or(entries.end);
            let rank = (first.0 == entries.start, run_end, bookie == incumbent);
            candidates.push((Reverse(rank), slot, bookie));
        }
    }
    candidates.sort();
    let mut ensemble = before.to_vec();
    let mut filled = BTreeSet::new();
    for (_, slot, bookie) in candidates {
        let is_taken = filled.iter().any(|other: &usize| ensemble[*other] == *bookie);
        if !is_taken && filled.insert(slot) {
            place(&mut ensemble, slot, bookie);
        }
    }
    ensemble
}

/// Gives each slot of a completed segment whose bookie lacks entries to a bookie that has all of them, if there is one.
/// Returns the listed bookies that are not known to have all their entries afterwards.
pub(super) fn reassign(
    record: &mut LedgerMetadata,
    quorum: Quorum,
    inventories: &Inventories,
) -> BTreeSet<BookieId> {
    let completed = Vec::from_iter(segments(record).filter_map(|segment| Some(segment.first..segment.end?)));
    let nothing = Holdings::default();
    let mut lacking = BTreeSet::new();
    for (entries, ensemble) in completed.into_iter().zip(record.segments.values_mut()) {
        let is_complete = |bookie: &BookieId, slot: usize| {
            let held = inventories.get(bookie).unwrap_or(&nothing);
            first_missing(held, quorum, slot, entries.clone()).is_none()
        };
        // A bookie that leaves one slot may be right for another, so the search starts again after each change. Each
        // change completes a slot for good.
        loop {
            let incomplete =
                Vec::from_iter((0..ensemble.len()).filter(|slot| !is_complete(&ensemble[*slot], *slot)));
            let is_free = |bookie: &BookieId| {
                ensemble
                    .iter()
                    .position(|member| member == bookie)
                    .is_none_or(|slot| incomplete.contains(&slot))
            };
            let change = incomplete.iter().find_map(|slot| {
                let bookie =
                    inventories.keys().find(|bookie| is_free(bookie) && is_complete(bookie, *slot))?;
                Some((*slot, bookie))
            });
            let Some((slot, bookie)) = change else {
                lacking.extend(incomplete.iter().map(|slot| ensemble[*slot].clone()));
                break;
            };
            place(ensemble, slot, bookie);
        }
    }
    lacking
}

/// Puts a bookie into a slot. If it is already a member, it changes places with the slot's bookie.
fn place(ensemble: &mut [BookieId], slot: usize, bookie: &BookieId) {
    match ensemble.iter().position(|member| member == bookie) {
        Some(other) => ensemble.swap(slot, other),
        None => ensemble[slot] = bookie.clone(),
    }
}

fn first_missing(held: &Holdings, quorum: Quorum, slot: usize, entries: Range<u64>) -> Option<u64> {
    let last = EntryId(entries.end).prev()?;
    held.missing(quorum, slot, EntryId(entries.start), last).next().map(|entry| entry.0)
}
