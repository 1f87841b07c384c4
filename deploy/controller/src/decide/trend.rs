//! Remembers for how long a group has been too small or too large, so that its size does not flap. No IO.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use magnetar_proto_bookkeeper::BookieId;

use crate::backend::Limits;

/// A server is superfluous only if the others would stay below this fraction of the target. The gap between the two
/// thresholds keeps a steady load from adding and removing the same server.
pub(super) const SHRINK_FRACTION: f64 = 0.7;
/// Each removal that had to be undone doubles the wait before the next one, this many times at most.
const DOUBLINGS_MAX: u32 = 3;
/// The bounds of the time after a refused removal before the next attempt, which scans all ledgers.
const REFUSAL_RETRY_MIN: Duration = Duration::from_secs(15);
const REFUSAL_RETRY_MAX: Duration = Duration::from_secs(600);
/// If a bookie that was added for slow writes has left them slow, they must get this many times as slow for the next one.
const LATENCY_RISE: f64 = 1.5;
/// Number of rounds whose median counts as the write latency. One slow write therefore changes nothing.
const LATENCY_ROUNDS: usize = 5;
/// Number of samples that span the window in which growth is measured.
const GROWTH_SAMPLES: u32 = 16;

/// A condition holds since some time only if every round since then has noted it.
#[derive(Default)]
struct Streak {
    since: Option<Duration>,
    is_noted: bool,
}

impl Streak {
    fn begin_round(&mut self) {
        if !std::mem::take(&mut self.is_noted) {
            self.since = None;
        }
    }

    /// Returns the time for which the condition has held.
    fn note(&mut self, now: Duration) -> Duration {
        self.is_noted = true;
        now.saturating_sub(*self.since.get_or_insert(now))
    }
}

#[derive(Default)]
pub(super) struct Trend {
    size: usize,
    limits: Limits,
    shortage: Streak,
    /// The smallest size that was wanted during the shortage.
    wanted: usize,
    slowness: Streak,
    surplus: Streak,
    trouble: Streak,
    /// The used bytes of each bookie at earlier times, with the oldest first.
    disk_use: VecDeque<(Duration, BTreeMap<BookieId, u64>)>,
    latencies: VecDeque<Duration>,
    /// The latency for which the last bookie was added, while writes have stayed slow.
    pub(super) slow_at: Option<Duration>,
    last_removal: Option<Duration>,
    doublings: u32,
    /// The time and the reason of the last refused removal.
    refusal: Option<(Duration, String)>,
    refusal_retry: Duration,
}

impl Trend {
    /// Starts the measurements afresh if the group's size has changed.
    pub(super) fn begin_round(&mut self, size: usize, limits: Limits) {
        if size != self.size {
            *self = Trend {
                size,
                last_removal: self.last_removal,
                doublings: self.doublings,
                slow_at: self.slow_at,
                ..Trend::default()
            };
        }
        // A refusal may not apply under other limits.
        if std::mem::replace(&mut self.limits, limits) != limits {
            self.refusal = None;
        }
        for streak in [&mut self.shortage, &mut self.slowness, &mut self.surplus, &mut self.trouble] {
            streak.begin_round();
        }
    }

    /// Returns the size that was wanted throughout, once the shortage has lasted long enough.
    pub(super) fn note_shortage(&mut self, now: Duration, wanted: usize, limits: &Limits) -> Option<usize> {
        self.wanted = if self.shortage.since.is_some() { self.wanted.min(wanted) } else { wanted };
        if self.shortage.note(now) < limits.grow_after() {
            return None;
        }
        self.note_growth(now, limits);
        Some(self.wanted)
    }

    /// Returns whether writes have been slow for long enough. That takes longer than for a shortage, because a new bookie
    /// needs time to take writes off the others, and its share of the data slows them at first.
    pub(super) fn note_slowness(&mut self, now: Duration, limits: &Limits) -> bool {
        let is_due = self.slowness.note(now) >= limits.grow_after().saturating_mul(5);
        if is_due {
            self.note_growth(now, limits);
        }
        is_due
    }

