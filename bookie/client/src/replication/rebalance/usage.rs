//! Computes how much each bookie stores and should store, and which moves bring the two closer. No IO.

use magnetar_common::pools::PoolName;
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;
use std::collections::BTreeMap;

/// The stored bytes of the bookies that take part in a rebalance.
#[derive(Clone, Debug, Default)]
pub struct Usage {
    bookies: BTreeMap<BookieId, BookieUsage>,
    /// Number of replicas that were added.
    replicas: u64,
}

#[derive(Clone, Debug, Default)]
struct BookieUsage {
    pool: PoolName,
    stored: u64,
    /// The size of the bookie's disks, to which its fair share is proportional.
    capacity: u64,
}

/// Returns the bytes of a ledger that each of its bookies stores, assuming entries of equal size.
pub(super) fn replicas(record: &LedgerMetadata, entries: u64, length: u64) -> BTreeMap<BookieId, u64> {
    let ends = record.segments.keys().skip(1).map(|next| next.0).chain([entries]);
    let mut stored = BTreeMap::new();
    for ((first, ensemble), end) in record.segments.iter().zip(ends) {
        let share = end.min(entries).saturating_sub(first.0) as f64 / entries.max(1) as f64;
        let bytes = length as f64 * share * f64::from(record.write_quorum) / ensemble.len() as f64;
        for bookie in ensemble {
            *stored.entry(bookie.clone()).or_default() += bytes as u64;
        }
    }
    stored
}

impl Usage {
    /// Starts with empty bookies. A bookie of unknown capacity counts as one of the median capacity.
    pub(super) fn new(capacities: Vec<(BookieId, Option<u64>)>) -> Usage {
        let mut known = Vec::from_iter(capacities.iter().filter_map(|(_, capacity)| *capacity));
        known.sort_unstable();
        let median = known.get(known.len() / 2).copied().unwrap_or(1);
        let empty = |capacity: Option<u64>| BookieUsage {
            capacity: capacity.unwrap_or(median),
            ..BookieUsage::default()
        };
        Usage {
            bookies: capacities.into_iter().map(|(id, capacity)| (id, empty(capacity))).collect(),
            replicas: 0,
        }
    }

    pub(super) fn set_pool(&mut self, bookie: &BookieId, pool: &PoolName) {
        if let Some(usage) = self.bookies.get_mut(bookie) {
            usage.pool.clone_from(pool);
        }
    }

    pub(super) fn add(&mut self, bookie: &BookieId, bytes: u64) {
        self.replicas += 1;
        if let Some(usage) = self.bookies.get_mut(bookie) {
            usage.stored += bytes;
        }
    }

    pub(super) fn shift(&mut self, from: &BookieId, to: &BookieId, bytes: u64) {
        if let Some(usage) = self.bookies.get_mut(from) {
            usage.stored = usage.stored.saturating_sub(bytes);
        }
        if let Some(usage) = self.bookies.get_mut(to) {
            usage.stored += bytes;
        }
    }

    pub(super) fn contains(&self, bookie: &BookieId) -> bool {
        self.bookies.contains_key(bookie)
    }

    /// Returns each bookie with its stored bytes and its fair share of the bytes that its pool stores.
    pub fn rows(&self) -> impl Iterator<Item = (&BookieId, u64, u64)> {
        let mut pools: BTreeMap<&PoolName, (u64, f64)> = BTreeMap::new();
        for usage in self.bookies.values() {
            let (stored, capacity) = pools.entry(&usage.pool).or_default();
            *stored += usage.stored;
            *capacity += usage.capacity as f64;
        }
        self.bookies.iter().map(move |(id, usage)| {
            let (stored, capacity) = pools[&usage.pool];
            (id, usage.stored, (stored as f64 * usage.capacity as f64 / capacity).round() as u64)
        })
    }

    /// Returns the largest difference between a bookie's stored bytes and its fair share, as a fraction of that share.
    pub fn deviation(&self) -> f64 {
        self.rows()
            .map(|(_, stored, share)| stored.abs_diff(share) as f64 / share.max(1) as f64)
            .fold(0.0, f64::max)
    }

    /// Returns whether some bookie lacks more than `fraction` of its fair share, and at least `bytes_min`.
    pub(super) fn has_bookie_below_share(&self, fraction: f64, bytes_min: u64) -> bool {
        self.rows().any(|(_, stored, share)| {
            let lack = share.saturating_sub(stored);
            lack >= bytes_min && lack as f64 > fraction * share as f64
        })
    }

    /// Returns the bytes that would have to move for every bookie to store exactly its share.
    pub fn excess_bytes(&self) -> u64 {
        self.rows().map(|(_, stored, share)| stored.saturating_sub(share)).sum()
    }

