//! Remembers the due messages that went back into the schedule log, so that later ones do not overtake them. No IO.

use std::collections::BTreeMap;

use super::held::{Held, Rank, Target};

/// Time after its return was due from which a message is no longer awaited. An administrator can remove entries from the log.
pub(super) const OVERDUE_MS_MAX: u64 = 60_000;

/// Estimated memory for one message.
const MESSAGE_BYTES: usize = 64;

/// The postponed messages of each target until they are released or cancelled, each with the time of its return in ms since 1970.
#[derive(Default)]
pub(super) struct Postponed {
    targets: BTreeMap<Target, BTreeMap<Rank, u64>>,
    count: usize,
}

impl Postponed {
    pub(super) fn bytes(&self) -> usize {
        self.count * MESSAGE_BYTES
    }

    /// Notes that a message comes back at `returns_ms`, unless it is not due by then anyway.
    pub(super) fn add(&mut self, held: &Held, returns_ms: u64) {
        if held.schedule.next.due_ms > returns_ms {
            return;
        }
        let messages = self.targets.entry(held.schedule.target.clone()).or_default();
        if messages.insert(held.rank(), returns_ms).is_none() {
            self.count += 1;
        }
    }

    pub(super) fn remove(&mut self, held: &Held) {
        let Some(messages) = self.targets.get_mut(&held.schedule.target) else { return };
        if messages.remove(&held.rank()).is_some() {
            self.count -= 1;
        }
        if messages.is_empty() {
            self.targets.remove(&held.schedule.target);
        }
    }

    /// Forgets the first messages of each target while they are long overdue, and returns their number.
    pub(super) fn forget_overdue(&mut self, now_ms: u64) -> usize {
        let count_before = self.count;
        for messages in self.targets.values_mut() {
            while let Some(first) = messages.first_entry()
                && first.get().saturating_add(OVERDUE_MS_MAX) < now_ms
            {
                first.remove();
                self.count -= 1;
            }
        }
        self.targets.retain(|_, messages| !messages.is_empty());
        count_before - self.count
    }

    /// Returns a target's messages in their order, each with the time of its return.
    pub(super) fn of(&self, target: &Target) -> impl Iterator<Item = (Rank, u64)> {
        self.targets.get(target).into_iter().flatten().map(|(rank, returns_ms)| (*rank, *returns_ms))
    }
}
