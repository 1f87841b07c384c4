//! The segments of a topic: ranges of key hashes, and which came out of which.
//!
//! Invariants: the active segments cover every hash once; a segment's id is greater than its parents'; a sealed segment leaves
//! only after its parents. A regular topic has a layout too (PIP-475): its partitions are the segments.

use std::collections::{BTreeMap, BTreeSet};

use magnetar_common::topic_name::TopicName;
use serde::{Deserialize, Serialize};

/// Keys have 16-bit hashes.
const HASHES: u64 = 1 << 16;

/// Active and sealed together. The record stays far below what etcd takes, and a queue consumer subscribes to each.
pub(crate) const SEGMENTS_MAX: usize = 2_048;

/// A producer fills a batch for each.
const BUCKETS_MAX: u16 = 1_024;

/// What a topic with more partitions begins with after its migration. Each of them has all partitions as parents.
const MIGRATED_SEGMENTS_MAX: u32 = 64;

/// When something happened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    pub epoch: u64,
    /// Since 1970.
    pub ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Segment {
    pub id: u64,
    /// Its key hashes, both included.
    pub first: u16,
    pub last: u16,
    /// So many stream consumers can share it (PIP-486).
    pub buckets: u16,
    /// They stay named when they have left the layout.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parents: Vec<u64>,
    pub created: Stamp,
    /// `None`: it is active.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealed: Option<Stamp>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Layout {
    /// Grows with every change: clients pass over what is older than theirs.
    pub epoch: u64,
    pub next_id: u64,
    /// Of the regular topic that this is, or was before its migration; 0 for a plain one. They have the first ids.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) partitions: Option<u32>,
    /// By id.
    pub segments: Vec<Segment>,
}

/// What an operator or the load asks for, of active segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    Split(u64),
    Merge(u64, u64),
    Rebucket(u64, u16),
}

/// Segments that are to take the place of their parents.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// By id.
    pub(crate) children: Vec<Segment>,
}

impl Segment {
    pub fn is_active(&self) -> bool {
        self.sealed.is_none()
    }

    pub(crate) fn width(&self) -> u32 {
        u32::from(self.last - self.first) + 1
    }

    /// Whether the other one begins where this one ends.
    pub(crate) fn precedes(&self, other: &Segment) -> bool {
        self.last.checked_add(1) == Some(other.first)
    }

    /// Its buckets' ranges of the other 16 bits of a key's hash.
    pub fn bucket_ranges(&self) -> impl Iterator<Item = (u16, u16)> {
        evenly(self.buckets.into())
    }
}

impl Change {
    pub(crate) fn parents(&self) -> BTreeSet<u64> {
        self.children.iter().flat_map(|child| child.parents.iter().copied()).collect()
    }
}

/// With more parts than hashes some share one.
fn evenly(parts: u32) -> impl Iterator<Item = (u16, u16)> {
    let start = move |part: u64| part * HASHES / u64::from(parts);
    (0..u64::from(parts)).map(move |part| {
        let first = start(part);
        (first as u16, start(part + 1).saturating_sub(1).max(first) as u16)
    })
}

/// So many segments of one width, numbered from `id`.
fn side_by_side(count: u32, id: u64, parents: &[u64], created: Stamp) -> Vec<Segment> {
    let segment = |(id, (first, last))| Segment {
        id,
        first,
        last,
        buckets: 1,
        parents: parents.to_vec(),
        created,
        sealed: None,
    };
    (id..).zip(evenly(count)).map(segment).collect()
}

impl Layout {
    /// Of a new scalable topic. Errors here and below are for an operator to read.
    pub(crate) fn new(segments: u32, now_ms: u64) -> Result<Self, String> {
        if !(1..=SEGMENTS_MAX / 2).contains(&(segments as usize)) {
            return Err(format!("a topic begins with 1 to {} segments, not {segments}", SEGMENTS_MAX / 2));
        }
        let all = side_by_side(segments, 0, &[], Stamp { epoch: 0, ms: now_ms });
        Ok(Layout { epoch: 0, next_id: segments.into(), partitions: None, segments: all })
    }

