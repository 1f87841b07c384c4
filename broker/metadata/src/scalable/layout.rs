//! Defines the layout of a scalable topic: its segments, their ranges of key hashes, and their parents.
//!
//! Three invariants hold: the active segments cover every hash exactly once, a segment's id is greater than
//! its parents' ids, and a sealed segment is removed only after its parents. A regular topic also has a
//! layout (PIP-475), whose segments are its partitions.

use std::collections::{BTreeMap, BTreeSet};

use magnetar_common::topic_name::TopicName;
use serde::{Deserialize, Serialize};

use super::error::{CorruptLayout, LayoutError};

/// Number of distinct key hashes. Keys have 16-bit hashes.
const HASHES: u64 = 1 << 16;

/// Maximum number of segments in a topic, active and sealed together. It keeps the record far below etcd's
/// size limit, and bounds a queue consumer, which subscribes to every segment.
pub(super) const SEGMENTS_MAX: usize = 2_048;

/// Maximum number of segments of a new topic, and of partitions of a topic that is migrated.
pub(super) const INITIAL_SEGMENTS_MAX: usize = SEGMENTS_MAX / 2;

/// Maximum number of buckets in a segment. A producer fills a separate batch for each bucket.
pub(super) const BUCKETS_MAX: u16 = 1_024;

/// Maximum number of active segments that a migration creates. Each of them has all partitions as parents.
const MIGRATED_SEGMENTS_MAX: u32 = 64;

/// The layout epoch and the time at which a segment was created or sealed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    pub epoch: u64,
    /// The time in ms since the Unix epoch.
    pub ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Segment {
    pub id: u64,
    /// The lowest key hash of the segment. The range from `first` to `last` is inclusive.
    pub first: u16,
    pub last: u16,
    /// Number of buckets, which is the number of stream consumers that can share the segment (PIP-486).
    pub buckets: u16,
    /// The ids of the segments that this one replaced. They stay listed after they are removed from the
    /// layout.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parents: Vec<u64>,
    pub created: Stamp,
    /// When the segment was sealed, or `None` if it is active.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealed: Option<Stamp>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Layout {
    /// The layout's version, which increases with every change. Clients ignore layouts that are older than
    /// their own.
    pub epoch: u64,
    pub next_id: u64,
    /// The partition count of the regular topic that this layout describes or was migrated from, or 0 if that
    /// topic is not partitioned. The partitions have the lowest segment ids.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partitions: Option<u32>,
    /// The active and sealed segments, sorted by id.
    pub segments: Vec<Segment>,
}

/// One operation on active segments, requested by an operator or by auto-scaling.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    Split(u64),
    Merge(u64, u64),
    Rebucket(u64, u16),
}

/// A planned layout change: the new segments that will replace their parents.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The new segments, sorted by id.
    pub children: Vec<Segment>,
}

impl Segment {
    pub fn is_active(&self) -> bool {
        self.sealed.is_none()
    }

    pub fn width(&self) -> u32 {
        u32::from(self.last - self.first) + 1
    }

    /// Returns whether the hash range of `other` starts immediately after this segment's range.
    pub fn precedes(&self, other: &Segment) -> bool {
        self.last.checked_add(1) == Some(other.first)
    }

    /// Returns the hash range of each bucket. Buckets use the 16 bits of a key's hash that do not select the
    /// segment.
    pub fn bucket_ranges(&self) -> impl Iterator<Item = (u16, u16)> {
        evenly(self.buckets.into())
    }
}

impl Change {
    pub fn parents(&self) -> BTreeSet<u64> {
        self.children.iter().flat_map(|child| child.parents.iter().copied()).collect()
    }
}

/// Divides the hash space into `parts` equal inclusive ranges. With more parts than hashes, some parts share
/// a hash.
fn evenly(parts: u32) -> impl Iterator<Item = (u16, u16)> {
    let start = move |part: u64| part * HASHES / u64::from(parts);
    (0..u64::from(parts)).map(move |part| {
        let first = start(part);
        (first as u16, start(part + 1).saturating_sub(1).max(first) as u16)
    })
}

