//! Assigns a topic's segments to the consumers of a group. This module does no IO.
//!
//! Each segment has one reader, so that its messages stay in order, and is assigned only when its parents are
//! drained. Rebalancing moves as few segments as possible, because a consumer releases a segment only after
//! acknowledging everything that it received from it, and no other consumer can read the segment until then.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::layout::{Layout, Segment};

/// The kind of consumers in a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Reading {
    /// Stream consumers use a durable subscription, whose cursors show when a segment is drained.
    Stream,
    /// Checkpoint consumers track their own positions. They are assigned all segments without waiting for
    /// parents to drain, and start over in a segment that is reassigned.
    Checkpoint,
}

/// A subscription's progress on a sealed segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Progress {
    Unread,
    /// The segment's consumer has acknowledged nothing since it connected. Java's client drops messages that
    /// are redelivered after a lost acknowledgement, and no later message arrives to trigger a new one. The
    /// segment is therefore withheld from its reader until it is `Unread` again. The client then
    /// resubscribes, once everything that its application received is acknowledged.
    Silent,
    /// All messages of the segment are acknowledged.
    Drained,
}

/// The segments that are assigned to one member of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    pub layout: Arc<Layout>,
    /// The id of each assigned segment, and whether other members share it. The owner of a shared segment
    /// divides its buckets among them.
    pub segments: Vec<(u64, bool)>,
}

/// A consumer group of a scalable topic. `A` is the address to which a member's assignments are sent, and
/// also identifies its registration.
pub struct Group<A> {
    layout: Arc<Layout>,
    reading: Reading,
    /// The progress on each sealed segment that has been checked.
    progress: BTreeMap<u64, Progress>,
    /// The members by name. A consumer that reconnects uses the same name.
    members: BTreeMap<String, Member<A>>,
    /// Whether a member has joined since the last rebalance.
    has_grown: bool,
}

struct Member<A> {
    address: A,
    segments: BTreeSet<u64>,
    /// The segment whose buckets this member shares with another member, if it has no segment of its own.
    shared_segment: Option<u64>,
    last_sent: Option<Vec<(u64, bool)>>,
}

impl<A: Clone + PartialEq> Group<A> {
    pub fn new(layout: Arc<Layout>, reading: Reading) -> Self {
        Group { layout, reading, progress: BTreeMap::new(), members: BTreeMap::new(), has_grown: false }
    }

    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    pub fn addresses(&self) -> impl Iterator<Item = &A> {
        self.members.values().map(|member| &member.address)
    }

    /// Adds a member. It replaces any member of the same name and inherits that member's segments.
    pub fn join(&mut self, name: &str, address: A) {
        let before = self.members.remove(name).map(|before| (before.segments, before.shared_segment));
        let (segments, shared_segment) = before.unwrap_or_default();
        self.members.insert(name.to_owned(), Member { address, segments, shared_segment, last_sent: None });
        self.has_grown = true;
    }

    /// Removes a member, unless another registration has since taken over its name.
    pub fn leave(&mut self, name: &str, address: &A) {
        if self.members.get(name).is_some_and(|member| member.address == *address) {
            self.members.remove(name);
        }
    }

    /// Updates the group with a newer layout.
    pub fn on_layout(&mut self, layout: Arc<Layout>) {
        self.progress.retain(|id, _| layout.get(*id).is_some());
        // A newly sealed segment that is already assigned stays with its reader, without waiting for a
        // progress check.
        for id in self.members.values().flat_map(|member| &member.segments) {
            if layout.get(*id).is_some_and(|segment| !segment.is_active()) {
                self.progress.entry(*id).or_insert(Progress::Unread);
            }
        }
        self.layout = layout;
    }

    /// Discards the progress on all segments, after the subscription was reset or the topic was recreated. All
    /// assignments are sent again, because a new topic has other segments under the same ids.
    pub fn forget_progress(&mut self) {
        self.progress.clear();
        for member in self.members.values_mut() {
            member.last_sent = None;
        }
    }

    /// Records the result of a progress check on one of the [`Self::awaited`] segments.
    pub fn on_progress(&mut self, id: u64, progress: Progress) {
        if self.awaited().any(|(awaited, _)| awaited == id) {
            self.progress.insert(id, progress);
        }
    }

    /// Returns the sealed segments that block their children, each with its known progress. No assignments
    /// are sent until the progress of all of them is known.
    pub fn awaited(&self) -> impl Iterator<Item = (u64, Option<Progress>)> {
        let sealed = self.open().filter(|segment| self.reading == Reading::Stream && !segment.is_active());
        sealed.map(|segment| (segment.id, self.progress.get(&segment.id).copied()))
    }