    /// Its ranges are only for people to read: clients choose a partition by the hash modulo their number. Topics never lose
    /// partitions, so that number serves as the epoch.
    pub(crate) fn of_regular(partitions: u32, now_ms: u64) -> Self {
        let segments = side_by_side(partitions.max(1), 0, &[], Stamp { epoch: 0, ms: now_ms });
        let (epoch, next_id) = (partitions.into(), segments.len() as u64);
        Layout { epoch, next_id, partitions: Some(partitions), segments }
    }

    pub fn get(&self, id: u64) -> Option<&Segment> {
        self.segments.binary_search_by_key(&id, |segment| segment.id).ok().map(|at| &self.segments[at])
    }

    /// By their hashes.
    pub(crate) fn active(&self) -> Vec<&Segment> {
        let mut active: Vec<_> = self.segments.iter().filter(|segment| segment.is_active()).collect();
        active.sort_by_key(|segment| segment.first);
        active
    }

    /// Of each segment that has any.
    pub fn children(&self) -> BTreeMap<u64, Vec<u64>> {
        let mut children = BTreeMap::<_, Vec<_>>::new();
        for child in &self.segments {
            child.parents.iter().for_each(|parent| children.entry(*parent).or_default().push(child.id));
        }
        children
    }

    /// Whether it is a regular topic, or a partition of one.
    pub fn is_legacy(&self, segment: &Segment) -> bool {
        self.partitions.is_some_and(|partitions| segment.id < u64::from(partitions.max(1)))
    }

    /// The topic that holds the segment's messages.
    pub fn name_of(&self, topic: &TopicName, segment: &Segment) -> TopicName {
        match self.partitions.filter(|_| self.is_legacy(segment)) {
            None => topic.with_segment(segment.first, segment.last, segment.id),
            Some(0) => topic.whole(),
            Some(_) => topic.whole().with_partition(segment.id as u32),
        }
    }

    /// Those of all segments.
    pub fn names(&self, topic: &TopicName) -> Vec<TopicName> {
        self.segments.iter().map(|segment| self.name_of(topic, segment)).collect()
    }

    /// The children that the steps make.
    pub fn plan(&self, steps: &[Step]) -> Result<Change, String> {
        let (mut children, mut parents) = (Vec::new(), BTreeSet::new());
        let mut take = |id: u64| match self.get(id) {
            Some(segment) if segment.is_active() && parents.insert(id) => Ok(segment),
            Some(_) => Err(format!("segment {id} is sealed; name an active one")),
            None => Err(format!("there is no segment {id}; name an active one")),
        };
        for step in steps {
            match *step {
                Step::Split(id) => children.extend(halves(take(id)?)?),
                Step::Merge(one, other) => children.push(union(take(one)?, take(other)?)?),
                Step::Rebucket(id, buckets @ 1..=BUCKETS_MAX) => {
                    children.push(Segment { buckets, parents: vec![id], ..take(id)?.clone() });
                }
                Step::Rebucket(..) => return Err(format!("a segment has 1 to {BUCKETS_MAX} buckets")),
            }
        }
        (self.next_id..).zip(&mut children).for_each(|(id, child)| child.id = id);
        self.with_room(Change { children })
    }

    /// What makes a regular topic scalable. Any partition may hold any key, so each is a parent of all.
    pub(crate) fn migration(&self) -> Result<Change, String> {
        let parents: Vec<u64> = self.segments.iter().map(|segment| segment.id).collect();
        if parents.len() > SEGMENTS_MAX / 2 {
            return Err(format!("a topic with more than {} partitions cannot be migrated", SEGMENTS_MAX / 2));
        }
        let count = (parents.len() as u32).min(MIGRATED_SEGMENTS_MAX);
        Ok(Change { children: side_by_side(count, self.next_id, &parents, Stamp::default()) })
    }

