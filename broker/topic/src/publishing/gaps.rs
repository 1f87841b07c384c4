//! Sequence ids that a producer has skipped so far.
//!
//! Go's client numbers an unbatched message before it queues it. Concurrent sends can therefore overtake each other, and a
//! delayed message overtakes the pending batch. The overtaken entry has a lower id than a stored one, and is new all the same.

use std::ops::Range;

use prost::Message;

/// Each gap stands for at least one send that is between its numbering and the client's queue. The oldest gaps are forgotten.
const GAPS_MAX: usize = 64;

/// Ranges of ids that no entry has stated, in ascending order.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Gaps {
    #[prost(message, repeated, tag = "1")]
    gaps: Vec<Gap>,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct Gap {
    #[prost(uint64, tag = "1")]
    start: u64,
    #[prost(uint64, tag = "2")]
    len: u64,
}

impl Gap {
    fn of(ids: Range<u64>) -> Option<Gap> {
        (!ids.is_empty()).then(|| Gap { start: ids.start, len: ids.end - ids.start })
    }

    fn ids(&self) -> Range<u64> {
        self.start..self.start.saturating_add(self.len)
    }
}

impl Gaps {
    pub(super) fn is_empty(&self) -> bool {
        self.gaps.is_empty()
    }

    pub(super) fn contains(&self, id: u64) -> bool {
        self.gaps.iter().any(|gap| gap.ids().contains(&id))
    }

    /// Adds ids that are higher than all earlier ones.
    pub(super) fn open(&mut self, ids: Range<u64>) {
        self.gaps.extend(Gap::of(ids));
        self.forget_oldest();
    }

    pub(super) fn fill(&mut self, id: u64) {
        let Some(at) = self.gaps.iter().position(|gap| gap.ids().contains(&id)) else { return };
        let ids = self.gaps[at].ids();
        self.gaps.splice(at..=at, [ids.start..id, id + 1..ids.end].into_iter().filter_map(Gap::of));
        self.forget_oldest();
    }

    fn forget_oldest(&mut self) {
        self.gaps.drain(..self.gaps.len().saturating_sub(GAPS_MAX));
    }
}
