//! Computes the times at which a scheduled message is due. No IO. All times are in ms since 1970.

use serde::{Deserialize, Serialize};

use super::cron::{next_tick, with_listed_steps};
use crate::error::{ErrorCode, QueueError};

/// The rule of a scheduled message. A series is one occurrence and its repeats.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Timing {
    /// The time before a series begins. If it is 0, the period applies.
    pub delay_ms: u64,
    pub period_ms: u64,
    /// Number of repeats in a series, or `None` if they never end.
    pub repeats: Option<u32>,
    /// The five fields of a crontab entry, in UTC. Each of its times starts a series.
    pub cron: Option<String>,
}

/// The next occurrence of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Occurrence {
    pub(super) due_ms: u64,
    /// Number of earlier occurrences, and of those in the same series.
    pub(super) number: u64,
    number_in_series: u64,
}

impl Timing {
    /// Returns the form in which a client's rule is stored. Only that form gives the right times.
    pub(super) fn to_stored(&self) -> Result<Timing, QueueError> {
        let cron = self.cron.as_deref().map(with_listed_steps).transpose().map_err(invalid_cron)?;
        Ok(Timing { cron, ..*self })
    }

    /// Fails if the rule is invalid, or never applies.
    pub(super) fn first(&self, now_ms: u64) -> Result<Occurrence, QueueError> {
        if self.repeats.is_none() && self.period_ms == 0 {
            return Err(ErrorCode::Refused.because("a message that is repeated for ever needs a period"));
        }
        let start_ms = match &self.cron {
            Some(cron) => next_tick(cron, now_ms).map_err(invalid_cron)?,
            None => now_ms,
        };
        Ok(Occurrence { due_ms: start_ms + self.lead_ms(), number: 0, number_in_series: 0 })
    }

    /// Returns the occurrence behind one that is released now. After a pause, the repeats go on without a burst, and the missed
    /// times of a cron entry are left out.
    pub(super) fn after(&self, last: Occurrence, now_ms: u64) -> Option<Occurrence> {
        let number = last.number + 1;
        if self.repeats.is_none_or(|repeats| last.number_in_series < repeats.into()) {
            let on_time_ms = last.due_ms + self.period_ms;
            let due_ms = if on_time_ms >= now_ms { on_time_ms } else { now_ms + self.period_ms };
            return Some(Occurrence { due_ms, number, number_in_series: last.number_in_series + 1 });
        }
        let tick_ms = next_tick(self.cron.as_ref()?, now_ms.max(last.due_ms)).ok()?;
        let lead_ms = if self.repeats == Some(0) { 0 } else { self.lead_ms() };
        Some(Occurrence { due_ms: tick_ms + lead_ms, number, number_in_series: 0 })
    }

    fn lead_ms(&self) -> u64 {
        if self.delay_ms > 0 { self.delay_ms } else { self.period_ms }
    }
}

fn invalid_cron(reason: String) -> QueueError {
    ErrorCode::Refused.because(format_args!("the cron entry is not valid: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    fn timing(delay_ms: u64, period_ms: u64, repeats: Option<u32>, cron: &str) -> Timing {
        Timing { delay_ms, period_ms, repeats, cron: (!cron.is_empty()).then(|| cron.into()) }
    }

    /// Returns the first five times of a message that is sent at 100, and whose releases are each late by `lateness_ms`.
    fn times(timing: &Timing, lateness_ms: u64) -> Vec<u64> {
        let next = |last: &Occurrence| timing.after(*last, last.due_ms + lateness_ms);
        std::iter::successors(timing.first(100).ok(), next)
            .take(5)
            .map(|occurrence| occurrence.due_ms)
            .collect()
    }

    #[test]
    fn a_series_has_its_delay_period_and_repeats_and_a_cron_entry_starts_one_at_each_time() {
        assert_eq!(times(&timing(50, 0, Some(0), ""), 0), [150]);
        assert_eq!(times(&timing(50, 10, Some(2), ""), 3), [150, 160, 170]);
        assert_eq!(times(&timing(0, 10, None, ""), 0), [110, 120, 130, 140, 150]);
        assert_eq!(times(&timing(0, 0, Some(0), "0 * * * *"), 7), [1, 2, 3, 4, 5].map(|hour| hour * HOUR));
        let twice_hourly = [HOUR + 5, HOUR + 15, 2 * HOUR + 5, 2 * HOUR + 15, 3 * HOUR + 5];
        assert_eq!(times(&timing(5, 10, Some(1), "0 * * * *"), 0), twice_hourly);
    }

    #[test]
    fn a_late_release_causes_no_burst() {
        assert_eq!(times(&timing(50, 10, Some(2), ""), 100), [150, 260, 370]);
        assert_eq!(times(&timing(0, 0, Some(0), "0 * * * *"), 2 * HOUR + 1)[..2], [HOUR, 4 * HOUR]);
    }

    #[test]
    fn a_rule_that_never_applies_or_never_pauses_is_refused() {
        for cron in ["soon", "61 * * * *", "* * * * * *", "0 0 30 2 *"] {
            assert!(timing(0, 0, Some(0), cron).first(100).is_err(), "{cron}");
        }
        assert!(timing(5, 0, None, "").first(100).is_err());
    }
}
