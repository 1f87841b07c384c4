//! A manual clock that knows when its next timer is due.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::BoxFuture;
use magnetar_common::clock::{Clock, ManualClock};
use parking_lot::Mutex;

/// A real timer fires a little late, and code that sleeps until a deadline relies on time moving at all.
const LATENESS: Duration = Duration::from_micros(50);
/// Maximum length of a sleep. It keeps a deadline from overflowing.
const SLEEP_MAX: Duration = Duration::from_secs(u32::MAX as u64);

#[derive(Default)]
pub(crate) struct SimulatedClock {
    manual: ManualClock,
    /// The deadlines of all sleeps, including cancelled ones.
    deadlines: Mutex<BTreeSet<Duration>>,
}

impl SimulatedClock {
    /// Advances to the next deadline, or to `limit` if that comes first.
    pub(crate) fn advance_towards(&self, limit: Duration) {
        let mut deadlines = self.deadlines.lock();
        let next = deadlines.first().map_or(limit, |deadline| limit.min(*deadline));
        deadlines.remove(&next);
        self.manual.advance(next.saturating_sub(self.now()));
    }
}

impl Clock for SimulatedClock {
    fn now(&self) -> Duration {
        self.manual.now()
    }

    fn unix_ms(&self) -> u64 {
        self.manual.unix_ms()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let duration = duration.min(SLEEP_MAX) + LATENESS;
        self.deadlines.lock().insert(self.now() + duration);
        self.manual.sleep(duration)
    }
}
