//! Estimates when an entry without a stamp was stored, without trusting its producer's clock.
//!
//! Such an entry of an earlier release or of Apache Pulsar carries only its producer's timestamp, which may be wrong. The broker knows that the entry was stored
//! after the previous ledger was closed, before its own ledger was closed, and between two of the samples in
//! [`StorageTimes`]. A timestamp outside these bounds is ignored. Pulsar does the same with ledger times and with the
//! broker timestamps that it can prefix to entries, which are used here too.

use std::collections::VecDeque;
use std::time::Duration;

use magnetar_broker_log::managed_ledger::LedgerList;
use magnetar_broker_message::Entry;
use magnetar_proto_base::ids::Position;

/// Number of time samples per expiry period. This sets the precision of expiry when producer clocks are
/// wrong.
const SAMPLES_PER_PERIOD: u32 = 16;

/// Tolerance by which a producer's timestamp may precede the storage time, because the message may have
/// waited in the client.
pub(crate) const CLIENT_DELAY_TOLERANCE_MS: u64 = 10_000;

/// Samples of the times at which positions became durable. It holds at most one sample older than any policy
/// needs, and twice [`SAMPLES_PER_PERIOD`] newer ones.
#[derive(Clone, Debug, Default)]
pub(crate) struct StorageTimes {
    /// Pairs of position and time, ascending in both. At that time, exactly the entries up to that position
    /// were durable.
    samples: VecDeque<(Position, u64)>,
    /// The latest sample, even if it was not added to `samples`.
    newest: Option<(Position, u64)>,
}

/// The earliest and latest time at which an entry can have been stored, in ms since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    earliest: u64,
    latest: u64,
}

impl StorageTimes {
    /// Records that all entries up to `up_to` are durable at `now_ms`. `age` is the shortest age limit in the
    /// policies; without one, no samples are kept.
    pub(crate) fn note(&mut self, up_to: Position, now_ms: u64, age: Option<Duration>) {
        let before = self.newest.replace((up_to, now_ms));
        let Some(age) = age else { return self.samples.clear() };
        let step = millis(age / SAMPLES_PER_PERIOD);
        let age = millis(age);
        if self.samples.back().is_some_and(|(_, last)| now_ms < last + step) {
            return;
        }
        while self.samples.get(1).is_some_and(|(_, second)| second + age < now_ms) {
            self.samples.pop_front();
        }
        // Bound the queue even if the clock was set back.
        while self.samples.len() > 2 * SAMPLES_PER_PERIOD as usize {
            self.samples.pop_front();
        }
        // Also keep the last sample before a pause, so that the entries before the pause do not look as new
        // as those after it.
        let last = self.samples.back().map(|(up_to, _)| *up_to);
        self.samples.extend(before.filter(|(up_to, _)| last.is_none_or(|last| last < *up_to)));
        self.samples.push_back((up_to, now_ms));
    }

    /// Returns the time range in which the entry at `position` was stored. The entry must exist.
    pub(crate) fn span(&self, list: &LedgerList, position: Position, now_ms: u64) -> Span {
        let (began, closed) = list.span(position.ledger_id);
        let after = self.samples.partition_point(|(up_to, _)| *up_to < position);
        let before = after.checked_sub(1).and_then(|before| self.samples.get(before));
        let earliest = before.map_or(began, |(_, at)| began.max(*at));
        let newest = self.newest.filter(|(up_to, _)| position <= *up_to);
        let latest = self.samples.get(after).copied().or(newest).map_or(now_ms, |(_, at)| at);
        let latest = latest.min(closed.unwrap_or(now_ms));
        Span { earliest: earliest.min(latest), latest }
    }
}

impl Span {
    /// Returns the entry's own timestamp if it is plausible for this time range.
    pub(crate) fn plausible_time(self, entry: &Entry) -> Option<u64> {
        self.if_plausible(entry.time_ms())
    }

    pub(crate) fn if_plausible(self, claimed: u64) -> Option<u64> {
        (claimed + CLIENT_DELAY_TOLERANCE_MS >= self.earliest && claimed <= self.latest).then_some(claimed)
    }

    /// Returns the entry's timestamp if it is plausible, and otherwise the latest possible time, so that no
    /// entry expires early.
    pub(crate) fn time_of(self, entry: &Entry) -> u64 {
        self.plausible_time(entry).unwrap_or(self.latest)
    }

    /// Returns the latest time at which the entry can have been stored.
    pub(crate) fn latest(self) -> u64 {
        self.latest
    }
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX / 4)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use magnetar_broker_log::managed_ledger::{LedgerInfo, LedgerState};
    use magnetar_proto_base::ids::{EntryId, LedgerId};
    use magnetar_proto_pulsar::message::Summary;

    use super::*;

    const HOUR: u64 = 3_600_000;

    fn at(ledger: u64, entry: u64) -> Position {
        Position::new(LedgerId(ledger), EntryId(entry))
    }

    /// Returns a ledger list in which ledger 1 was closed after one hour, ledger 2 after two hours, and
    /// ledger 3 is open.
    fn list() -> LedgerList {
        let closed =
            |hours| LedgerInfo::new(LedgerState::Closed { entries: 9, size: 9, closed_at_ms: hours * HOUR });
        let ledgers = [(LedgerId(1), closed(1)), (LedgerId(2), closed(2)), (LedgerId(3), LedgerInfo::open())];
        LedgerList::new(BTreeMap::from(ledgers))
    }

    fn claimed(ages: &StorageTimes, position: Position, publish_time: u64) -> u64 {
        let summary = Summary { publish_time, ..Summary::default() };
        let entry = Entry::new(position, Default::default(), summary.into());
        ages.span(&list(), position, 4 * HOUR).time_of(&entry)
    }

    #[test]
    fn a_time_counts_only_if_the_ledgers_allow_it() {
        let ages = StorageTimes::default();
        let cases = [
            (at(1, 3), HOUR / 2, HOUR / 2, "possible"),
            (at(1, 3), 9 * HOUR, HOUR, "its ledger was closed by then"),
            (at(2, 3), 5, 2 * HOUR, "its ledger did not exist yet"),
            (at(3, 0), 9 * HOUR, 4 * HOUR, "the timestamp is in the future"),
            (at(3, 0), 3 * HOUR, 3 * HOUR, "possible"),
        ];
        for (position, publish_time, expected, why) in cases {
            assert_eq!(claimed(&ages, position, publish_time), expected, "{why}");
        }
    }

    #[test]
    fn time_samples_narrow_the_range_of_recent_entries() {
        let mut ages = StorageTimes::default();
        let age = Some(Duration::from_millis(HOUR));
        for minute in 0..60 {
            ages.note(at(3, minute), 3 * HOUR + minute * 60_000, age);
        }
        assert!(ages.samples.len() <= 2 * SAMPLES_PER_PERIOD as usize + 2, "{}", ages.samples.len());
        for publish_time in [5, 9 * HOUR] {
            let time = claimed(&ages, at(3, 30), publish_time);
            assert!(time.abs_diff(3 * HOUR + HOUR / 2) <= HOUR / 15, "{time}");
        }
        ages.note(at(3, 60), 4 * HOUR, None);
        assert!(ages.samples.is_empty());
    }
}
