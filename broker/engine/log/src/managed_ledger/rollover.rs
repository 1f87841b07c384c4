//! Decides when a topic rolls over to a new ledger.
//!
//! Each ledger takes a few hundred bytes of the metadata store, so the limits grow with a topic's history, unless the
//! operator has set them. A quiet topic's ledgers then get older, and a busy topic's get longer.

use std::time::Duration;

use super::config::{MlConfig, Retention};
use super::ledger_list::{LedgerList, LedgerState};
use super::shell::ManagedLedger;

/// Size below which a ledger is small. Its space is then worth less than its metadata, so it may outlive the age limit,
/// and is resumed after its topic was unloaded.
const SMALL_LEDGER_BYTES: u64 = 16 << 20;

/// A small ledger may be this many times as old as the history before it. A history of a year then has five ledgers.
const AGE_PER_HISTORY: u32 = 8;

/// A small ledger lasts at most the retention time divided by this number, because its first entry is kept that much
/// longer than the retention demands.
const LEDGERS_PER_RETENTION: u32 = 4;

/// The limit on entries doubles whenever the topic has this many more ledgers.
const LEDGERS_PER_DOUBLING: usize = 32;

/// Maximum number of such doublings. A bookie lists all entries of a ledger at once when it is checked.
const DOUBLINGS_MAX: usize = 5;

/// The size and age of the current ledger, which decide whether it is rolled over.
#[derive(Clone, Copy, Debug)]
pub(super) struct LedgerUsage {
    /// Number of entries appended.
    pub(super) entries: u64,
    /// Number of bytes appended.
    pub(super) bytes: u64,
    /// Time since the ledger was created.
    pub(super) age: Duration,
}

impl LedgerUsage {
    pub(super) fn is_small(self) -> bool {
        self.bytes < SMALL_LEDGER_BYTES
    }
}

/// Returns whether the ledger has reached one of the limits. An empty ledger is never rolled over, because that would
/// only lengthen the list.
pub(super) fn is_due(usage: LedgerUsage, limits: LedgerUsage) -> bool {
    usage.entries > 0
        && (usage.entries >= limits.entries || usage.bytes >= limits.bytes || usage.age >= limits.age)
}

/// Returns the longest time by which a small ledger may delay the deletion of its entries, or `None` if no time deletes them.
pub(super) fn tolerated_delay(retention: Retention) -> Option<Duration> {
    if retention.size_bytes == Some(0) {
        return Some(Duration::ZERO);
    }
    retention.time.map(|time| time / LEDGERS_PER_RETENTION)
}

/// Returns the limits of the last ledger in `list`.
fn limits(config: &MlConfig, list: &LedgerList, usage: LedgerUsage) -> LedgerUsage {
    let mut entries = config.max_entries_per_ledger;
    if config.growth.entries {
        entries = entries.saturating_mul(1 << (list.len() / LEDGERS_PER_DOUBLING).min(DOUBLINGS_MAX));
    }
    let mut age = config.max_ledger_age;
    if config.growth.age && usage.is_small() {
        // Without a retention, only unconsumed entries make up the history, so it ends when they are consumed.
        let by_retention = tolerated_delay(config.retention).filter(|delay| !delay.is_zero());
        let by_history = history(list).saturating_mul(AGE_PER_HISTORY);
        age = age.max(by_retention.map_or(by_history, |delay| delay.min(by_history)));
    }
    LedgerUsage { entries, bytes: config.max_bytes_per_ledger, age }
}

/// Returns the time that the topic's closed ledgers cover.
fn history(list: &LedgerList) -> Duration {
    let mut closed_ms = list.iter().filter_map(|(_, info)| match info.state {
        LedgerState::Closed { closed_at_ms, .. } => Some(closed_at_ms),
        LedgerState::Open | LedgerState::Sealed { .. } => None,
    });
    let Some(first_ms) = closed_ms.next() else { return Duration::ZERO };
    let last_ms = closed_ms.next_back().unwrap_or(first_ms);
    let began_ms = if list.began_ms() > 0 { list.began_ms() } else { first_ms };
    Duration::from_millis(last_ms.saturating_sub(began_ms))
}

