//! Moves the partitions of a consumer group to members in the racks of their leaders (KIP-881). No IO.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::assignors::{Partitions, Subscribers, may_read};

/// Time after which the racks of a topic's leaders are looked up again.
const AGE_MAX: Duration = Duration::from_secs(30);

/// Number of a member's partitions that are tried for one exchange. The first one fits unless subscriptions differ.
const CANDIDATES_MAX: usize = 16;

/// The rack of the leader of each partition of a topic. It is `None` if the leader is unknown or has no rack.
pub(crate) type TopicRacks = Vec<Option<Arc<str>>>;

/// The racks of the leaders of a group's topics, with the time of each lookup. They are not stored.
#[derive(Default)]
pub(super) struct LeaderRacks(BTreeMap<u128, (TopicRacks, Duration)>);

impl LeaderRacks {
    /// Returns the ids of the topics that need no lookup yet, in ascending order.
    pub(super) fn fresh(&self, now: Duration) -> Vec<u128> {
        self.0.iter().filter(|(_, (_, at))| now < *at + AGE_MAX).map(|(id, _)| *id).collect()
    }

    /// Records a lookup, and returns whether some leader is in another rack than before.
    pub(super) fn update(&mut self, topic: u128, mut racks: TopicRacks, now: Duration) -> bool {
        let (known, at) = self.0.entry(topic).or_default();
        // A partition that is between two leaders, or whose lookup has failed, must not change its member twice.
        racks.resize(racks.len().max(known.len()), None);
        for (rack, known) in racks.iter_mut().zip(&*known) {
            if rack.is_none() {
                rack.clone_from(known);
            }
        }
        let has_moved =
            racks.iter().enumerate().any(|(number, rack)| rack != known.get(number).unwrap_or(&None));
        *known = racks;
        *at = now;
        has_moved
    }

    pub(super) fn retain(&mut self, topics: &Subscribers) {
        self.0.retain(|id, _| topics.contains_key(id));
    }

    fn of(&self, (topic, number): (u128, i32)) -> Option<&str> {
        self.0.get(&topic)?.0.get(usize::try_from(number).ok()?)?.as_deref()
    }

    /// Changes balanced assignments so that more partitions are in their members' racks. They stay as balanced as they were.
    pub(super) fn localise(
        &self,
        topics: &Subscribers,
        racks: &[Option<&str>],
        assignments: &mut [Partitions],
    ) {
        if self.0.values().all(|(racks, _)| racks.is_empty()) {
            return;
        }
        let is_near =
            |member: usize, partition| racks[member].is_some() && racks[member] == self.of(partition);
        let far_of = |(member, all): (usize, &Partitions)| {
            Partitions::from_iter(all.iter().copied().filter(|partition| !is_near(member, *partition)))
        };
        let mut far = Vec::from_iter(assignments.iter().enumerate().map(far_of));
        // Each step brings a partition near and takes none away, so the loop terminates.
        let mut has_moved = true;
        while std::mem::take(&mut has_moved) {
            for owner in 0..assignments.len() {
                for partition in far[owner].clone() {
                    let step = |member: &usize| {
                        if assignments[*member].len() < assignments[owner].len() {
                            return Some((*member, None));
                        }
                        let mut candidates = far[*member].iter().take(CANDIDATES_MAX);
                        let given = candidates.find(|given| may_read(topics, owner, **given))?;
                        Some((*member, Some(*given)))
                    };
                    let Some(rack) = self.of(partition) else { continue };
                    let (_, subscribers) = &topics[&partition.0];
                    let mut near = subscribers.iter().filter(|member| racks[**member] == Some(rack));
                    let Some((member, given)) = near.find_map(step) else { continue };
                    far[owner].remove(&partition);
                    assignments[owner].remove(&partition);
                    assignments[member].insert(partition);
                    if let Some(given) = given {
                        far[member].remove(&given);
                        assignments[member].remove(&given);
                        assignments[owner].insert(given);
                        if !is_near(owner, given) {
                            far[owner].insert(given);
                        }
                    }
                    has_moved = true;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::groups::assignors::{Assignor, SubscribedTopic};

    const RACKS: [Option<&str>; 4] = [Some("a"), Some("b"), Some("c"), None];

    fn leaders(racks: &[usize]) -> TopicRacks {
        racks.iter().map(|rack| RACKS[*rack].map(Arc::from)).collect()
    }

    proptest! {
        #[test]
        fn a_partition_is_far_only_if_the_members_of_its_rack_are_full_of_near_ones(
            of_partitions in vec(0_usize..4, 1..60),
            of_members in vec(0_usize..4, 1..9),
        ) {
            let topics = [SubscribedTopic { id: 1, name: String::new(), partitions: of_partitions.len() as i32 }];
            let racks = Vec::from_iter(of_members.iter().map(|rack| RACKS[*rack]));
            let mut known = LeaderRacks::default();
            known.update(1, leaders(&of_partitions), Duration::ZERO);
            let mut assign = |before: &[Partitions]| {
                let members = Vec::from_iter(before.iter().map(|assignment| (&topics[..], assignment)));
                Assignor::Uniform.assign(&members, &racks, &mut known)
            };
            let assignments = assign(&vec![Partitions::new(); racks.len()]);
            prop_assert_eq!(&assign(&assignments), &assignments);
            let sizes = Vec::from_iter(assignments.iter().map(Partitions::len));
            prop_assert!(sizes.iter().max().unwrap() - sizes.iter().min().unwrap() <= 1);
            for (owner, assignment) in assignments.iter().enumerate() {
                for rack in assignment.iter().filter_map(|partition| known.of(*partition)) {
                    for member in (0..racks.len()).filter(|member| racks[*member] == Some(rack) && racks[owner] != Some(rack)) {
                        prop_assert!(sizes[member] >= sizes[owner]);
                        prop_assert!(assignments[member].iter().all(|partition| known.of(*partition) == Some(rack)));
                    }
                }
            }
        }
    }

    #[test]
    fn only_a_leader_in_another_rack_counts_as_a_move() {
        let mut known = LeaderRacks::default();
        let lookups: [&[usize]; 6] = [&[3, 3], &[0, 1], &[], &[3, 1], &[0, 1], &[0, 2]];
        let moves = lookups.map(|racks| known.update(1, leaders(racks), Duration::ZERO));
        assert_eq!(moves, [false, true, false, false, false, true]);
        assert_eq!((known.fresh(AGE_MAX / 2), known.fresh(AGE_MAX)), (vec![1], vec![]));
    }
}
