//! Remembers the partitions that a connection fetches from, with their readers.
//!
//! The list is the set of partitions that responses are about: those of the fetch session, or else those of the current
//! request. A partition that has been read to its end is parked. It is not read again until its bounds change or the client
//! asks for another offset, so a request costs little for each partition without news.

use std::ops::RangeInclusive;
use std::time::Duration;

use futures::future::{AbortHandle, Abortable, BoxFuture, abortable};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use magnetar_broker_topic::{BackgroundReads, Bounds, IndexReader, Isolation};
use magnetar_common::collections::HashMap;
use magnetar_proto_kafka::fetch::{Request, Topic};
use magnetar_proto_kafka::{Text, text};
use slab::Slab;
use tokio::task::coop;

use super::positions::Positions;
use super::size;
use crate::REQUEST_ITEMS_MAX;
use crate::context::OpenPartition;
use crate::produce::Key;

/// Maximum size of the topic names of all partitions in a session.
const NAMES_BYTES_MAX: usize = 4 << 20;

/// The memory of one partition, with its entry in its topic's table.
const MEMBER_BYTES: usize = size_of::<Member>() + 64;

pub(super) type PartitionId = usize;

pub(super) struct OpenReader {
    pub(super) opened: OpenPartition,
    pub(super) incarnation: Option<u64>,
    pub(super) reader: IndexReader,
}

/// A partition that a request reads, until it calls [`Partitions::put_back`].
pub(super) struct Taken {
    pub(super) id: PartitionId,
    pub(super) key: Key,
    pub(super) offset: i64,
    pub(super) bytes_max: usize,
    pub(super) open: Option<Box<OpenReader>>,
}

struct Member {
    key: Key,
    offset: i64,
    bytes_max: i32,
    open: Option<Box<OpenReader>>,
    /// The bounds in the last response.
    reported: Option<Bounds>,
    parked: Option<Parked>,
    is_taken: bool,
    /// The number of the last list that had the partition, or `None` if a session has forgotten it.
    list: Option<u64>,
    /// The partition's place in the request that has begun that list.
    place: usize,
    listed_at: Duration,
}

/// The offset at which a partition has nothing to read, and the wait for that to change. Dropping this ends the wait.
struct Parked {
    offset: i64,
    /// Whether the client has asked for this offset. Until then it may continue at an earlier one of the last response.
    is_confirmed: bool,
    wait: AbortHandle,
}

impl Drop for Parked {
    fn drop(&mut self) {
        self.wait.abort();
    }
}

impl Member {
    fn is_idle(&self) -> bool {
        self.parked.as_ref().is_some_and(|parked| parked.offset == self.offset)
    }
}

/// The members of one topic, which share one copy of its name.
struct TopicMembers {
    name: Text,
    ids: HashMap<i32, PartitionId>,
}

/// The partitions that responses are about.
#[derive(Default)]
struct List {
    number: u64,
    len: usize,
    names_bytes: usize,
    /// The partitions of the request that has begun the list, in its order. Only its own response uses them.
    order: Vec<PartitionId>,
    /// The partitions that may have news. There can be repetitions and former members among them.
    due: Vec<PartitionId>,
}

#[derive(Default)]
pub(super) struct Partitions {
    members: Slab<Box<Member>>,
    positions: Positions<Key>,
    topics: HashMap<Text, TopicMembers>,
    /// The size of the names in `topics`.
    names_bytes: usize,
    list: List,
    waits: FuturesUnordered<Abortable<BoxFuture<'static, PartitionId>>>,
    /// The count of policy changes and the isolation level with which the partitions were parked.
    conditions: Option<(u64, Isolation)>,
    /// Whether some member may have no reader. Its name is then the client's own choice, and can be long.
    may_have_unopened: bool,
}

impl Partitions {
    pub(super) fn has_readers(&self) -> bool {
        self.members.iter().any(|(_, member)| member.open.is_some())
    }

    pub(super) fn is_list_empty(&self) -> bool {
        self.list.len == 0
    }

    pub(super) fn fits_a_session(&self) -> bool {
        self.list.len <= REQUEST_ITEMS_MAX && self.list.names_bytes <= NAMES_BYTES_MAX
    }