/// Returns `count` segments of equal width that cover the hash space, with ids starting at `id`.
fn equal_segments(count: u32, id: u64, parents: &[u64], created: Stamp) -> Vec<Segment> {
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
    /// Creates the layout of a new scalable topic with this many segments.
    pub fn new(segments: u32, now_ms: u64) -> Result<Self, LayoutError> {
        if !(1..=INITIAL_SEGMENTS_MAX).contains(&(segments as usize)) {
            return Err(LayoutError::InvalidSegmentCount(segments));
        }
        let all = equal_segments(segments, 0, &[], Stamp { epoch: 0, ms: now_ms });
        Ok(Layout { epoch: 0, next_id: segments.into(), partitions: None, segments: all })
    }

    /// Returns the layout that represents a regular topic. Its hash ranges are only informational, because
    /// clients choose a partition by the hash modulo the partition count. That count never decreases, so it
    /// serves as the epoch.
    pub fn of_regular(partitions: u32, now_ms: u64) -> Self {
        let segments = equal_segments(partitions.max(1), 0, &[], Stamp { epoch: 0, ms: now_ms });
        let epoch = partitions.into();
        let next_id = segments.len() as u64;
        Layout { epoch, next_id, partitions: Some(partitions), segments }
    }

    pub fn get(&self, id: u64) -> Option<&Segment> {
        self.segments.binary_search_by_key(&id, |segment| segment.id).ok().map(|at| &self.segments[at])
    }

    /// Returns the active segments, sorted by hash range.
    pub fn active(&self) -> Vec<&Segment> {
        let mut active: Vec<_> = self.segments.iter().filter(|segment| segment.is_active()).collect();
        active.sort_by_key(|segment| segment.first);
        active
    }

    /// Returns the child ids of each segment that has children.
    pub fn children(&self) -> BTreeMap<u64, Vec<u64>> {
        let mut children = BTreeMap::<_, Vec<_>>::new();
        for child in &self.segments {
            for parent in &child.parents {
                children.entry(*parent).or_default().push(child.id);
            }
        }
        children
    }

    /// Returns whether the segment is a regular topic or one of its partitions.
    pub fn is_legacy(&self, segment: &Segment) -> bool {
        self.partitions.is_some_and(|partitions| segment.id < u64::from(partitions.max(1)))
    }

    /// Returns the name of the topic that stores the segment's messages.
    pub fn name_of(&self, topic: &TopicName, segment: &Segment) -> TopicName {
        match self.partitions.filter(|_| self.is_legacy(segment)) {
            None => topic.with_segment(segment.first, segment.last, segment.id),
            Some(0) => topic.whole(),
            Some(_) => topic.whole().with_partition(segment.id as u32),
        }
    }

    /// Returns the topic names of all segments.
    pub fn names(&self, topic: &TopicName) -> Vec<TopicName> {
        self.segments.iter().map(|segment| self.name_of(topic, segment)).collect()
    }

    /// Validates the steps and returns the change that performs them, without modifying the layout.
    pub fn plan(&self, steps: &[Step]) -> Result<Change, LayoutError> {
        let mut children = Vec::new();
        let mut parents = BTreeSet::new();
        let mut take = |id: u64| match self.get(id) {
            Some(segment) if segment.is_active() && parents.insert(id) => Ok(segment),
            Some(_) => Err(LayoutError::Sealed(id)),
            None => Err(LayoutError::UnknownSegment(id)),
        };
        for step in steps {
            match *step {
                Step::Split(id) => children.extend(halves(take(id)?)?),
                Step::Merge(one, other) => children.push(union(take(one)?, take(other)?)?),
                Step::Rebucket(id, buckets @ 1..=BUCKETS_MAX) => {
                    children.push(Segment { buckets, parents: vec![id], ..take(id)?.clone() });
                }
                Step::Rebucket(..) => return Err(LayoutError::InvalidBucketCount),
            }
        }
        for (id, child) in (self.next_id..).zip(&mut children) {
            child.id = id;
        }
        self.check_segment_limit(Change { children })
    }

    /// Returns the change that migrates a regular topic to a scalable one. Any partition may hold any key, so
    /// every partition is a parent of every new segment.
    pub fn migration(&self) -> Result<Change, LayoutError> {
        let parents: Vec<u64> = self.segments.iter().map(|segment| segment.id).collect();
        if parents.len() > INITIAL_SEGMENTS_MAX {
            return Err(LayoutError::TooManyPartitions);
        }
        let count = (parents.len() as u32).min(MIGRATED_SEGMENTS_MAX);
        Ok(Change { children: equal_segments(count, self.next_id, &parents, Stamp::default()) })
    }

    fn check_segment_limit(&self, change: Change) -> Result<Change, LayoutError> {
        if self.segments.len() + change.children.len() <= SEGMENTS_MAX {
            return Ok(change);
        }
        Err(LayoutError::TooManySegments { segments: self.segments.len() })
    }

    /// Reserves the ids of a change's children, so that they are never reused even if the change fails.
    pub fn reserve(&mut self, change: &Change) {
        self.next_id = change.children.iter().map(|child| child.id + 1).fold(self.next_id, u64::max);
    }

    /// Applies a change: seals the parents, adds the children and increments the epoch.
    pub fn apply(&mut self, change: Change, now_ms: u64) {
        self.reserve(&change);
        self.epoch += 1;
        let now = Stamp { epoch: self.epoch, ms: now_ms };
        let parents = change.parents();
        for parent in self.segments.iter_mut().filter(|segment| parents.contains(&segment.id)) {
            parent.sealed = Some(now);
        }
        self.segments.extend(change.children.into_iter().map(|child| Segment { created: now, ..child }));
        assert_eq!(self.check(), Ok(()), "a change must preserve the layout's invariants");
    }

    /// Returns whether a sealed segment may be removed once the segments in `leaving` are removed. Its
    /// parents must go first, because clients derive the read order from parent links alone.
    pub fn is_removable(&self, segment: &Segment, leaving: &BTreeSet<u64>) -> bool {
        let is_gone = |parent: &u64| leaving.contains(parent) || self.get(*parent).is_none();
        !segment.is_active() && segment.parents.iter().all(is_gone)
    }

    pub fn remove(&mut self, leaving: &BTreeSet<u64>) {
        for segment in self.segments.iter().filter(|segment| leaving.contains(&segment.id)) {
            assert!(
                self.is_removable(segment, leaving),
                "segment {} must be sealed and its parents removed before it is removed",
                segment.id
            );
        }
        self.epoch += 1;
        self.segments.retain(|segment| !leaving.contains(&segment.id));
    }

    /// Checks the layout's invariants, for example after it was read from a record.
    pub(super) fn check(&self) -> Result<(), CorruptLayout> {
        let is_sound = |segment: &Segment| {
            segment.first <= segment.last
                && segment.buckets > 0
                && segment.id < self.next_id
                && segment.parents.iter().all(|parent| *parent < segment.id)
        };
        if !self.segments.iter().all(is_sound) || !self.segments.is_sorted_by(|a, b| a.id < b.id) {
            return Err(CorruptLayout::InvalidSegments);
        }
        let active = self.active();
        let ends = active.first().zip(active.last()).map(|(low, high)| (low.first, high.last));
        if ends == Some((0, u16::MAX)) && active.is_sorted_by(|a, b| a.precedes(b)) {
            Ok(())
        } else {
            Err(CorruptLayout::InvalidCoverage)
        }
    }
}

fn halves(parent: &Segment) -> Result<[Segment; 2], LayoutError> {
    if parent.width() == 1 {
        return Err(LayoutError::TooNarrow(parent.id));
    }
    let middle = parent.first + (parent.last - parent.first) / 2;
    let child = Segment { buckets: parent.buckets.div_ceil(2), parents: vec![parent.id], ..parent.clone() };
    Ok([Segment { last: middle, ..child.clone() }, Segment { first: middle + 1, ..child }])
}

/// Returns the segment that results from merging two adjacent segments. Bucket counts are added only if a
/// parent has more than one bucket, because a merge is meant to make batches larger.
fn union(one: &Segment, other: &Segment) -> Result<Segment, LayoutError> {
    let (low, high) = if one.first < other.first { (one, other) } else { (other, one) };
    if !low.precedes(high) {
        return Err(LayoutError::NotAdjacent(one.id, other.id));
    }
    let buckets = match (low.buckets, high.buckets) {
        (1, 1) => 1,
        (some, more) => some.saturating_add(more).min(BUCKETS_MAX),
    };
    Ok(Segment { last: high.last, buckets, parents: vec![low.id, high.id], ..low.clone() })
}
