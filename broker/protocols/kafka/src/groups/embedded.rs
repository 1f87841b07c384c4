//! Encodes and decodes the subscriptions and assignments that classic consumers embed in JoinGroup and
//! SyncGroup. No IO.
//!
//! ```text
//! subscription  version i16 | topics | userData | owned partitions (from version 1) | later fields
//! assignment    version i16 | partitions | userData
//! partitions    count i32 | (topic | count i32 | number i32 …) …
//! ```

use bytes::{BufMut, Bytes, BytesMut};
use magnetar_proto_kafka::primitives::{read_i16, read_i32, read_string};

use super::assignors::{Partitions, SubscribedTopic};

/// The protocol type of groups whose members use these formats.
pub(super) const PROTOCOL_TYPE: &str = "consumer";

/// Partition numbers, grouped by the topic name that the member used.
#[derive(Debug, Default)]
pub(super) struct NamedPartitions(Vec<(String, Vec<i32>)>);

#[derive(Debug, Default)]
pub(super) struct ClassicSubscription {
    /// The subscribed topic names, sorted.
    pub(super) topics: Vec<String>,
    /// The partitions that the member keeps reading during the rebalance. An eager member has none.
    pub(super) owned: NamedPartitions,
}

#[derive(Debug, Default)]
pub(super) struct ClassicAssignment {
    pub(super) partitions: NamedPartitions,
    pub(super) has_user_data: bool,
}

impl NamedPartitions {
    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.0.iter().map(|(name, _)| name)
    }

    /// Converts the topic names to ids. Omits the topics for which `id_of` returns `None`.
    pub(super) fn by_id(&self, id_of: impl Fn(&str) -> Option<u128>) -> Partitions {
        let known = self.0.iter().filter_map(|(name, numbers)| Some((id_of(name)?, numbers)));
        known.flat_map(|(id, numbers)| numbers.iter().map(move |number| (id, *number))).collect()
    }

    fn read(rest: &mut Bytes) -> Option<Self> {
        read_array(rest, |rest| Some((read_name(rest)?, read_array(rest, |rest| read_i32(rest).ok())?)))
            .map(Self)
    }
}

impl ClassicSubscription {
    pub(super) fn read(metadata: &Bytes) -> Option<Self> {
        let rest = &mut metadata.clone();
        let (version, topics) = read_head(rest)?;
        if version < 1 {
            return Some(Self { topics, ..Self::default() });
        }
        skip_user_data(rest)?;
        Some(Self { topics, owned: NamedPartitions::read(rest)? })
    }
}

/// Returns the sorted topic names of an encoded subscription, and ignores the fields after them.
pub(super) fn subscribed_topics(metadata: &Bytes) -> Option<Vec<String>> {
    read_head(&mut metadata.clone()).map(|(_, topics)| topics)
}

impl ClassicAssignment {
    /// Decodes an assignment. Empty input is valid and means that the leader assigned nothing to the member.
    pub(super) fn read(assignment: &Bytes) -> Option<Self> {
        if assignment.is_empty() {
            return Some(Self::default());
        }
        let rest = &mut assignment.clone();
        read_i16(rest).ok()?;
        Some(Self { partitions: NamedPartitions::read(rest)?, has_user_data: skip_user_data(rest)? > 0 })
    }
}

impl super::MemberDescription {
    /// Returns the member's partitions of the topic with this id, whichever protocol has assigned them.
    pub(crate) fn partitions_of(&self, topic_id: u128, is_its_name: impl Fn(&str) -> bool) -> Vec<u32> {
        let mut assigned = self.assigned.clone();
        if let Some(classic) = ClassicAssignment::read(&self.assignment) {
            assigned.extend(classic.partitions.by_id(|name| is_its_name(name).then_some(topic_id)));
        }
        let of_topic = assigned.into_iter().filter(|(id, _)| *id == topic_id);
        of_topic.filter_map(|(_, number)| u32::try_from(number).ok()).collect()
    }
}

/// Encodes the partitions that belong to `topics`, in version 0, which every client reads.
pub(super) fn write_assignment(partitions: &Partitions, topics: &[SubscribedTopic]) -> Bytes {
    let numbers =
        |id| Vec::from_iter(partitions.range((id, i32::MIN)..=(id, i32::MAX)).map(|(_, number)| *number));
    let assigned = topics.iter().map(|topic| (&topic.name, numbers(topic.id)));
    let assigned = Vec::from_iter(assigned.filter(|(_, numbers)| !numbers.is_empty()));
    let mut out = BytesMut::new();
    out.put_i16(0);
    out.put_u32(assigned.len() as u32);
    for (name, numbers) in assigned {
        out.put_i16(
            i16::try_from(name.len()).expect("the name was decoded from a string with a 16-bit length"),
        );
        out.put_slice(name.as_bytes());
        out.put_u32(numbers.len() as u32);
        for number in numbers {
            out.put_i32(number);
        }
    }
    out.put_i32(-1);
    out.freeze()
}

fn read_head(rest: &mut Bytes) -> Option<(i16, Vec<String>)> {
    let version = read_i16(rest).ok()?;
    let mut topics = read_array(rest, read_name)?;
    topics.sort();
    Some((version, topics))
}

fn read_name(rest: &mut Bytes) -> Option<String> {
    Some(read_string(rest).ok()?.to_string())
}

/// Reads an array. Allocates only for elements that are present, regardless of the encoded count.
fn read_array<T>(rest: &mut Bytes, element: impl Fn(&mut Bytes) -> Option<T>) -> Option<Vec<T>> {
    (0..read_i32(rest).ok()?).map(|_| element(rest)).collect()
}

/// Skips the user data and returns its length. Null counts as empty.
fn skip_user_data(rest: &mut Bytes) -> Option<usize> {
    let length = usize::try_from(read_i32(rest).ok()?).unwrap_or(0);
    (length <= rest.len()).then(|| rest.split_to(length).len())
}
