//! Chooses the priority at which a message of a group waits, so that priorities never reorder the group.
//!
//! The priorities of a group's waiting messages never rise along the log. A message gets the nearest priority to its own that
//! keeps this rule, so a group's waiting messages form a few steps, and only those are remembered.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use magnetar_proto_base::ids::Position;

/// Minimum number of calls between two searches for the groups without a waiting message.
const CLEANING_CALLS_MIN: usize = 1_024;
/// The memory of a group with up to four steps.
const GROUP_BYTES: usize = 256;

/// The range of the log in which a group's waiting messages have one priority.
#[derive(Clone, Copy, Debug)]
struct Step {
    first: Position,
    last: Position,
    priority: u8,
}

#[derive(Debug, Default)]
pub struct GroupRanks {
    /// Each group's steps in the order of the log, and so with falling priorities. The groups beyond the limit count as one,
    /// whose key is `None`.
    by_group: BTreeMap<Option<u32>, Vec<Step>>,
    calls_until_cleaning: usize,
}

impl GroupRanks {
    /// Returns the priority at which the caller must now let an entry with messages of these groups wait. `is_waiting` says
    /// whether any entry of a range waits at a priority.
    ///
    /// Returns `None` if the groups need different priorities, which can happen only to an entry that has returned. The
    /// caller must then start again, and rank all entries in the order of the log.
    pub fn rank(
        &mut self,
        groups: impl IntoIterator<Item = u32>,
        position: Position,
        own_priority: u8,
        groups_max: usize,
        is_waiting: impl Fn(u8, RangeInclusive<Position>) -> bool,
    ) -> Option<u8> {
        let is_needed = |step: &Step| is_waiting(step.priority, step.first..=step.last);
        if self.calls_until_cleaning == 0 {
            self.by_group.retain(|_, steps| steps.iter().any(is_needed));
            self.calls_until_cleaning = self.by_group.len().max(CLEANING_CALLS_MIN);
        }
        self.calls_until_cleaning -= 1;
        self.clean(None, is_needed);
        // A group may have messages among the shared steps for as long as there are any.
        let is_full = self.by_group.len() >= groups_max || self.by_group.contains_key(&None);
        let key_of = |group: u32| (!is_full || self.by_group.contains_key(&Some(group))).then_some(group);
        let keys = BTreeSet::from_iter(groups.into_iter().map(key_of));
        let mut lowest = u8::MIN;
        let mut highest = u8::MAX;
        for key in &keys {
            self.clean(*key, is_needed);
            for step in self.by_group.get(key).into_iter().flatten() {
                if step.first <= position {
                    highest = highest.min(step.priority);
                }
                if step.last >= position {
                    lowest = lowest.max(step.priority);
                }
            }
        }
        if lowest > highest {
            return None;
        }
        let priority = own_priority.clamp(lowest, highest);
        for key in keys {
            add_to_steps(self.by_group.entry(key).or_default(), position, priority);
        }
        Some(priority)
    }

    /// Forgets the steps of a group in which no message waits.
    fn clean(&mut self, key: Option<u32>, is_needed: impl Fn(&Step) -> bool) {
        let Some(steps) = self.by_group.get_mut(&key) else { return };
        steps.retain(is_needed);
        if steps.is_empty() {
            self.by_group.remove(&key);
        }
    }

    pub fn memory_bytes(&self) -> usize {
        GROUP_BYTES * self.by_group.len()
    }
}

fn add_to_steps(steps: &mut Vec<Step>, position: Position, priority: u8) {
    let index = steps.partition_point(|step| step.priority > priority);
    match steps.get_mut(index).filter(|step| step.priority == priority) {
        Some(step) => {
            step.first = step.first.min(position);
            step.last = step.last.max(position);
        }
        None => steps.insert(index, Step { first: position, last: position, priority }),
    }
}

