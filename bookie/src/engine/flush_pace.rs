//! Spreads the writing of a generation over the time in which the next one fills.
//!
//! In one go it would hold up the journal's syncs; too slowly, and adds would wait for room. Within these bounds it gives way to
//! the journal.

use std::time::Duration;

use crate::entry_log::CHUNK_BYTES;

/// Written at a time at ordinary rates: a sync waits for one such piece at most.
const PIECE_BYTES: usize = 64 << 10;
/// From this rate of adds on, bandwidth counts more than that.
const BUSY_BYTES_PER_SECOND: f64 = 32e6;
/// The flush ends when the next generation is so full: at the earliest, and beside a slow journal.
const EARLIEST: f64 = 0.5;
const LATEST: f64 = 0.8;
/// Entries that come more slowly count as filling a generation in this time: the journal keeps its segments until the flush
/// ends.
const FILL_SECONDS_MAX: f64 = 10.0;
/// A shorter pause is not worth its wake-up, and a longer one would miss a change of the rate.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(20);

/// The plan of one flush.
pub(super) struct FlushPace {
    pub(super) begun: Duration,
    /// To be written.
    pub(super) bytes: u64,
    /// At which the next generation is full.
    pub(super) generation_bytes: u64,
}

impl FlushPace {
    /// The pause before the next piece, and its size, when so many bytes were `written` and `added` since the beginning.
    pub(super) fn next(
        &self,
        now: Duration,
        written: u64,
        added: u64,
        journal_pause: Duration,
    ) -> (Duration, usize) {
        let elapsed = now - self.begun;
        let rate = added as f64 / elapsed.max(PAUSE_MIN).as_secs_f64();
        let fill_seconds = (self.generation_bytes as f64 / rate).min(FILL_SECONDS_MAX);
        let part = (written as f64 / self.bytes as f64).min(1.0);
        let until = |share: f64| Duration::from_secs_f64(fill_seconds * share * part).saturating_sub(elapsed);
        let (pause, piece) = match rate < BUSY_BYTES_PER_SECOND {
            true => (journal_pause.clamp(until(EARLIEST), until(LATEST)), PIECE_BYTES),
            false => (until(EARLIEST), CHUNK_BYTES),
        };
        (if pause < PAUSE_MIN { Duration::ZERO } else { pause.min(PAUSE_MAX) }, piece)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: u64 = 32_000_000;

    /// Tenths of a second that a flush takes on a disk that takes no time, and its last piece. `added`: bytes by seconds.
    fn flush(added: impl Fn(f64) -> f64, journal_ms: u64) -> (f64, usize) {
        let pace = FlushPace { begun: Duration::ZERO, bytes: BYTES, generation_bytes: BYTES };
        let (mut now, mut written, mut piece) = (Duration::ZERO, 0, 0);
        while written < BYTES {
            let next =
                pace.next(now, written, added(now.as_secs_f64()) as u64, Duration::from_millis(journal_ms));
            (now, written, piece) = (now + next.0, written + next.1 as u64, next.1);
        }
        ((now.as_secs_f64() * 10.0).round(), piece)
    }

    #[test]
    fn a_flush_takes_half_the_time_in_which_the_next_generation_fills() {
        assert_eq!(flush(|seconds| 16e6 * seconds, 0), (10.0, PIECE_BYTES));
        assert_eq!(flush(|seconds| 160e6 * seconds, 0), (1.0, CHUNK_BYTES));
    }

    #[test]
    fn it_gives_way_to_a_slow_journal_but_ends_before_the_cache_is_full() {
        assert_eq!(flush(|seconds| 16e6 * seconds, 10).0, 16.0);
    }

    #[test]
    fn it_keeps_up_with_a_load_that_begins_meanwhile() {
        assert_eq!(flush(|seconds| 16e6 * (seconds - 1.0).max(0.0), 0).0, 20.0);
    }

    #[test]
    fn what_came_slowly_does_not_wait_in_the_journal_for_long() {
        assert_eq!(flush(|_| 0.0, 0).0, 50.0);
    }
}