    /// Rebalances the group, and returns the new assignment of each member whose assignment has changed.
    pub fn take_assignments(&mut self) -> Vec<(A, Assignment)> {
        if self.awaited().any(|(_, known)| known.is_none()) {
            return Vec::new();
        }
        self.balance();
        let shared: BTreeSet<u64> =
            self.members.values().filter_map(|member| member.shared_segment).collect();
        let assignment = |member: &mut Member<A>| {
            let ids = member.segments.iter().chain(&member.shared_segment);
            let ids = ids.filter(|id| self.progress.get(id) != Some(&Progress::Silent));
            let segments: Vec<_> = ids.map(|id| (*id, shared.contains(id))).collect();
            let has_changed = member.last_sent.replace(segments.clone()).as_ref() != Some(&segments);
            has_changed
                .then(|| (member.address.clone(), Assignment { layout: Arc::clone(&self.layout), segments }))
        };
        self.members.values_mut().filter_map(assignment).collect()
    }

    /// Returns the segments that may be read now.
    fn open(&self) -> impl Iterator<Item = &Segment> {
        let is_done = move |id: &u64| {
            self.progress.get(id) == Some(&Progress::Drained) || self.layout.get(*id).is_none()
        };
        self.layout.segments.iter().filter(move |segment| {
            self.reading == Reading::Checkpoint
                || (!is_done(&segment.id) && segment.parents.iter().all(is_done))
        })
    }

    /// Assigns a reader to every readable segment, and evens out the members' segment counts to within one.
    fn balance(&mut self) {
        let mut free: BTreeSet<u64> = self.open().map(|segment| segment.id).collect();
        for member in self.members.values_mut() {
            member.segments.retain(|id| free.remove(id));
        }
        for id in free {
            self.assign(id);
        }
        // Segments are not moved while sealed ones are still draining, because the counts then even out by
        // themselves.
        let is_calm = self.reading == Reading::Stream && self.awaited().next().is_none();
        if std::mem::take(&mut self.has_grown) || is_calm {
            while let Some(id) = self.surplus() {
                self.assign(id);
            }
        }
        self.assign_shared_segments();
    }

    /// Returns whether a segment counts towards a member's share. Sealed segments do not count for checkpoint
    /// consumers, which keep them long after reading them.
    fn counts(&self, id: u64) -> bool {
        self.reading == Reading::Stream || self.layout.get(id).is_some_and(Segment::is_active)
    }

    /// Returns each member's segment count with its name.
    fn shares(&self) -> impl Iterator<Item = (usize, &String)> {
        let share = |member: &Member<A>| match self.reading {
            Reading::Stream => member.segments.len(),
            Reading::Checkpoint => member.segments.iter().filter(|id| self.counts(**id)).count(),
        };
        self.members.iter().map(move |(name, member)| (share(member), name))
    }

    /// Assigns a segment to the member with the fewest segments.
    fn assign(&mut self, id: u64) {
        let name = self.shares().min().map(|(_, name)| name.clone());
        if let Some(member) = name.and_then(|name| self.members.get_mut(&name)) {
            member.segments.insert(id);
        }
    }

    /// Removes and returns a segment of the member with the most segments, if another member has at least two
    /// fewer.
    fn surplus(&mut self) -> Option<u64> {
        let least = self.shares().min()?.0;
        let (most, name) = self.shares().max()?;
        let name = Some(name.clone()).filter(|_| most >= least + 2)?;
        let id = *self.members[&name].segments.iter().rfind(|id| self.counts(**id))?;
        self.members.get_mut(&name)?.segments.take(&id)
    }

    /// Lets members without a segment share a segment that has more buckets than readers. They stay on the
    /// same segment for as long as possible.
    fn assign_shared_segments(&mut self) {
        let seats = |segment: &Segment| (segment.id, segment.buckets - 1);
        let mut free: BTreeMap<u64, u16> =
            self.open().filter(|_| self.reading == Reading::Stream).map(seats).collect();
        let sit = |free: &mut BTreeMap<u64, u16>, id: u64| {
            let seats = free.get_mut(&id)?;
            *seats = seats.checked_sub(1)?;
            Some(id)
        };
        for member in self.members.values_mut() {
            member.shared_segment = member
                .shared_segment
                .filter(|_| member.segments.is_empty())
                .and_then(|id| sit(&mut free, id));
        }
        for member in self.members.values_mut().filter(|member| member.segments.is_empty()) {
            member.shared_segment = member.shared_segment.or_else(|| {
                let roomiest = *free.iter().max_by_key(|(_, seats)| **seats)?.0;
                sit(&mut free, roomiest)
            });
        }
    }
}