#[cfg(test)]
mod tests {
    use magnetar_proto_base::ids::{EntryId, LedgerId};
    use proptest::prelude::*;

    use super::*;
    use crate::Ranking;

    fn at(number: usize) -> Position {
        Position::new(LedgerId(number as u64 / 10), EntryId(number as u64 % 10))
    }

    /// A queue whose entries are numbered from 0.
    struct Queue {
        groups_max: usize,
        /// The groups and the own priority of each entry.
        entries: Vec<(Vec<u32>, u8)>,
        ranks: GroupRanks,
        ranking: Ranking,
    }

    impl Queue {
        fn new(groups_max: usize) -> Queue {
            Queue {
                groups_max,
                entries: Vec::new(),
                ranks: GroupRanks::default(),
                ranking: Ranking::default(),
            }
        }

        fn offer(&mut self, number: usize) -> Option<u8> {
            let (groups, own) = self.entries[number].clone();
            let is_waiting = |priority, range| self.ranking.has_any(priority, range);
            let priority = self.ranks.rank(groups, at(number), own, self.groups_max, is_waiting)?;
            self.ranking.insert(at(number), priority, 1, 0);
            Some(priority)
        }

        fn publish(&mut self, groups: &[u32], priority: u8) -> Option<u8> {
            self.entries.push((groups.to_vec(), priority));
            self.offer(self.entries.len() - 1)
        }

        fn waiting(&self) -> Vec<(usize, u8)> {
            let ranked = |number| Some((number, self.ranking.priority_of(at(number))?));
            (0..self.entries.len()).filter_map(ranked).collect()
        }
    }

    #[test]
    fn a_message_loses_its_priority_only_while_an_earlier_one_of_its_group_waits() {
        let mut queue = Queue::new(9);
        assert_eq!([queue.publish(&[1], 2), queue.publish(&[1], 9)], [Some(2), Some(2)]);
        assert_eq!([queue.publish(&[2], 9), queue.publish(&[], 9)], [Some(9), Some(9)]);
        queue.ranking.remove_up_to(at(1));
        assert_eq!(queue.publish(&[1], 7), Some(7));
        assert_eq!(
            queue.offer(0),
            Some(7),
            "a message that returns comes before the later ones of its group"
        );
    }

    #[test]
    fn the_groups_beyond_the_limit_take_no_memory_of_their_own() {
        let mut queue = Queue::new(10);
        for group in 0..5_000 {
            queue.publish(&[group], 4);
        }
        assert_eq!(queue.ranks.memory_bytes(), 11 * GROUP_BYTES);
    }

    proptest! {
        #[test]
        fn no_waiting_message_ranks_before_an_earlier_one_of_its_group(
            groups_max in 0..6_usize,
            steps in prop::collection::vec((0..6_u8, prop::collection::vec(0..5_u32, 0..3), 0..4_u8, 0..60_usize), 0..80),
        ) {
            let mut queue = Queue::new(groups_max);
            for (step, groups, priority, number) in steps {
                match step {
                    0 => _ = queue.ranking.remove(at(number)),
                    1 => {
                        for first in queue.ranking.first(2) {
                            queue.ranking.remove(first);
                        }
                    }
                    2 if number < queue.entries.len() => {
                        let given = queue.offer(number);
                        prop_assert!(given.is_some() || queue.entries[number].0.len() > 1);
                    }
                    _ => {
                        let given = queue.publish(&groups, priority);
                        prop_assert!(given.is_some_and(|given| given <= priority));
                    }
                }
                let waiting = queue.waiting();
                for (index, (earlier, earlier_priority)) in waiting.iter().enumerate() {
                    for (later, later_priority) in &waiting[index + 1..] {
                        let is_shared = |group: &u32| queue.entries[*later].0.contains(group);
                        let shares_group = queue.entries[*earlier].0.iter().any(is_shared);
                        prop_assert!(!shares_group || earlier_priority >= later_priority);
                    }
                }
            }
        }
    }
}
