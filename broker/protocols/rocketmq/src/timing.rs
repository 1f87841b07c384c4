//! Defines the delays that an operator can set. The defaults for messages are RocketMQ's.

use std::time::Duration;

/// The delays of the levels 1 to 18, in seconds.
const LEVELS: [u64; 18] =
    [1, 5, 10, 30, 60, 120, 180, 240, 300, 360, 420, 480, 540, 600, 1_200, 1_800, 3_600, 7_200];
/// The level of a message's first retry. Each further retry has the next one.
pub(crate) const FIRST_RETRY_LEVEL: u32 = 3;

/// The delays of RocketMQ's messages.
#[derive(Clone, Debug)]
pub struct Timing {
    /// The time that a producer has for a half message before the first check-back, and between two of them.
    pub check_interval: Duration,
    /// The delays of the levels, which count from 1. A higher level than the last has the last one's delay.
    pub delay_levels: Vec<Duration>,
    /// The time for which a broker that shuts down serves its producers. They ask for a new route every 30 s.
    pub drain_timeout: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Timing {
            check_interval: Duration::from_secs(30),
            delay_levels: LEVELS.map(Duration::from_secs).into(),
            drain_timeout: Duration::from_secs(32),
        }
    }
}

impl Timing {
    pub(crate) fn level_delay(&self, level: u32) -> Duration {
        let of_level = self.delay_levels.get(level.saturating_sub(1) as usize);
        of_level.or(self.delay_levels.last()).copied().unwrap_or_default()
    }

    /// Returns the delay before a retry, which counts from 0.
    pub(crate) fn retry_delay(&self, retry: u32) -> Duration {
        self.level_delay(FIRST_RETRY_LEVEL.saturating_add(retry))
    }
}
