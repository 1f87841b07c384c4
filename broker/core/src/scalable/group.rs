//! Who of a group's consumers reads which segments of a topic. A plain state machine.
//!
//! Each segment has one reader, so that its messages stay in order, and is given out only when its parents are drained. As few
//! segments as possible change hands: a consumer gives one up only when all that it has got of it is acknowledged, and until
//! then no other consumer reads on.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::layout::{Layout, Segment};

/// How a group's members read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Reading {
    /// With a durable subscription, which tells when a segment is drained.
    Stream,
    /// From positions that only they know. They get all segments at once, and begin anew in one that changes hands.
    Checkpoint,
}

/// How far a subscription is with a sealed segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Progress {
    Unread,
    /// Its consumer has not acknowledged anything since it connected. Java's client drops what is sent again after its
    /// acknowledgement was lost, and no later message comes to make up for it. So the segment is taken from its reader until it is
    /// `Unread` again: the client then subscribes anew, once all that its application has got is acknowledged.
    Silent,
    /// All of it is acknowledged.
    Drained,
}

/// What a member is to read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    pub layout: Arc<Layout>,
    /// Ids, and whether other members read the segment too: its broker then divides its buckets among them.
    pub segments: Vec<(u64, bool)>,
}

/// `A` says where a consumer is told of its segments, and tells its registration from every other.
pub(crate) struct Group<A> {
    layout: Arc<Layout>,
    reading: Reading,
    /// Of the sealed segments that were looked at.
    progress: BTreeMap<u64, Progress>,
    /// By their names, by which they come back after a lost connection.
    members: BTreeMap<String, Member<A>>,
    /// One has come since segments were last given out.
    has_grown: bool,
}

struct Member<A> {
    address: A,
    segments: BTreeSet<u64>,
    /// Without a segment of its own: another's, of which it reads some buckets.
    guest_of: Option<u64>,
    told: Option<Vec<(u64, bool)>>,
}

impl<A: Clone + PartialEq> Group<A> {
    pub(crate) fn new(layout: Arc<Layout>, reading: Reading) -> Self {
        Group { layout, reading, progress: BTreeMap::new(), members: BTreeMap::new(), has_grown: false }
    }