impl ManagedLedger {
    /// Returns the limits of the current ledger.
    pub(super) fn rollover_limits(&self, usage: LedgerUsage) -> LedgerUsage {
        limits(&self.config, self.ledgers(), usage)
    }

    /// Returns whether the current ledger has reached one of its limits. The check is cheap below the configured limits.
    pub(super) fn has_reached_limit(&self, usage: LedgerUsage) -> bool {
        let configured = LedgerUsage {
            entries: self.config.max_entries_per_ledger,
            bytes: self.config.max_bytes_per_ledger,
            age: self.config.max_ledger_age,
        };
        is_due(usage, configured) && is_due(usage, self.rollover_limits(usage))
    }
}

#[cfg(test)]
mod tests {
    use magnetar_proto_base::ids::LedgerId;

    use super::*;
    use crate::managed_ledger::{LedgerGrowth, LedgerInfo};

    const HOUR: Duration = Duration::from_secs(60 * 60);
    const SMALL: LedgerUsage = LedgerUsage { entries: 1, bytes: 1, age: Duration::ZERO };

    fn growing(retention: Retention) -> MlConfig {
        MlConfig { growth: LedgerGrowth::ALL, retention, ..MlConfig::default() }
    }

    /// Returns a list that begins at hour 1, with ledgers that were closed at these hours, and an open one.
    fn closed_at(hours: impl IntoIterator<Item = u64>) -> LedgerList {
        let ms = |hour: u64| hour * 3_600_000;
        let ledger = |hour| {
            (
                LedgerId(hour),
                LedgerInfo::new(LedgerState::Closed { entries: 1, size: 1, closed_at_ms: ms(hour) }),
            )
        };
        let mut list = LedgerList::new(hours.into_iter().map(ledger).collect());
        list.begin(ms(1));
        list.push_open(LedgerId(u64::MAX));
        list
    }

    #[test]
    fn a_ledger_rolls_over_by_entries_bytes_or_age_but_never_empty() {
        let limits = LedgerUsage { entries: 10, bytes: 100, age: Duration::from_secs(5) };
        let cases = [
            (0, 0, 0, false),
            (0, 0, 9, false),
            (9, 99, 4, false),
            (10, 1, 0, true),
            (1, 100, 0, true),
            (1, 1, 5, true),
        ];
        for (entries, bytes, seconds, expected) in cases {
            let usage = LedgerUsage { entries, bytes, age: Duration::from_secs(seconds) };
            assert_eq!(is_due(usage, limits), expected, "{usage:?}");
        }
    }

    #[test]
    fn a_small_ledger_lasts_longer_as_the_history_grows_but_at_most_a_quarter_of_the_retention() {
        let age = |time: Option<Duration>, hours: &[u64]| {
            let config = growing(Retention { time, size_bytes: None });
            limits(&config, &closed_at(hours.iter().copied()), SMALL).age
        };
        assert_eq!(age(None, &[]), 4 * HOUR);
        assert_eq!(age(None, &[5]), 32 * HOUR);
        assert_eq!(age(None, &[5, 37]), 288 * HOUR);
        assert_eq!(age(Some(Duration::ZERO), &[5, 37]), 288 * HOUR);
        assert_eq!(age(Some(168 * HOUR), &[5, 37]), 42 * HOUR);
        assert_eq!(age(Some(HOUR), &[5, 37]), 4 * HOUR);
    }

    #[test]
    fn a_large_ledger_keeps_the_age_limit() {
        let large = LedgerUsage { bytes: SMALL_LEDGER_BYTES, ..SMALL };
        assert_eq!(limits(&growing(Retention::NONE), &closed_at([5, 37]), large).age, 4 * HOUR);
    }

    #[test]
    fn the_ledgers_of_a_long_topic_have_more_entries() {
        let entries =
            |ledgers: u64| limits(&growing(Retention::NONE), &closed_at(2..=ledgers), SMALL).entries;
        assert_eq!([31, 32, 64, 160, 5_000].map(entries), [50_000, 100_000, 200_000, 1_600_000, 1_600_000]);
    }

    #[test]
    fn limits_that_the_operator_has_set_do_not_grow() {
        let limits = limits(&MlConfig::default(), &closed_at(2..=5_000), SMALL);
        assert_eq!((limits.entries, limits.age), (50_000, 4 * HOUR));
    }
}
