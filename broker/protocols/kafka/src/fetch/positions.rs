//! Notices a consumer that continues in a recreated partition at the position that it had in the deleted one. No IO.
//!
//! A fetch by name carries only an offset. The connection therefore remembers what it has last served from each partition.

use std::hash::Hash;
use std::ops::RangeInclusive;

use magnetar_common::collections::HashMap;

/// Maximum number of partitions that one connection remembers.
const PARTITIONS_MAX: usize = 10_000;

struct Served {
    incarnation: Option<u64>,
    /// The offsets at which a consumer can continue after the last fetch.
    offsets: RangeInclusive<i64>,
}

pub(crate) struct Positions<K>(HashMap<K, Served>);

impl<K> Default for Positions<K> {
    fn default() -> Self {
        Positions(HashMap::default())
    }
}

impl<K: Eq + Hash> Positions<K> {
    /// Remembers the offsets at which a consumer can continue in a partition. Returns false if the partition is not known.
    pub(crate) fn update(&mut self, key: &K, incarnation: Option<u64>, offsets: RangeInclusive<i64>) -> bool {
        let Some(served) = self.0.get_mut(key) else { return false };
        *served = Served { incarnation, offsets };
        true
    }

    pub(crate) fn insert(&mut self, key: K, incarnation: Option<u64>, offsets: RangeInclusive<i64>) {
        if self.0.len() >= PARTITIONS_MAX {
            self.0.clear();
        }
        self.0.insert(key, Served { incarnation, offsets });
    }

    /// Returns whether `offset` is a position in an earlier partition of this name. It does so only once, because the consumer
    /// then chooses a new position, which may have the same number.
    pub(crate) fn take_stale(&mut self, key: &K, incarnation: Option<u64>, offset: i64) -> bool {
        let is_other = |served: &Served| incarnation.is_some() && served.incarnation != incarnation;
        if !self.0.get(key).is_some_and(is_other) {
            return false;
        }
        self.0.remove(key).is_some_and(|served| offset > 0 && served.offsets.contains(&offset))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_continuation_in_another_incarnation_is_stale() {
        for (incarnation, offset, is_stale) in [
            (Some(2), 50, true),
            (Some(1), 50, false),
            (None, 50, false),
            (Some(2), 0, false),
            (Some(2), 51, false),
        ] {
            let mut positions = Positions::default();
            positions.insert("orders", Some(1), 0..=50);
            assert_eq!(
                positions.take_stale(&"orders", incarnation, offset),
                is_stale,
                "{incarnation:?} {offset}"
            );
            assert!(!positions.take_stale(&"orders", incarnation, offset));
        }
    }
}