    pub(crate) fn layout(&self) -> &Layout {
        &self.layout
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = &A> {
        self.members.values().map(|member| &member.address)
    }

    /// Replaces the member that had this name, and takes over its segments.
    pub(crate) fn join(&mut self, name: &str, address: A) {
        let before = self.members.remove(name).map(|before| (before.segments, before.guest_of));
        let (segments, guest_of) = before.unwrap_or_default();
        self.members.insert(name.to_owned(), Member { address, segments, guest_of, told: None });
        self.has_grown = true;
    }

    /// Nothing happens if the name has been given to another one.
    pub(crate) fn leave(&mut self, name: &str, address: &A) {
        if self.members.get(name).is_some_and(|member| member.address == *address) {
            self.members.remove(name);
        }
    }

    /// A newer layout.
    pub(crate) fn on_layout(&mut self, layout: Arc<Layout>) {
        self.progress.retain(|id, _| layout.get(*id).is_some());
        // What is being read stays with its reader without a look.
        for id in self.members.values().flat_map(|member| &member.segments) {
            if layout.get(*id).is_some_and(|segment| !segment.is_active()) {
                self.progress.entry(*id).or_insert(Progress::Unread);
            }
        }
        self.layout = layout;
    }

    /// The subscription or the topic is another one now: nothing is known to be drained.
    pub(crate) fn forget_progress(&mut self) {
        self.progress.clear();
    }

    /// The answer about one of [`Self::awaited`].
    pub(crate) fn on_looked(&mut self, id: u64, progress: Progress) {
        if self.awaited().any(|(awaited, _)| awaited == id) {
            self.progress.insert(id, progress);
        }
    }

    /// The sealed segments that hold others up, with what is known of each. No news is told until something is of all.
    pub(crate) fn awaited(&self) -> impl Iterator<Item = (u64, Option<Progress>)> {
        let sealed = self.open().filter(|segment| self.reading == Reading::Stream && !segment.is_active());
        sealed.map(|segment| (segment.id, self.progress.get(&segment.id).copied()))
    }

    /// Who is to be told of which segments now.
    pub(crate) fn take_news(&mut self) -> Vec<(A, Assignment)> {
        if self.awaited().any(|(_, known)| known.is_none()) {
            return Vec::new();
        }
        self.balance();
        let shared: BTreeSet<u64> = self.members.values().filter_map(|member| member.guest_of).collect();
        let told = |member: &mut Member<A>| {
            let ids = member.segments.iter().chain(&member.guest_of);
            let ids = ids.filter(|id| self.progress.get(id) != Some(&Progress::Silent));
            let segments: Vec<_> = ids.map(|id| (*id, shared.contains(id))).collect();
            let is_news = member.told.replace(segments.clone()).as_ref() != Some(&segments);
            is_news
                .then(|| (member.address.clone(), Assignment { layout: Arc::clone(&self.layout), segments }))
        };
        self.members.values_mut().filter_map(told).collect()
    }

    /// The segments that may be read now.
    fn open(&self) -> impl Iterator<Item = &Segment> {
        let is_done = move |id: &u64| {
            self.progress.get(id) == Some(&Progress::Drained) || self.layout.get(*id).is_none()
        };
        self.layout.segments.iter().filter(move |segment| {
            self.reading == Reading::Checkpoint
                || (!is_done(&segment.id) && segment.parents.iter().all(is_done))
        })
    }

    /// Every open segment has a reader, and no member has two more than another.
    fn balance(&mut self) {
        let mut free: BTreeSet<u64> = self.open().map(|segment| segment.id).collect();
        for member in self.members.values_mut() {
            member.segments.retain(|id| free.remove(id));
        }
        free.into_iter().for_each(|id| self.give(id));
        // While a change is under way the numbers even out by themselves.
        let is_calm = self.reading == Reading::Stream && self.awaited().next().is_none();
        if std::mem::take(&mut self.has_grown) || is_calm {
            while let Some(id) = self.surplus() {
                self.give(id);
            }
        }
        self.seat_guests();
    }

    /// A checkpoint consumer keeps sealed segments long after it has read them.
    fn counts(&self, id: u64) -> bool {
        self.reading == Reading::Stream || self.layout.get(id).is_some_and(Segment::is_active)
    }

    /// How many segments each member has, with its name.
    fn shares(&self) -> impl Iterator<Item = (usize, &String)> {
        let share = |member: &Member<A>| match self.reading {
            Reading::Stream => member.segments.len(),
            Reading::Checkpoint => member.segments.iter().filter(|id| self.counts(**id)).count(),
        };
        self.members.iter().map(move |(name, member)| (share(member), name))
    }

    /// To the member with the fewest.
    fn give(&mut self, id: u64) {
        let name = self.shares().min().map(|(_, name)| name.clone());
        if let Some(member) = name.and_then(|name| self.members.get_mut(&name)) {
            member.segments.insert(id);
        }
    }

    /// Takes a segment from the member with the most, if another has two less.
    fn surplus(&mut self) -> Option<u64> {
        let (least, (most, name)) = (self.shares().min()?.0, self.shares().max()?);
        let name = Some(name.clone()).filter(|_| most >= least + 2)?;
        let id = *self.members[&name].segments.iter().rfind(|id| self.counts(**id))?;
        self.members.get_mut(&name)?.segments.take(&id)
    }

    /// Members without a segment join one that has more buckets than readers, and stay there while they can.
    fn seat_guests(&mut self) {
        let seats = |segment: &Segment| (segment.id, segment.buckets - 1);
        let mut free: BTreeMap<u64, u16> =
            self.open().filter(|_| self.reading == Reading::Stream).map(seats).collect();
        let sit = |free: &mut BTreeMap<u64, u16>, id: u64| {
            let seats = free.get_mut(&id)?;
            *seats = seats.checked_sub(1)?;
            Some(id)
        };
        for member in self.members.values_mut() {
            member.guest_of =
                member.guest_of.filter(|_| member.segments.is_empty()).and_then(|id| sit(&mut free, id));
        }
        for member in self.members.values_mut().filter(|member| member.segments.is_empty()) {
            member.guest_of = member.guest_of.or_else(|| {
                let roomiest = *free.iter().max_by_key(|(_, seats)| **seats)?.0;
                sit(&mut free, roomiest)
            });
        }
    }
}
