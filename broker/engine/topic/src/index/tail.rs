//! Shares the newest entries with the readers by index, so that a reader that keeps up makes no call to the topic's task.
//!
//! The tail holds only entries that every reader may have unchanged and at once. Any other read goes through the task.
//! The entries are also in the topic's cache, which is charged for them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_message::{Entry, marker};
use magnetar_common::clock::SharedClock;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use super::reader::{ReadLimit, totals};
use crate::actor::Topic;
use crate::base::Base;
use crate::meters::Meters;
use crate::rates::Counter;

/// Maximum number of entries in a tail. A reader that is further behind gets enough for a call to be worth its cost.
const ENTRIES_MAX: usize = 32;

/// The state that a topic shares with its readers by index. The topic and each reader hold one reference.
pub(super) struct Tail {
    state: Mutex<State>,
    meters: Option<Arc<Meters>>,
    clock: SharedClock,
}

struct State {
    /// The entries, without gaps between their indexes.
    entries: VecDeque<Entry>,
    /// The index before which entries have been added or skipped.
    end: u64,
    /// The deliveries to all readers by index, whether or not they came from the tail.
    outgoing: Counter,
}

impl Tail {
    pub(super) fn new(base: &Base) -> Arc<Self> {
        let state = State { entries: VecDeque::new(), end: 0, outgoing: Counter::new(base.now()) };
        let clock = base.env.environment.clock.clone();
        Arc::new(Tail { state: Mutex::new(state), meters: base.meters.clone(), clock })
    }

    pub(super) fn outgoing(&self) -> MappedMutexGuard<'_, Counter> {
        MutexGuard::map(self.state.lock(), |state| &mut state.outgoing)
    }

    /// Returns the entry that contains `from` and those after it, and counts them as delivered. Returns `None` if the tail
    /// does not have that entry.
    pub(super) fn deliver(&self, from: u64, limit: ReadLimit) -> Option<Vec<Entry>> {
        let mut state = self.state.lock();
        let first = state.entries.partition_point(|entry| entry.end_index() <= from);
        let stored_ms = state.entries.get(first).filter(|entry| entry.index <= from)?.stored_ms;
        let entries = limit.of(state.entries.range(first..).cloned());
        let (messages, bytes) = totals(&entries);
        state.outgoing.add(messages, bytes);
        drop(state);
        if let Some(meters) = &self.meters {
            let latency = Duration::from_millis(self.clock.unix_ms().saturating_sub(stored_ms));
            meters.note_delivery(latency, messages);
        }
        Some(entries)
    }
}

impl Topic {
    /// Adds the new entries before `stable` to the tail, and removes those that have left the cache or begin before `start`.
    pub(super) fn update_tail(&mut self, start: u64, stable: u64) {
        let base = &self.base;
        let Some(index) = &base.index else { return };
        // Rate limits and traces are applied by the task.
        let is_shared = index.readers() > 0 && !base.is_traced() && !self.subscriptions.rate().is_limited();
        let state = &mut *index.tail.state.lock();
        let from = std::mem::replace(&mut state.end, stable);
        let Some(first_cached) = base.cache.first_position().filter(|_| is_shared) else {
            state.entries.clear();
            return;
        };
        if from < stable {
            for entry in base.cache.since_index(from).take_while(|entry| entry.end_index() <= stable) {
                let is_replaced =
                    entry.summary.marker_type == Some(marker::GAP) || base.is_aborted(entry.position);
                if is_replaced || state.entries.back().is_some_and(|last| last.end_index() != entry.index) {
                    state.entries.clear();
                } else if state.entries.len() == ENTRIES_MAX {
                    state.entries.pop_front();
                }
                if !is_replaced {
                    state.entries.push_back(entry.clone());
                }
            }
        }
        let is_gone = |entry: &mut Entry| entry.position < first_cached || entry.index < start;
        while state.entries.pop_front_if(is_gone).is_some() {}
    }

    /// Empties the tail, so that it keeps no receive buffer alive and its counter rests until the next publish.
    pub(crate) fn empty_tail(&mut self) {
        if let Some(index) = &self.base.index {
            index.tail.state.lock().entries = VecDeque::new();
        }
    }
}
