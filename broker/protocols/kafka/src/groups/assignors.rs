//! Implements the server-side assignors, which distribute partitions among the members of a consumer group.
//! No IO.

use std::collections::{BTreeMap, BTreeSet};

use super::racks::LeaderRacks;

/// A set of partitions, each identified by topic id and partition number.
pub(crate) type Partitions = BTreeSet<(u128, i32)>;

/// A topic that a member subscribes to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SubscribedTopic {
    pub(crate) id: u128,
    /// The topic name as the member wrote it.
    pub(crate) name: String,
    pub(crate) partitions: i32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Assignor {
    /// Distributes partitions as evenly as possible, and moves as few as possible.
    #[default]
    Uniform,
    /// Gives a member the same partition numbers of each topic, so that topics can be joined by key.
    Range,
}

impl Assignor {
    pub(crate) fn named(name: &str) -> Option<Assignor> {
        [Assignor::Uniform, Assignor::Range].into_iter().find(|assignor| assignor.name() == name)
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Assignor::Uniform => "uniform",
            Assignor::Range => "range",
        }
    }

    /// Returns the new assignment of each member, given each member's subscribed topics and current
    /// assignment. The uniform assignor prefers a member whose entry in `racks` is the rack of the partition's leader.
    pub(super) fn assign(
        self,
        members: &[(&[SubscribedTopic], &Partitions)],
        racks: &[Option<&str>],
        leaders: &mut LeaderRacks,
    ) -> Vec<Partitions> {
        let topics = subscribers_by_topic(members);
        leaders.retain(&topics);
        let mut assignments = vec![Partitions::new(); members.len()];
        match self {
            Assignor::Range => {
                for (id, (partitions, subscribers)) in &topics {
                    range(*id, *partitions, subscribers, &mut assignments);
                }
            }
            Assignor::Uniform => {
                uniform(&topics, members, &mut assignments);
                leaders.localise(&topics, racks, &mut assignments);
            }
        }
        debug_assert!(
            is_complete(&Vec::from_iter(members.iter().map(|(topics, _)| *topics).zip(&assignments))),
            "an assignor gives each subscribed partition to exactly one of its subscribers"
        );
        assignments
    }
}

/// A map from each topic id to the topic's partition count and the indexes of the members that subscribe to
/// it.
pub(super) type Subscribers = BTreeMap<u128, (i32, Vec<usize>)>;

fn subscribers_by_topic(members: &[(&[SubscribedTopic], &Partitions)]) -> Subscribers {
    let mut topics = Subscribers::new();
    for (member, (subscribed, _)) in members.iter().enumerate() {
        for topic in *subscribed {
            let (partitions, subscribers) = topics.entry(topic.id).or_default();
            // Members learn of added partitions at different times, so the highest count is used.
            *partitions = topic.partitions.max(*partitions);
            subscribers.push(member);
        }
    }
    topics
}

pub(super) fn may_read(topics: &Subscribers, member: usize, (id, number): (u128, i32)) -> bool {
    topics.get(&id).is_some_and(|(partitions, subscribers)| {
        (0..*partitions).contains(&number) && subscribers.binary_search(&member).is_ok()
    })
}

/// Returns true if the assignments give every subscribed partition to exactly one of its subscribers, and
/// contain nothing else.
pub(super) fn is_complete(members: &[(&[SubscribedTopic], &Partitions)]) -> bool {
    let topics = subscribers_by_topic(members);
    let mut seen = Partitions::new();
    let is_valid = members.iter().enumerate().all(|(member, (_, assignment))| {
        assignment.iter().all(|partition| may_read(&topics, member, *partition) && seen.insert(*partition))
    });
    is_valid && seen.len() == topics.values().map(|(partitions, _)| *partitions as usize).sum::<usize>()
}

fn range(id: u128, partitions: i32, subscribers: &[usize], assignments: &mut [Partitions]) {
    let mut numbers = 0..partitions;
    let count = partitions as usize;
    for (rank, member) in subscribers.iter().enumerate() {
        let own = count / subscribers.len() + usize::from(rank < count % subscribers.len());
        assignments[*member].extend(numbers.by_ref().take(own).map(|number| (id, number)));
    }
}

fn uniform(
    topics: &Subscribers,
    members: &[(&[SubscribedTopic], &Partitions)],
    assignments: &mut [Partitions],
) {
    let mut owners = BTreeMap::new();
    for (member, (_, before)) in members.iter().enumerate() {
        // The previous assignments can overlap if a coordinator crashed while it was storing them.
        let may_keep = |partition: &&(u128, i32)| {
            may_read(topics, member, **partition) && !owners.contains_key(*partition)
        };
        assignments[member] = before.iter().filter(may_keep).copied().collect();
        owners.extend(assignments[member].iter().map(|partition| (*partition, member)));
    }
    // The first pass assigns only unowned partitions. After that, each move lowers the sum of the squared
    // assignment sizes, so the loop terminates.
    for may_move in std::iter::once(false).chain(std::iter::repeat(true)) {
        let mut has_moved = false;
        for (partition, subscribers) in topics.iter().flat_map(|(id, (count, subscribers))| {
            (0..*count).map(move |number| ((*id, number), subscribers))
        }) {
            let least = *subscribers
                .iter()
                .min_by_key(|member| assignments[**member].len())
                .expect("every listed topic has at least one subscriber");
            match owners.get(&partition) {
                Some(&owner) if may_move && assignments[owner].len() > assignments[least].len() + 1 => {
                    has_moved |= assignments[owner].remove(&partition)
                }
                Some(_) => continue,
                None => {}
            }
            assignments[least].insert(partition);
            owners.insert(partition, least);
        }
        if may_move && !has_moved {
            break;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn topic(id: u128, partitions: i32) -> SubscribedTopic {
        SubscribedTopic { id, name: String::new(), partitions }
    }

    fn assign(assignor: Assignor, members: &[(&[SubscribedTopic], &Partitions)]) -> Vec<Partitions> {
        assignor.assign(members, &vec![None; members.len()], &mut LeaderRacks::default())
    }

    proptest! {
        #[test]
        fn a_new_member_takes_an_even_share_and_nothing_else_moves(members in 1_usize..9, partitions in 1..40) {
            let topics = [topic(1, partitions), topic(2, 3)];
            let none = Partitions::new();
            let before = assign(Assignor::Uniform, &vec![(&topics[..], &none); members]);
            let after = assign(Assignor::Uniform, &Vec::from_iter(before.iter().chain([&none]).map(|assignment| (&topics[..], assignment))));
            let sizes = Vec::from_iter(after.iter().map(Partitions::len));
            prop_assert!(sizes.iter().max().unwrap() - sizes.iter().min().unwrap() <= 1);
            prop_assert_eq!((sizes.iter().sum(), Partitions::from_iter(after.iter().flatten().copied()).len()), (partitions as usize + 3, partitions as usize + 3));
            prop_assert!(before.iter().zip(&after).all(|(before, after)| after.is_subset(before)));
        }
    }

    #[test]
    fn ranges_are_the_same_in_each_topic_and_only_for_its_readers() {
        let both = [topic(1, 3), topic(2, 3)];
        let other = [topic(3, 1)];
        let none = Partitions::new();
        let assignments = assign(Assignor::Range, &[(&both, &none), (&other, &none), (&both, &none)]);
        assert_eq!(
            assignments,
            [[(1, 0), (1, 1), (2, 0), (2, 1)].into(), [(3, 0)].into(), Partitions::from([(1, 2), (2, 2)])]
        );
    }
}