    /// Returns whether another bookie may speed up writes. It does not if the disks or the network are slow at any load.
    pub(super) fn may_speed_up(&self, latency: Duration) -> bool {
        self.slow_at.is_none_or(|before| latency > before.mul_f64(LATENCY_RISE))
    }

    /// Returns whether a fault during a drain has lasted long enough to cancel the drain.
    pub(super) fn note_trouble(&mut self, now: Duration, limits: &Limits) -> bool {
        self.trouble.note(now) >= limits.grow_after()
    }

    /// Records that the group gets a server, or gets one back.
    pub(super) fn note_growth(&mut self, now: Duration, limits: &Limits) {
        let Some(removal) = self.last_removal.take() else { return };
        let was_needless = now.saturating_sub(removal) < self.shrink_after(limits).saturating_mul(2);
        self.doublings = if was_needless { (self.doublings + 1).min(DOUBLINGS_MAX) } else { 0 };
    }

    /// Returns the time that is left until a superfluous server may be removed.
    pub(super) fn note_surplus(&mut self, now: Duration, limits: &Limits) -> Duration {
        let lasted = self.surplus.note(now);
        self.shrink_after(limits).saturating_sub(lasted)
    }

    fn shrink_after(&self, limits: &Limits) -> Duration {
        limits.shrink_after().saturating_mul(1 << self.doublings)
    }

    pub(super) fn note_removal(&mut self, now: Duration) {
        self.last_removal = Some(now);
    }

    pub(super) fn refuse_removal(&mut self, now: Duration, reason: String) {
        self.last_removal = None;
        self.refusal = Some((now, reason));
        self.refusal_retry = (2 * self.refusal_retry).clamp(REFUSAL_RETRY_MIN, REFUSAL_RETRY_MAX);
    }

    pub(super) fn refusal(&self, now: Duration) -> Option<&str> {
        let (at, reason) = self.refusal.as_ref()?;
        (now < *at + self.refusal_retry).then_some(reason)
    }

    /// Returns the median of the latest write latencies.
    pub(super) fn note_latency(&mut self, latency: Option<Duration>) -> Option<Duration> {
        self.latencies.extend(latency);
        if self.latencies.len() > LATENCY_ROUNDS {
            self.latencies.pop_front();
        }
        median(self.latencies.iter().copied())
    }

    /// Returns the bytes per second by which the pool's data has grown during the last `window`, or `None` before a whole
    /// one was seen. It goes by the median bookie, because data that moves to a new bookie is no growth.
    pub(super) fn note_disk_use(
        &mut self,
        now: Duration,
        used: BTreeMap<BookieId, u64>,
        window: Duration,
    ) -> Option<f64> {
        if self.disk_use.back().is_some_and(|(_, last)| !last.keys().eq(used.keys())) {
            self.disk_use.clear();
        }
        while self.disk_use.get(1).is_some_and(|(at, _)| now.saturating_sub(*at) >= window) {
            self.disk_use.pop_front();
        }
        let mut rate = None;
        if let Some((at, before)) = self.disk_use.front()
            && now > *at
            && now - *at >= window
        {
            let increases =
                used.values().zip(before.values()).map(|(now, before)| now.saturating_sub(*before));
            rate =
                median(increases).map(|bytes| bytes as f64 * used.len() as f64 / (now - *at).as_secs_f64());
        }
        if self.disk_use.back().is_none_or(|(at, _)| now.saturating_sub(*at) >= window / GROWTH_SAMPLES) {
            self.disk_use.push_back((now, used));
        }
        rate
    }

    /// Discards the samples of disk use. A drain fills the other bookies, although the pool's data does not grow.
    pub(super) fn forget_disk_use(&mut self) {
        self.disk_use.clear();
    }
}

/// Returns the middle value, or the lower one of the two in the middle.
pub(super) fn median<T: Ord + Copy>(values: impl Iterator<Item = T>) -> Option<T> {
    let mut values = Vec::from_iter(values);
    values.sort_unstable();
    values.get(values.len().checked_sub(1)? / 2).copied()
}