    /// Returns an estimate of the memory that the partitions take, without their readers.
    pub(super) fn bytes(&self) -> usize {
        let slots = 2 * self.members.capacity() + self.list.order.capacity() + self.list.due.capacity();
        let topics = self.topics.capacity() * size_of::<(Text, TopicMembers)>() + self.names_bytes;
        slots * size_of::<usize>() + self.members.len() * MEMBER_BYTES + topics
    }

    /// Returns whether `offset` is a position in a deleted partition of the same name; see [`Positions::take_stale`].
    pub(super) fn take_stale(&mut self, id: PartitionId, incarnation: Option<u64>, offset: i64) -> bool {
        self.positions.take_stale(&self.members[id].key, incarnation, offset)
    }

    /// Remembers the offsets at which the client can continue after a response.
    pub(super) fn note_served(
        &mut self,
        id: PartitionId,
        incarnation: Option<u64>,
        offsets: RangeInclusive<i64>,
    ) {
        let key = &self.members[id].key;
        if !self.positions.update(key, incarnation, offsets.clone()) {
            self.positions.insert(key.clone(), incarnation, offsets);
        }
    }

    /// Returns a partition's reader, unless a request has taken it.
    pub(super) fn reader(&mut self, id: PartitionId) -> Option<&mut OpenReader> {
        self.members.get_mut(id)?.open.as_deref_mut()
    }

    /// Empties the list. Its partitions keep their readers, and stay parked.
    pub(super) fn clear_list(&mut self) {
        self.list.number += 1;
        self.list.len = 0;
        self.list.names_bytes = 0;
        self.list.order.clear();
        self.list.due.clear();
    }

    /// Applies a request that names all its partitions.
    pub(super) fn replace_list(&mut self, request: &Request, now: Duration) {
        self.clear_list();
        for topic in &request.topics {
            self.add_to_list(topic, false, now);
        }
    }

    /// Applies a request of a session, which names only the changes.
    pub(super) fn change_list(&mut self, request: &Request, now: Duration) {
        for topic in &request.topics {
            self.add_to_list(topic, true, now);
        }
        for (topic, numbers) in &request.forgotten {
            let Some(known) = self.topics.get(topic) else { continue };
            for id in numbers.iter().filter_map(|number| known.ids.get(number)) {
                let member = &mut self.members[*id];
                if member.list.take() == Some(self.list.number) {
                    member.listed_at = now;
                    self.list.len -= 1;
                    self.list.names_bytes -= known.name.as_bytes().len();
                }
            }
        }
    }

    fn add_to_list(&mut self, topic: &Topic, is_incremental: bool, now: Duration) {
        if topic.partitions.is_empty() {
            return;
        }
        let known = match self.topics.get_mut(&topic.name) {
            Some(known) => known,
            None => {
                // A slice would keep the whole request alive.
                let name = text(topic.name.as_str());
                self.names_bytes += name.as_bytes().len();
                self.topics.entry(name.clone()).or_insert(TopicMembers { name, ids: HashMap::default() })
            }
        };
        for partition in &topic.partitions {
            let id = *known.ids.entry(partition.index).or_insert_with(|| {
                self.may_have_unopened = true;
                self.members.insert(Box::new(Member {
                    key: (known.name.clone(), partition.index),
                    offset: 0,
                    bytes_max: 0,
                    open: None,
                    reported: None,
                    parked: None,
                    is_taken: false,
                    list: None,
                    place: 0,
                    listed_at: now,
                }))
            });
            let member = &mut self.members[id];
            member.offset = partition.offset;
            member.bytes_max = partition.bytes_max;
            member.listed_at = now;
            if member.list.replace(self.list.number) != Some(self.list.number) {
                self.list.len += 1;
                self.list.names_bytes += known.name.as_bytes().len();
                if is_incremental {
                    // The client learns the bounds of every partition that joins its session.
                    member.reported = None;
                    member.parked = None;
                } else {
                    member.place = self.list.order.len();
                    self.list.order.push(id);
                }
            }
            if !member.is_idle() {
                self.list.due.push(id);
            } else if let Some((parked, open)) = member.parked.as_mut().zip(member.open.as_ref())
                && !std::mem::replace(&mut parked.is_confirmed, true)
            {
                self.positions.update(&member.key, open.incarnation, member.offset..=member.offset);
            }
        }
    }