    /// Returns the moves of one ledger's `replicas` that are worth making, as (from, to), with the best first.
    ///
    /// A move goes from a bookie above its share to one of the same pool below its share, and at least one of them is off
    /// by more than `tolerance`. It clearly narrows the gap between the two, so no later move can undo it.
    pub(super) fn moves(
        &self,
        replicas: &BTreeMap<BookieId, u64>,
        tolerance: f64,
    ) -> Vec<(BookieId, BookieId)> {
        let offsets = Vec::from_iter(self.rows().map(|(id, stored, share)| {
            let excess = stored as f64 - share as f64;
            (id, excess, excess.abs() > tolerance * share as f64)
        }));
        // Replicas below a tenth of the mean size hold too little to be worth their requests.
        let bytes_min =
            self.bookies.values().map(|usage| usage.stored).sum::<u64>() / (10 * self.replicas).max(1);
        let mut moves = Vec::new();
        for (from, excess, is_too_full) in offsets.iter().filter(|(_, excess, _)| *excess > 0.0) {
            let Some(bytes) = replicas.get(*from).filter(|bytes| **bytes > bytes_min) else { continue };
            for (to, lack, is_too_empty) in offsets.iter().filter(|(_, excess, _)| *excess < 0.0) {
                let gap = excess - lack;
                if (*is_too_full || *is_too_empty)
                    && *bytes as f64 <= 0.9 * gap
                    && !replicas.contains_key(*to)
                    && self.bookies[*from].pool == self.bookies[*to].pool
                {
                    moves.push((gap, (*from).clone(), (*to).clone()));
                }
            }
        }
        moves.sort_by(|one, other| other.0.total_cmp(&one.0));
        moves.into_iter().map(|(_, from, to)| (from, to)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bookie(number: usize) -> BookieId {
        BookieId::new(&format!("b{number}")).unwrap()
    }

    /// Rebalances ledgers of these sizes, which the first three bookies store. Returns the result and the moved bytes.
    fn rebalanced(capacities: &[u64], sizes: &[u64]) -> (Usage, u64) {
        let mut usage =
            Usage::new(capacities.iter().enumerate().map(|(n, size)| (bookie(n), Some(*size))).collect());
        let mut ledgers =
            Vec::from_iter(sizes.iter().map(|size| BTreeMap::from_iter((0..3).map(|n| (bookie(n), *size)))));
        for (bookie, bytes) in ledgers.iter().flatten() {
            usage.add(bookie, *bytes);
        }
        let mut moved = 0;
        for ledger in &mut ledgers {
            while let Some((from, to)) = usage.moves(ledger, 0.05).into_iter().next() {
                let bytes = ledger.remove(&from).unwrap();
                usage.shift(&from, &to, bytes);
                assert_eq!(ledger.insert(to, bytes), None, "a bookie got two replicas");
                moved += bytes;
            }
        }
        (usage, moved)
    }

    #[test]
    fn each_bookie_gets_a_share_in_proportion_to_its_capacity_and_little_else_moves() {
        let sizes = Vec::from_iter((0..300).map(|n| 1 + n * 7_919 % 1_000));
        for capacities in [&[1, 1, 1, 1][..], &[1; 6], &[1; 10], &[2, 2, 2, 1, 3]] {
            let (usage, moved) = rebalanced(capacities, &sizes);
            assert!(usage.deviation() <= 0.05, "{usage:?}");
            assert!(
                moved
                    <= usage.rows().filter(|(id, ..)| id.as_str() > "b2").map(|row| row.2).sum::<u64>() * 21
                        / 20
            );
        }
    }

    #[test]
    fn an_empty_pool_beside_a_full_one_is_no_imbalance() {
        let mut usage = Usage::new((0..4).map(|n| (bookie(n), Some(1))).collect());
        for number in 0..2 {
            usage.set_pool(&bookie(number), &"gold".parse().unwrap());
            usage.add(&bookie(number), 100);
        }
        assert_eq!(Vec::from_iter(usage.rows().map(|(.., share)| share)), [100, 100, 0, 0]);
    }

    #[test]
    fn a_replica_moves_only_within_its_pool() {
        let mut usage = Usage::new((0..4).map(|n| (bookie(n), Some(1))).collect());
        for number in 0..2 {
            usage.set_pool(&bookie(number), &"gold".parse().unwrap());
        }
        usage.add(&bookie(0), 100);
        usage.add(&bookie(2), 100);
        assert_eq!(usage.moves(&BTreeMap::from([(bookie(0), 20)]), 0.05), [(bookie(0), bookie(1))]);
    }

    #[test]
    fn a_bookie_is_below_its_share_only_if_it_lacks_both_the_fraction_and_the_bytes() {
        let mut usage = Usage::new((0..2).map(|n| (bookie(n), Some(1))).collect());
        assert!(!usage.has_bookie_below_share(0.2, 0));
        usage.add(&bookie(0), 130);
        usage.add(&bookie(1), 70);
        assert!(usage.has_bookie_below_share(0.2, 30));
        assert!(!usage.has_bookie_below_share(0.2, 31));
        assert!(!usage.has_bookie_below_share(0.4, 0));
    }

    #[test]
    fn nothing_moves_if_the_bookies_are_even_or_a_move_would_only_swap_their_roles() {
        assert_eq!(rebalanced(&[1; 3], &[5; 100]).1, 0);
        assert_eq!(rebalanced(&[1; 6], &[1_000]).1, 0);
    }
}
