//! Tracks whether a bookie supports batch reads. Apache's bookies before 4.17 close the connection on one.

use std::time::Duration;

/// Delay before a bookie that refused a batch read is asked again. It may have been upgraded by then.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Whether one bookie is known to support batch reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BatchSupport {
    /// No batch read has been sent to the bookie yet.
    #[default]
    Unknown,
    /// The bookie has answered a batch read.
    Known,
    /// The bookie rejected or did not answer its first batch read. No batch read is sent to it before this
    /// time.
    RefusedUntil(Duration),
}

impl BatchSupport {
    /// Returns whether a batch read may be sent now.
    pub fn may_ask(self, now: Duration) -> bool {
        !matches!(self, Self::RefusedUntil(until) if now < until)
    }

    /// Records that the bookie answered a batch read.
    pub fn on_answer(&mut self) {
        *self = Self::Known;
    }

    /// Records that the bookie refused a batch read.
    pub fn on_refusal(&mut self, now: Duration) {
        *self = Self::RefusedUntil(now + RETRY_DELAY);
    }

    /// Records that a batch read got no response. This counts as a rejection unless the bookie has answered a
    /// batch read before.
    pub fn on_silence(&mut self, now: Duration) {
        if *self != Self::Known {
            self.on_refusal(now);
        }
    }
}
