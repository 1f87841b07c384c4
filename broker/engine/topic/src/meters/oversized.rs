//! Logs and counts the messages that are refused for their size.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Meters;

/// Maximum number of log lines in each [`LOG_INTERVAL`]. The next line has the number of refusals that were left out.
const LINES_MAX: u32 = 20;
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A message that is refused for its size.
#[derive(Clone, Copy, Debug)]
pub struct Oversized<'a> {
    /// The protocol that refuses the message, or `any` if its topic does.
    pub protocol: &'static str,
    /// The topic, or the client's address if the topic is not known yet.
    pub subject: &'a str,
    pub bytes: usize,
    pub bytes_max: usize,
    /// The flag, policy or command that raises the limit.
    pub setting: &'a str,
}

#[derive(Default)]
pub(super) struct Refusals {
    by_protocol: BTreeMap<&'static str, u64>,
    interval_end: Duration,
    lines: u32,
    unlogged: u64,
}

impl Refusals {
    /// Counts a refusal. If it may be logged, returns the number of earlier ones that were not.
    fn count(&mut self, protocol: &'static str, now: Duration) -> Option<u64> {
        *self.by_protocol.entry(protocol).or_default() += 1;
        if now >= self.interval_end {
            self.interval_end = now + LOG_INTERVAL;
            self.lines = 0;
        }
        if self.lines == LINES_MAX {
            self.unlogged += 1;
            return None;
        }
        self.lines += 1;
        Some(std::mem::take(&mut self.unlogged))
    }
}

impl Meters {
    /// Logs and counts a refusal.
    pub fn note_oversized(&self, now: Duration, message: Oversized<'_>) {
        let Oversized { protocol, subject, bytes, bytes_max, setting } = message;
        let Some(unlogged) = self.oversized.lock().count(protocol, now) else { return };
        tracing::warn!(
            protocol,
            subject,
            bytes,
            limit = bytes_max,
            unlogged = (unlogged > 0).then_some(unlogged),
            "refused a message that is too large; see {setting}"
        );
    }

    /// Returns the number of messages that were refused for their size, by protocol.
    pub fn oversized(&self) -> BTreeMap<&'static str, u64> {
        self.oversized.lock().by_protocol.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_refusals_is_counted_in_full_and_logged_in_part() {
        let mut refusals = Refusals::default();
        let lines = (0..LINES_MAX + 5).filter_map(|_| refusals.count("amqp", Duration::ZERO)).count();
        assert_eq!(lines, LINES_MAX as usize);
        assert_eq!(refusals.count("kafka", LOG_INTERVAL), Some(5));
        assert_eq!(refusals.by_protocol, [("amqp", u64::from(LINES_MAX) + 5), ("kafka", 1)].into());
    }
}
