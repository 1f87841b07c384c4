//! Tracks the sequence ids that a producer has skipped so far.
//!
//! The Go client numbers an unbatched message before it queues it. Concurrent sends can therefore overtake
//! each other, and a delayed message overtakes the pending batch. The overtaken entry has a lower id than a
//! stored one, but is not a duplicate.

use std::ops::Range;

use prost::Message;

/// Maximum number of gaps remembered per producer; the oldest are forgotten. Each gap represents at least one
/// send that the client has numbered but not yet queued.
const GAPS_MAX: usize = 64;

/// The ranges of sequence ids that no entry has used yet, in ascending order.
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

    /// Adds a range of skipped ids, which must be higher than all earlier ones.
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
