//! Counts messages and bytes, and computes their rates on request without a timer.

use std::time::Duration;

/// Minimum length of the window over which a rate is computed. Rates over shorter windows fluctuate too much;
/// Pulsar uses a minute.
const WINDOW: Duration = Duration::from_secs(10);

/// A counter of messages and bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counter {
    pub messages: u64,
    pub bytes: u64,
    /// Start of the previous window. The rate spans this window and the current one, so that it is never
    /// based on a few milliseconds.
    previous: WindowStart,
    current: WindowStart,
}

#[derive(Clone, Copy, Debug, Default)]
struct WindowStart {
    at: Duration,
    messages: u64,
    bytes: u64,
}

impl Counter {
    pub fn new(now: Duration) -> Self {
        let start = WindowStart { at: now, ..WindowStart::default() };
        Counter { messages: 0, bytes: 0, previous: start, current: start }
    }

    pub fn add(&mut self, messages: u64, bytes: usize) {
        self.messages += messages;
        self.bytes += bytes as u64;
    }

    /// Returns the recent rates in messages per second and bytes per second.
    pub fn per_second(&mut self, now: Duration) -> (f64, f64) {
        if now.saturating_sub(self.current.at) >= WINDOW {
            self.previous = self.current;
            self.current = WindowStart { at: now, messages: self.messages, bytes: self.bytes };
        }
        let seconds = now.saturating_sub(self.previous.at).as_secs_f64();
        if seconds < 0.001 {
            return (0.0, 0.0);
        }
        (
            (self.messages - self.previous.messages) as f64 / seconds,
            (self.bytes - self.previous.bytes) as f64 / seconds,
        )
    }

    pub fn average_size(&self) -> f64 {
        if self.messages == 0 { 0.0 } else { self.bytes as f64 / self.messages as f64 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_falls_to_zero_when_nothing_happens() {
        let mut rate = Counter::new(Duration::ZERO);
        rate.add(100, 1_000);
        assert_eq!(rate.per_second(Duration::from_secs(10)), (10.0, 100.0));
        assert_eq!(rate.per_second(Duration::from_secs(20)), (0.0, 0.0));
        assert_eq!((rate.messages, rate.average_size()), (100, 10.0));
    }
}
