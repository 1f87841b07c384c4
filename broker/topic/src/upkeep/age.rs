//! How old an entry is, as far as the broker can tell.
//!
//! Entries carry the time of their producer's clock, which may be wrong. What the broker knows itself: an entry came after its
//! ledger's predecessor was closed and before its own ledger was, and between the moments that [`Ages`] remembers. A time
//! outside of these is no time. Pulsar does the same with the times of ledgers, and with those that its brokers may write in
//! front of entries, which count here too.

use std::collections::VecDeque;
use std::time::Duration;

use magnetar_broker_log::managed_ledger::LedgerList;
use magnetar_broker_message::Entry;
use magnetar_proto::ids::Position;

/// Moments remembered within the time after which entries expire: they are known that precisely when clocks are wrong.
const MOMENTS: u32 = 16;

/// A producer's time may lie this much before the entry was stored: it may have waited at the client.
const WAITED_MS: u64 = 10_000;

/// When which entries became durable. Bounded: one moment older than any policy asks for, and twice [`MOMENTS`] younger ones.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ages {
    /// Ascending in both: by then, everything up to there was durable, and nothing behind it.
    moments: VecDeque<(Position, u64)>,
    /// The last one, whether it is remembered or not.
    newest: Option<(Position, u64)>,
}

/// Between these an entry was stored, in ms since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    earliest: u64,
    latest: u64,
}

impl Ages {
    /// Everything up to `up_to` is durable now. `age` is the shortest that policies ask for; `None`: none does.
    pub(crate) fn note(&mut self, up_to: Position, now_ms: u64, age: Option<Duration>) {
        let before = self.newest.replace((up_to, now_ms));
        let Some(age) = age else { return self.moments.clear() };
        let (age, step) = (millis(age), millis(age / MOMENTS));
        if self.moments.back().is_some_and(|(_, last)| now_ms < last + step) {
            return;
        }
        while self.moments.get(1).is_some_and(|(_, second)| second + age < now_ms) {
            self.moments.pop_front();
        }
        // A clock that was set back is no reason to keep more.
        while self.moments.len() > 2 * MOMENTS as usize {
            self.moments.pop_front();
        }
        // After a pause, what came before it is not as young as what follows.
        let last = self.moments.back().map(|(up_to, _)| *up_to);
        self.moments.extend(before.filter(|(up_to, _)| last.is_none_or(|last| last < *up_to)));
        self.moments.push_back((up_to, now_ms));
    }

    /// When the entry at the position, which exists, was stored.
    pub(crate) fn span(&self, list: &LedgerList, position: Position, now_ms: u64) -> Span {
        let (began, closed) = list.span(position.ledger_id);
        let after = self.moments.partition_point(|(up_to, _)| *up_to < position);
        let before = after.checked_sub(1).and_then(|before| self.moments.get(before));
        let earliest = before.map_or(began, |(_, at)| began.max(*at));
        let newest = self.newest.filter(|(up_to, _)| position <= *up_to);
        let latest = self.moments.get(after).copied().or(newest).map_or(now_ms, |(_, at)| at);
        let latest = latest.min(closed.unwrap_or(now_ms));
        Span { earliest: earliest.min(latest), latest }
    }
}

impl Span {
    /// The time at which the entry was published, if what it says can be true.
    pub(crate) fn admits(self, entry: &Entry) -> Option<u64> {
        let claimed = entry.time_ms();
        (claimed + WAITED_MS >= self.earliest && claimed <= self.latest).then_some(claimed)
    }

    /// Without a time to be believed an entry counts as young as it can be: nothing may expire before its time.
    pub(crate) fn time_of(self, entry: &Entry) -> u64 {
        self.admits(entry).unwrap_or(self.latest)
    }

    /// No entry is younger than this.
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
    use magnetar_proto::ids::{EntryId, LedgerId};
    use magnetar_proto::pulsar::message::Summary;

    use super::*;

    const HOUR: u64 = 3_600_000;

    fn at(ledger: u64, entry: u64) -> Position {
        Position::new(LedgerId(ledger), EntryId(entry))
    }

    /// Ledger 1 was closed after an hour, ledger 2 after two, 3 is open.
    fn list() -> LedgerList {
        let closed =
            |hours| LedgerInfo::new(LedgerState::Closed { entries: 9, size: 9, closed_at_ms: hours * HOUR });
        let ledgers = [(LedgerId(1), closed(1)), (LedgerId(2), closed(2)), (LedgerId(3), LedgerInfo::open())];
        LedgerList::new(BTreeMap::from(ledgers))
    }

    fn claimed(ages: &Ages, position: Position, publish_time: u64) -> u64 {
        let summary = Summary { publish_time, ..Summary::default() };
        let entry = Entry::new(position, Default::default(), summary.into());
        ages.span(&list(), position, 4 * HOUR).time_of(&entry)
    }

    #[test]
    fn a_time_counts_only_if_the_ledgers_allow_it() {
        let ages = Ages::default();
        let cases = [
            (at(1, 3), HOUR / 2, HOUR / 2, "possible"),
            (at(1, 3), 9 * HOUR, HOUR, "its ledger was closed by then"),
            (at(2, 3), 5, 2 * HOUR, "its ledger did not exist yet"),
            (at(3, 0), 9 * HOUR, 4 * HOUR, "in the future"),
            (at(3, 0), 3 * HOUR, 3 * HOUR, "possible"),
        ];
        for (position, publish_time, expected, why) in cases {
            assert_eq!(claimed(&ages, position, publish_time), expected, "{why}");
        }
    }

    #[test]
    fn what_this_broker_stored_itself_it_knows_better() {
        let mut ages = Ages::default();
        let age = Some(Duration::from_millis(HOUR));
        for minute in 0..60 {
            ages.note(at(3, minute), 3 * HOUR + minute * 60_000, age);
        }
        assert!(ages.moments.len() <= 2 * MOMENTS as usize + 2, "{}", ages.moments.len());
        for publish_time in [5, 9 * HOUR] {
            let time = claimed(&ages, at(3, 30), publish_time);
            assert!(time.abs_diff(3 * HOUR + HOUR / 2) <= HOUR / 15, "{time}");
        }
        ages.note(at(3, 60), 4 * HOUR, None);
        assert!(ages.moments.is_empty());
    }
}
