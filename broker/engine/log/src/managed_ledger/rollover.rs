//! Decides when a topic rolls over to a new ledger.

use std::time::Duration;

use super::config::MlConfig;

/// The size and age of the current ledger, which decide whether it is rolled over.
#[derive(Clone, Copy, Debug)]
pub(super) struct LedgerUsage {
    /// Number of entries appended.
    pub(super) entries: u64,
    /// Number of bytes appended.
    pub(super) bytes: u64,
    /// Time since the ledger was opened.
    pub(super) age: Duration,
}

/// Returns whether the ledger is full or old enough to be rolled over. An empty ledger is never rolled over,
/// because that would only lengthen the list.
pub(super) fn is_due(usage: LedgerUsage, config: &MlConfig) -> bool {
    usage.entries > 0
        && (usage.entries >= config.max_entries_per_ledger
            || usage.bytes >= config.max_bytes_per_ledger
            || usage.age >= config.max_ledger_age)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ledger_rolls_over_by_entries_bytes_or_age_but_never_empty() {
        let config = MlConfig {
            max_entries_per_ledger: 10,
            max_bytes_per_ledger: 100,
            max_ledger_age: Duration::from_secs(5),
            ..MlConfig::default()
        };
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
            assert_eq!(is_due(usage, &config), expected, "{usage:?}");
        }
    }
}
