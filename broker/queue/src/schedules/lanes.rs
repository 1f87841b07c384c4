//! Decides which due messages are released, and which are postponed. No IO.
//!
//! Each target has a lane with one attempt at a time. The messages of a target that refuses them go back into the log, so it
//! holds up no other. They return in any order, and among newer ones. A message is therefore released only after every
//! postponed message of a lower [`Rank`].
//!
//! A target may never have room for a whole batch. A retry therefore begins with one message, and doubles while it succeeds.

use std::collections::BTreeMap;

use super::held::{Held, Rank, Target};
use super::postponed::Postponed;

/// Maximum number of messages in one transaction.
pub(super) const BATCH_MAX: usize = 256;
/// The number and the size of the messages in all lanes from which no more are taken.
const LOADED_MAX: usize = 4 * BATCH_MAX;
const LOADED_BYTES_MAX: usize = 8 << 20;
/// Maximum number of targets with messages in memory.
const LANES_MAX: usize = 64;
/// The range of the time for which a target is left alone after a refusal. It grows with the lateness of its messages.
const PAUSE_MS_MIN: u64 = 1_000;
pub(super) const PAUSE_MS_MAX: u64 = 60_000;

#[derive(Default)]
pub(super) struct Lanes {
    lanes: BTreeMap<Target, Lane>,
    loaded: usize,
    loaded_bytes: usize,
}

#[derive(Default)]
struct Lane {
    waiting: BTreeMap<Rank, Held>,
    has_attempt: bool,
    /// The number of messages that the target has taken since its last refusal.
    taken: usize,
}

pub(super) struct Attempt {
    pub(super) target: Target,
    pub(super) messages: Vec<Held>,
    /// The time to which the messages are postponed, if they are not released.
    pub(super) postponed_to: Option<u64>,
}

impl Lanes {
    pub(super) fn has_room(&self) -> bool {
        self.loaded < LOADED_MAX && self.loaded_bytes < LOADED_BYTES_MAX && self.lanes.len() < LANES_MAX
    }

    pub(super) fn loaded_bytes(&self) -> usize {
        self.loaded_bytes
    }

    /// Adds a message that the log has delivered.
    pub(super) fn add(&mut self, held: Held) {
        self.loaded += 1;
        self.loaded_bytes += held.stored_bytes;
        let lane = self.lanes.entry(held.schedule.target.clone()).or_default();
        if let Some(earlier_delivery) = lane.waiting.insert(held.rank(), held) {
            self.loaded -= 1;
            self.loaded_bytes -= earlier_delivery.stored_bytes;
        }
    }

    fn lane_of(&mut self, attempt: &Attempt) -> &mut Lane {
        self.lanes.get_mut(&attempt.target).expect("a lane stays until its last attempt has ended")
    }

    /// Records that a target has refused an attempt. Returns the attempt that postpones its messages, unless the lane retries
    /// with fewer.
    pub(super) fn after_refusal(&mut self, attempt: Attempt, now_ms: u64) -> Option<Attempt> {
        let lane = self.lane_of(&attempt);
        lane.taken = 0;
        if attempt.messages.len() > 1 && attempt.messages[0].is_postponed() {
            lane.has_attempt = false;
            for held in attempt.messages {
                self.loaded -= 1;
                self.loaded_bytes -= held.stored_bytes;
                self.add(held);
            }
            return None;
        }
        let late_ms = now_ms.saturating_sub(attempt.messages[0].schedule.next.due_ms);
        let pause_ms = (late_ms / 2).clamp(PAUSE_MS_MIN, PAUSE_MS_MAX);
        Some(Attempt { postponed_to: Some(now_ms + pause_ms), ..attempt })
    }

    /// Records that an attempt has released or postponed its messages.
    pub(super) fn finish(&mut self, attempt: &Attempt) {
        self.loaded -= attempt.messages.len();
        self.loaded_bytes -= attempt.messages.iter().map(|held| held.stored_bytes).sum::<usize>();
        let lane = self.lane_of(attempt);
        lane.has_attempt = false;
        if attempt.postponed_to.is_none() {
            lane.taken += attempt.messages.len();
        }
        if lane.waiting.is_empty() {
            self.lanes.remove(&attempt.target);
        }
    }

    /// Returns the attempts that can start now.
    pub(super) fn start_attempts(&mut self, postponed: &Postponed, now_ms: u64) -> Vec<Attempt> {
        let has_room = self.has_room();
        let mut attempts = Vec::new();
        for (target, lane) in self.lanes.iter_mut().filter(|(_, lane)| !lane.has_attempt) {
            let absent = postponed.of(target).find(|(rank, _)| !lane.waiting.contains_key(rank));
            let mut end = None;
            let mut postponed_to = None;
            if let Some((absent_rank, returns_ms)) = absent {
                if lane.waiting.range(..absent_rank).next().is_some() {
                    end = Some(absent_rank);
                } else if returns_ms <= now_ms && has_room {
                    // The earlier message is about to arrive, so waiting costs less than writing these again.
                    continue;
                } else {
                    postponed_to = Some(returns_ms.max(now_ms));
                }
            }
            let is_retry =
                postponed_to.is_none() && lane.waiting.values().next().is_some_and(Held::is_postponed);
            let count_max = if is_retry { BATCH_MAX.min(lane.taken + 1) } else { BATCH_MAX };
            let mut messages = Vec::new();
            while messages.len() < count_max
                && let Some(first) = lane.waiting.first_entry()
                && end.is_none_or(|end| *first.key() < end)
            {
                messages.push(first.remove());
            }
            lane.has_attempt = true;
            attempts.push(Attempt { target: target.clone(), messages, postponed_to });
        }
        attempts
    }
}
