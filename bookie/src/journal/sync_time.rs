//! How long the journal's syncs take now. Background writers pause for that long after each piece, so that they take less of a
//! disk the slower it answers.

use std::time::Duration;

use parking_lot::Mutex;

/// Background work must go on beside the slowest journal.
const PAUSE_MAX: Duration = Duration::from_millis(10);
/// A journal without a sync for so long needs no regard.
const IDLE_AFTER: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct SyncTime(Mutex<Recent>);

#[derive(Default)]
struct Recent {
    /// Rises at once, and falls by an eighth with each quicker sync.
    took: Duration,
    ended: Duration,
}

impl SyncTime {
    pub(super) fn record(&self, begun: Duration, ended: Duration) {
        let mut recent = self.0.lock();
        *recent = Recent { took: (ended - begun).max(recent.took * 7 / 8).min(PAUSE_MAX), ended };
    }

    /// For a background writer that has just written a piece.
    pub(crate) fn pause(&self, now: Duration) -> Duration {
        let recent = self.0.lock();
        if now < recent.ended + IDLE_AFTER { recent.took } else { Duration::ZERO }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_sync_holds_the_background_back_until_syncs_are_quick_or_have_ended() {
        let (time, now, quick) = (SyncTime::default(), Duration::from_secs(1), Duration::from_micros(200));
        time.record(Duration::ZERO, now);
        assert_eq!([time.pause(now), time.pause(now + IDLE_AFTER)], [PAUSE_MAX, Duration::ZERO]);
        time.record(now - quick, now);
        assert!(time.pause(now) > PAUSE_MAX / 2);
        (0..30).for_each(|_| time.record(now - quick, now));
        assert_eq!(time.pause(now), quick);
    }
}