    /// Makes all partitions due if the policies or the isolation level have changed.
    pub(super) fn set_conditions(&mut self, policy_changes: u64, isolation: Isolation) {
        if self.conditions.replace((policy_changes, isolation)) == Some((policy_changes, isolation)) {
            return;
        }
        for (id, member) in &mut self.members {
            member.parked = None;
            self.list.due.push(id);
        }
    }

    /// Passes on the listed partitions that may have news, except for those that are taken already.
    pub(super) fn take_due(&mut self, mut take: impl FnMut(Taken)) {
        while coop::unconstrained(self.woken()).now_or_never().is_some() {}
        for id in self.list.due.drain(..) {
            let Some(member) = self.members.get_mut(id) else { continue };
            if member.list != Some(self.list.number) || member.is_taken || member.is_idle() {
                continue;
            }
            member.is_taken = true;
            member.parked = None;
            take(Taken {
                id,
                key: member.key.clone(),
                offset: member.offset,
                bytes_max: size(member.bytes_max),
                open: member.open.take().filter(|open| !open.reader.topic().is_closed()),
            });
        }
    }

    /// Waits until the bounds of a parked partition change or its topic closes, and makes it due. Cancel-safe.
    pub(super) async fn woken(&mut self) {
        while let Some(ended) = self.waits.next().await {
            if let Ok(id) = ended {
                self.members[id].parked = None;
                self.list.due.push(id);
                return;
            }
        }
        std::future::pending().await
    }

    /// Takes back a partition that a request has read, and returns whether the client does not know its `bounds` yet. With
    /// `idle_offset`, the partition is parked there.
    pub(super) fn put_back(
        &mut self,
        id: PartitionId,
        open: Option<Box<OpenReader>>,
        bounds: Option<Bounds>,
        idle_offset: Option<i64>,
    ) -> bool {
        let member = &mut self.members[id];
        member.is_taken = false;
        member.open = open;
        self.may_have_unopened |= member.open.is_none();
        if let Some((open, offset)) = member.open.as_ref().zip(idle_offset) {
            let (changed, wait) = abortable(open.reader.next_bounds(id));
            self.waits.push(changed);
            member.parked = Some(Parked { offset, is_confirmed: offset == member.offset, wait });
        }
        if !member.is_idle() {
            self.list.due.push(id);
        }
        std::mem::replace(&mut member.reported, bounds) != bounds
    }

    /// Returns the partitions of the request that has replaced the list, each with the bounds that were last reported.
    pub(super) fn in_request_order(&self) -> impl ExactSizeIterator<Item = (&Key, Bounds)> {
        let members = self.list.order.iter().map(|id| &self.members[*id]);
        members.map(|member| {
            assert!(
                member.is_taken || member.reported.is_some(),
                "a partition that was never read must be due"
            );
            (&member.key, member.reported.unwrap_or_default())
        })
    }

    pub(super) fn place_in_request(&self, id: PartitionId) -> usize {
        self.members[id].place
    }

    /// Keeps the number and the size of the partitions outside the list bounded.
    pub(super) fn trim(&mut self) {
        let is_full = self.members.len() > REQUEST_ITEMS_MAX;
        if is_full || self.may_have_unopened {
            self.close_unused(|_| is_full);
        }
    }

    /// Removes the partitions outside the list that have no open topic, or that were last listed at a time that `is_old`.
    pub(super) fn close_unused(&mut self, is_old: impl Fn(Duration) -> bool) {
        self.may_have_unopened = false;
        self.members.retain(|_, member| {
            let is_open = member.open.as_ref().is_some_and(|open| !open.reader.topic().is_closed());
            if member.list == Some(self.list.number) || (is_open && !is_old(member.listed_at)) {
                self.may_have_unopened |= member.open.is_none();
                return true;
            }
            let (name, number) = &member.key;
            let known = self.topics.get_mut(name).expect("every member is listed under its topic");
            known.ids.remove(number);
            if known.ids.is_empty() {
                self.names_bytes -= name.as_bytes().len();
                self.topics.remove(name);
            } else if known.ids.len() < known.ids.capacity() / 4 {
                known.ids.shrink_to_fit();
            }
            false
        });
        if self.members.len() < self.members.capacity() / 4 {
            self.members.shrink_to_fit();
            self.topics.shrink_to_fit();
            self.list.order.shrink_to_fit();
            self.list.due.shrink_to_fit();
        }
    }
}
