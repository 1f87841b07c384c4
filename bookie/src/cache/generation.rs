//! One generation of the write cache, with its entries grouped by ledger and sorted by entry id.

use magnetar_common::collections::{HashMap, HashSet};
use magnetar_proto_base::ids::{EntryId, LedgerId};
use tokio::sync::OwnedSemaphorePermit;

use crate::body::{Body, TailId};

/// The entries accepted between two flushes. A generation is immutable once its flush has started.
#[derive(Default)]
pub(crate) struct Generation {
    ledgers: HashMap<LedgerId, Vec<(EntryId, Body)>>,
    /// The tails of all entries that were inserted.
    tails: HashSet<TailId>,
    /// Total number of entries in `ledgers`.
    entries: u64,
    /// Total length of the heads in `ledgers`, and of the `tails`.
    body_bytes: u64,
    /// The write cache capacity reserved for these entries. The capacity is released when the generation is
    /// dropped.
    permit: Option<OwnedSemaphorePermit>,
}

impl Generation {
    /// Inserts an entry, replacing any earlier entry with the same id.
    pub(crate) fn insert(&mut self, ledger: LedgerId, entry: EntryId, body: Body) {
        self.body_bytes += self.bytes_added_by(&body) as u64;
        if let Some(tail) = &body.tail {
            self.tails.insert(tail.id);
        }
        let entries = self.ledgers.entry(ledger).or_default();
        self.entries += 1;
        match entries.last() {
            Some((last, _)) if *last >= entry => match entries.binary_search_by_key(&entry, |(id, _)| *id) {
                Ok(at) => {
                    self.body_bytes -= entries[at].1.head.len() as u64;
                    entries[at].1 = body;
                    self.entries -= 1;
                }
                Err(at) => entries.insert(at, (entry, body)),
            },
            _ => entries.push((entry, body)),
        }
    }

    /// Returns the length of a body without the tail that this generation already has.
    pub(crate) fn bytes_added_by(&self, body: &Body) -> usize {
        let has_tail = body.tail.as_ref().is_some_and(|tail| self.tails.contains(&tail.id));
        if has_tail { body.head.len() } else { body.len() }
    }

    pub(crate) fn has_tails(&self) -> bool {
        !self.tails.is_empty()
    }

    pub(crate) fn get(&self, ledger: LedgerId, entry: EntryId) -> Option<&Body> {
        let entries = self.ledgers.get(&ledger)?;
        // Unless the ledger is striped, its ids are consecutive, and the position follows from the first id.
        let distance = usize::try_from(entry.0.checked_sub(entries.first()?.0.0)?).ok();
        let at = distance
            .filter(|at| entries.get(*at).is_some_and(|(id, _)| *id == entry))
            .or_else(|| entries.binary_search_by_key(&entry, |(id, _)| *id).ok())?;
        Some(&entries[at].1)
    }

    /// Takes ownership of the write cache permit that was acquired for newly inserted entries.
    pub(crate) fn hold(&mut self, permit: OwnedSemaphorePermit) {
        match &mut self.permit {
            Some(held) => held.merge(permit),
            None => self.permit = Some(permit),
        }
    }

    /// Returns the number of bytes of write cache capacity that this generation holds.
    pub(crate) fn bytes(&self) -> usize {
        self.permit.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }

    pub(crate) fn entries(&self) -> u64 {
        self.entries
    }

    pub(crate) fn body_bytes(&self) -> u64 {
        self.body_bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ledgers.is_empty()
    }

    /// Returns the ids of a ledger's entries in this generation, in ascending order.
    pub(crate) fn entries_of(&self, ledger: LedgerId) -> impl Iterator<Item = EntryId> + '_ {
        self.ledgers.get(&ledger).into_iter().flatten().map(|(entry, _)| *entry)
    }

    /// Removes a ledger's entries. Their write cache capacity is released only when the generation is
    /// dropped.
    pub(crate) fn remove(&mut self, ledger: LedgerId) {
        let removed = self.ledgers.remove(&ledger).unwrap_or_default();
        self.entries -= removed.len() as u64;
        self.body_bytes -= removed.iter().map(|(_, body)| body.head.len() as u64).sum::<u64>();
    }

    /// Returns all entries, sorted by ledger id and then by entry id.
    pub(crate) fn sorted(&self) -> impl Iterator<Item = (LedgerId, EntryId, Body)> + '_ {
        let mut ledgers: Vec<_> = self.ledgers.iter().collect();
        ledgers.sort_unstable_by_key(|(ledger, _)| **ledger);
        ledgers.into_iter().flat_map(|(ledger, entries)| {
            entries.iter().map(move |(entry, body)| (*ledger, *entry, body.clone()))
        })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn body(n: u8) -> Body {
        Body::from(Bytes::from(vec![n]))
    }

    #[test]
    fn entries_come_out_sorted_whatever_their_order_of_arrival() {
        let mut generation = Generation::default();
        for (ledger, entry) in [(2, 5), (1, 3), (2, 1), (2, 9), (1, 0)] {
            generation.insert(LedgerId(ledger), EntryId(entry), body(entry as u8));
        }
        let order: Vec<_> = generation.sorted().map(|(l, e, b)| (l.0, e.0, b.head[0])).collect();
        assert_eq!(order, [(1, 0, 0), (1, 3, 3), (2, 1, 1), (2, 5, 5), (2, 9, 9)]);
    }

    #[test]
    fn an_entry_is_found_among_consecutive_ids_and_after_gaps() {
        let mut generation = Generation::default();
        let ids = [3, 4, 5, 8, 9, 20];
        for id in ids {
            generation.insert(LedgerId(1), EntryId(id.into()), body(id));
        }
        for id in 0..25 {
            let expected = ids.contains(&id).then(|| body(id));
            assert_eq!(generation.get(LedgerId(1), EntryId(id.into())), expected.as_ref(), "entry {id}");
        }
    }

    #[test]
    fn the_newest_copy_of_an_entry_wins() {
        let mut generation = Generation::default();
        generation.insert(LedgerId(1), EntryId(1), body(1));
        generation.insert(LedgerId(1), EntryId(2), body(2));
        generation.insert(LedgerId(1), EntryId(1), body(9));
        assert_eq!(generation.get(LedgerId(1), EntryId(1)), Some(&body(9)));
        assert_eq!(generation.get(LedgerId(1), EntryId(3)), None);
        assert_eq!((generation.sorted().count(), generation.entries()), (2, 2));
        assert_eq!(generation.body_bytes(), 2);
        generation.remove(LedgerId(1));
        assert_eq!(generation.entries(), 0);
    }
}
