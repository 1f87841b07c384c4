//! Tracks the entries that were already read and must be offered before any new entry.

use std::collections::BTreeMap;

use magnetar_common::collections::HashMap;
use magnetar_proto_base::ids::Position;

/// The set of entries that wait for delivery or redelivery, ordered by position. It holds only positions; the
/// bytes are in the tail cache or are read again. Its size is bounded by the look-ahead limit plus the limit
/// on unacknowledged messages.
#[derive(Debug, Default)]
pub struct Replay {
    entries: BTreeMap<Position, Option<u32>>,
    per_tag: HashMap<u32, u32>,
}

impl Replay {
    pub fn add(&mut self, position: Position, tag: Option<u32>) {
        let before = self.entries.insert(position, tag);
        if before == Some(tag) {
            return;
        }
        self.uncount(before.flatten());
        if let Some(tag) = tag {
            *self.per_tag.entry(tag).or_default() += 1;
        }
    }

    pub fn remove(&mut self, position: Position) -> bool {
        let Some(tag) = self.entries.remove(&position) else { return false };
        self.uncount(tag);
        true
    }

    fn uncount(&mut self, tag: Option<u32>) {
        if let Some(tag) = tag
            && let Some(n) = self.per_tag.get_mut(&tag)
        {
            *n -= 1;
            if *n == 0 {
                self.per_tag.remove(&tag);
            }
        }
    }

    pub fn remove_up_to(&mut self, last: Position) {
        while let Some((&first, _)) = self.entries.first_key_value()
            && first <= last
        {
            self.remove(first);
        }
    }

    pub fn contains(&self, position: Position) -> bool {
        self.entries.contains_key(&position)
    }

    /// Returns whether the set contains an entry with this tag.
    pub(crate) fn has_tag(&self, tag: u32) -> bool {
        self.per_tag.contains_key(&tag)
    }

    pub fn iter(&self) -> impl Iterator<Item = (Position, Option<u32>)> + '_ {
        self.entries.iter().map(|(p, t)| (*p, *t))
    }

    pub fn first(&self, count_max: usize) -> Vec<Position> {
        self.entries.keys().copied().take(count_max).collect()
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }
}