    fn with_room(&self, change: Change) -> Result<Change, String> {
        if self.segments.len() + change.children.len() <= SEGMENTS_MAX {
            return Ok(change);
        }
        Err(format!(
            "the topic has {} of {SEGMENTS_MAX} segments; sealed ones leave once they are consumed and its retention has passed",
            self.segments.len()
        ))
    }

    /// No later change gets the ids of this one, whatever becomes of it.
    pub(crate) fn reserve(&mut self, change: &Change) {
        self.next_id = change.children.iter().map(|child| child.id + 1).fold(self.next_id, u64::max);
    }

    /// The parents take no more messages, and the children are there.
    pub fn apply(&mut self, change: Change, now_ms: u64) {
        self.reserve(&change);
        self.epoch += 1;
        let (now, parents) = (Stamp { epoch: self.epoch, ms: now_ms }, change.parents());
        for parent in self.segments.iter_mut().filter(|segment| parents.contains(&segment.id)) {
            parent.sealed = Some(now);
        }
        self.segments.extend(change.children.into_iter().map(|child| Segment { created: now, ..child }));
        assert_eq!(self.check(), Ok(()), "a change keeps a layout whole");
    }

    /// Whether it may leave once these have. Clients see from its parents alone what to read before a segment.
    pub(crate) fn is_next_to_leave(&self, segment: &Segment, leaving: &BTreeSet<u64>) -> bool {
        let is_gone = |parent: &u64| leaving.contains(parent) || self.get(*parent).is_none();
        !segment.is_active() && segment.parents.iter().all(is_gone)
    }

    pub(crate) fn remove(&mut self, leaving: &BTreeSet<u64>) {
        for segment in self.segments.iter().filter(|segment| leaving.contains(&segment.id)) {
            assert!(self.is_next_to_leave(segment, leaving), "segment {} is still needed", segment.id);
        }
        self.epoch += 1;
        self.segments.retain(|segment| !leaving.contains(&segment.id));
    }

    /// The invariants, for what was read from a record.
    pub(super) fn check(&self) -> Result<(), String> {
        let is_sound = |segment: &Segment| {
            segment.first <= segment.last
                && segment.buckets > 0
                && segment.id < self.next_id
                && segment.parents.iter().all(|parent| *parent < segment.id)
        };
        if !self.segments.iter().all(is_sound) || !self.segments.is_sorted_by(|a, b| a.id < b.id) {
            return Err("its segments are out of order".into());
        }
        let active = self.active();
        let ends = active.first().zip(active.last()).map(|(low, high)| (low.first, high.last));
        match ends == Some((0, u16::MAX)) && active.is_sorted_by(|a, b| a.precedes(b)) {
            true => Ok(()),
            false => Err("its active segments do not cover each key once".into()),
        }
    }
}

fn halves(parent: &Segment) -> Result<[Segment; 2], String> {
    if parent.width() == 1 {
        return Err(format!("segment {} has one key hash only and cannot be split", parent.id));
    }
    let middle = parent.first + (parent.last - parent.first) / 2;
    let child = Segment { buckets: parent.buckets.div_ceil(2), parents: vec![parent.id], ..parent.clone() };
    Ok([Segment { last: middle, ..child.clone() }, Segment { first: middle + 1, ..child }])
}

/// Buckets add up only where somebody asked for them: a merge is to make batches larger.
fn union(one: &Segment, other: &Segment) -> Result<Segment, String> {
    let (low, high) = if one.first < other.first { (one, other) } else { (other, one) };
    if !low.precedes(high) {
        return Err(format!("segments {} and {} are no neighbours; name two that are", one.id, other.id));
    }
    let buckets = match (low.buckets, high.buckets) {
        (1, 1) => 1,
        (some, more) => some.saturating_add(more).min(BUCKETS_MAX),
    };
    Ok(Segment { last: high.last, buckets, parents: vec![low.id, high.id], ..low.clone() })
}
