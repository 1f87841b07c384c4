//! Shares the newest entries with the readers by index, so that a reader that keeps up makes no call to the topic's task.
//!
//! The tail holds only entries that every reader may have unchanged and at once. Any other read goes through the task.
//! The entries are also in the topic's cache, which is charged for them.

use std::collections::btree_map::Entry as MapEntry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_message::{Entry, jms, marker};
use magnetar_common::clock::SharedClock;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use super::reader::{ReadLimit, totals};
use crate::actor::Topic;
use crate::meters::{Meters, TrafficMeter};
use crate::rates::Counter;
use crate::state::TopicState;

/// Maximum number of entries in a tail. A reader that is further behind gets enough for a call to be worth its cost.
const ENTRIES_MAX: usize = 32;

/// The state that a topic shares with its readers by index. The topic and each reader hold one reference.
pub(super) struct Tail {
    recent: Mutex<Recent>,
    meters: Option<Arc<Meters>>,
    traffic: Option<Arc<TrafficMeter>>,
    clock: SharedClock,
}

struct Recent {
    /// The entries, without gaps between their indexes.
    entries: VecDeque<Entry>,
    /// The index before which entries have been added or skipped.
    end: u64,
    /// The deliveries to all readers by index, whether or not they came from the tail.
    outgoing: Counter,
    /// The number of readers that need the entries from each index on. No count is 0.
    readers_at: BTreeMap<u64, usize>,
}

impl Recent {
    fn add_reader(&mut self, index: u64) {
        *self.readers_at.entry(index).or_default() += 1;
    }

    fn remove_reader(&mut self, index: u64) {
        if let MapEntry::Occupied(mut count) = self.readers_at.entry(index) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

/// One reader's reference to the tail. The topic keeps the cached entries that the reader may still need.
pub(super) struct Follower {
    pub(super) tail: Arc<Tail>,
    /// The highest index at which a delivery has begun, or 0 before the first one.
    highest: u64,
    /// The longest distance by which the reader has gone back from there, as one does that serves several clients in turns.
    margin: u64,
}

impl Follower {
    pub(super) fn new(tail: &Arc<Tail>) -> Self {
        tail.recent.lock().add_reader(0);
        Follower { tail: Arc::clone(tail), highest: 0, margin: 0 }
    }

    pub(super) fn move_to(&mut self, index: u64) {
        let before = self.first_needed();
        self.highest = self.highest.max(index);
        self.margin = self.margin.max(self.highest - index);
        let mut recent = self.tail.recent.lock();
        recent.remove_reader(before);
        recent.add_reader(self.first_needed());
    }

    fn first_needed(&self) -> u64 {
        self.highest - self.margin
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.tail.recent.lock().remove_reader(self.first_needed());
    }
}

impl Tail {
    pub(super) fn new(state: &TopicState) -> Arc<Self> {
        let recent = Recent {
            entries: VecDeque::new(),
            end: 0,
            outgoing: Counter::new(state.now()),
            readers_at: BTreeMap::new(),
        };
        let clock = state.env.environment.clock.clone();
        Arc::new(Tail {
            recent: Mutex::new(recent),
            meters: state.meters.clone(),
            traffic: state.traffic.clone(),
            clock,
        })
    }

    pub(super) fn outgoing(&self) -> MappedMutexGuard<'_, Counter> {
        MutexGuard::map(self.recent.lock(), |recent| &mut recent.outgoing)
    }

    pub(super) fn slowest_reader(&self) -> Option<u64> {
        self.recent.lock().readers_at.first_key_value().map(|(index, _)| *index)
    }

    /// Returns the entry that contains `from` and those after it, and counts them as delivered. Returns `None` if the tail
    /// does not have that entry.
    pub(super) fn deliver(&self, from: u64, limit: ReadLimit) -> Option<Vec<Entry>> {
        let mut recent = self.recent.lock();
        let first = recent.entries.partition_point(|entry| entry.end_index() <= from);
        let stored_ms = recent.entries.get(first).filter(|entry| entry.index <= from)?.stored_ms;
        let entries = limit.of(recent.entries.range(first..).cloned());
        let (messages, bytes) = totals(&entries);
        recent.outgoing.add(messages, bytes);
        drop(recent);
        if let Some(meters) = &self.meters {
            let latency = Duration::from_millis(self.clock.unix_ms().saturating_sub(stored_ms));
            meters.note_delivery(latency, messages);
        }
        Some(entries)
    }

    /// Adds the entries, without the markers among them, to the namespace's usage.
    pub(super) fn meter(&self, sent: &[Entry]) {
        let Some(traffic) = &self.traffic else { return };
        let mut messages = 0;
        let mut bytes = 0;
        for entry in sent.iter().filter(|entry| entry.summary.marker_type.is_none()) {
            messages += u64::from(entry.summary.num_messages);
            bytes += entry.bytes.len() as u64;
        }
        traffic.count_out(messages, bytes);
    }
}

impl Topic {
    /// Adds the new entries before `stable` to the tail, and removes those that have left the cache or begin before `start`.
    pub(super) fn update_tail(&mut self, start: u64, stable: u64) {
        let state = &self.state;
        let Some(index) = &state.index else { return };
        // Rate limits and traces are applied by the task.
        let is_shared = index.readers() > 0 && !state.is_traced() && !self.subscriptions.rate().is_limited();
        let recent = &mut *index.tail.recent.lock();
        let from = std::mem::replace(&mut recent.end, stable);
        let Some(first_cached) = state.cache.first_position().filter(|_| is_shared) else {
            recent.entries.clear();
            return;
        };
        if from < stable {
            for entry in state.cache.since_index(from).take_while(|entry| entry.end_index() <= stable) {
                let is_replaced = entry.summary.marker_type == Some(marker::GAP)
                    || state.is_aborted(entry.position)
                    || jms::addressee_of(entry).is_some();
                if is_replaced || recent.entries.back().is_some_and(|last| last.end_index() != entry.index) {
                    recent.entries.clear();
                } else if recent.entries.len() == ENTRIES_MAX {
                    recent.entries.pop_front();
                }
                if !is_replaced {
                    recent.entries.push_back(entry.clone());
                }
            }
        }
        let is_gone = |entry: &mut Entry| entry.position < first_cached || entry.index < start;
        while recent.entries.pop_front_if(is_gone).is_some() {}
    }

    /// Empties the tail, so that it keeps no receive buffer alive and its counter rests until the next publish.
    pub(crate) fn empty_tail(&mut self) {
        if let Some(index) = &self.state.index {
            index.tail.recent.lock().entries = VecDeque::new();
        }
    }
}
