//! Keeps the entries of a queue that must wait for certain consumers, while other consumers go on with later entries.
//!
//! Each entry waits in the lane of every taker that may want it. A taker gets no entry that ranks behind the first one of
//! its lane, so it receives its messages in the order of the queue.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use magnetar_proto_base::ids::Position;

use super::{Amount, ConsumerId, Ranking};

/// The taker or the event for which entries wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    Consumer(ConsumerId),
    Pulls,
    /// The entries wait until a group without a consumer has no unsettled message left.
    BlockedGroups,
    /// The entries are offered once more, because some of them have expired.
    Review,
}

/// The entries that were set aside. Every entry of a lane is also in `all`.
#[derive(Debug, Default)]
pub struct Aside {
    all: Ranking,
    lanes: BTreeMap<Lane, Ranking>,
}

impl Aside {
    pub fn is_empty(&self) -> bool {
        self.all.amount().messages == 0
    }

    pub fn amount(&self) -> Amount {
        self.all.amount()
    }

    /// Returns an upper estimate of the memory in use.
    pub fn memory_bytes(&self) -> usize {
        self.all.memory_bytes() + self.lanes.values().map(Ranking::memory_bytes).sum::<usize>()
    }

    /// Gives a new taker a lane with all entries, because it may want any of them. A known taker keeps its lane.
    pub fn open(&mut self, lane: Lane) {
        self.lanes.entry(lane).or_insert_with(|| {
            let mut entries = Ranking::default();
            entries.add_entries_of(&self.all);
            entries
        });
    }

    pub fn close(&mut self, lane: Lane) {
        self.lanes.remove(&lane);
    }

    /// Closes a lane, and lets its entries wait for every consumer and for pulls.
    pub fn hand_over(&mut self, lane: Lane) {
        self.share(lane);
        self.close(lane);
    }

    /// Lets the entries of a lane also wait for every consumer and for pulls.
    pub fn share(&mut self, lane: Lane) {
        let Some(entries) = self.lanes.remove(&lane) else { return };
        for (other, waiting) in &mut self.lanes {
            if matches!(other, Lane::Consumer(_) | Lane::Pulls) {
                waiting.add_entries_of(&entries);
            }
        }
        self.lanes.insert(lane, entries);
    }

    /// Sets an entry aside. The caller has opened the lanes of all takers.
    pub fn insert(&mut self, position: Position, priority: u8, messages: u32, bytes: u32, lanes: &[Lane]) {
        self.all.insert(position, priority, messages, bytes);
        for lane in lanes {
            self.lanes.entry(*lane).or_default().insert(position, priority, 1, 0);
        }
    }

    pub fn remove(&mut self, position: Position) {
        if self.all.remove(position) {
            for waiting in self.lanes.values_mut() {
                waiting.remove(position);
            }
        }
    }

    pub fn remove_up_to(&mut self, last: Position) {
        self.all.remove_up_to(last);
        for waiting in self.lanes.values_mut() {
            waiting.remove_up_to(last);
        }
    }

    /// Makes every taker new again, because the entries may have other takers now.
    pub fn close_all(&mut self) {
        self.lanes.clear();
    }

    /// Returns whether an entry of this range was set aside with this priority.
    pub fn has_any(&self, priority: u8, range: RangeInclusive<Position>) -> bool {
        self.all.has_any(priority, range)
    }

    /// Returns the entries of a lane, or those of all lanes.
    fn waiting(&self, lane: Option<Lane>) -> Option<&Ranking> {
        match lane {
            Some(lane) => self.lanes.get(&lane),
            None => Some(&self.all),
        }
    }

    /// Returns whether a lane, or any lane, has an entry that ranks before this one.
    pub fn has_earlier(&self, lane: Option<Lane>, position: Position, priority: u8) -> bool {
        self.waiting(lane)
            .and_then(Ranking::first_rank)
            .is_some_and(|first| first < (Reverse(priority), position))
    }

    /// Removes the first entries of a lane, or of all lanes, and returns them.
    pub fn take_first(&mut self, lane: Option<Lane>, count_max: usize) -> Vec<Position> {
        let first = self.waiting(lane).map(|waiting| waiting.first(count_max)).unwrap_or_default();
        for position in &first {
            self.remove(*position);
        }
        first
    }
}
