//! Keeps the number of messages in each ledger, so that a backlog is counted without reading it.

use std::fmt;

use bytes::Bytes;
use magnetar_proto_base::ids::{LedgerId, Position};
use magnetar_proto_pulsar::stamp::{Count, Stamp};

use super::error::AppendRefused;
use super::indexing::Indexes;
use super::shell::ManagedLedger;

/// The contents of one ledger. Stored in the record as `messages others time_max_ms stamped|counted`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    pub count: Count,
    /// Latest timestamp of any message in the ledger, in ms since the Unix epoch.
    pub time_max_ms: u64,
    /// Whether each entry's stamp has the count up to that entry. Otherwise the ledger was read to count it.
    pub is_stamped: bool,
}

impl Tally {
    /// Returns the tally of a ledger from its last entry, if that has a stamp with a count.
    pub fn of_last(stored: &Bytes) -> Option<Tally> {
        let stamp = Stamp::of(stored)?;
        Some(Tally { count: stamp.count()?, time_max_ms: stamp.time_max_ms?, is_stamped: true })
    }

    pub(super) fn parse(text: &str) -> Option<Tally> {
        let mut words = text.split(' ');
        let mut number = || words.next()?.parse().ok();
        let count = Count { messages: number()?, others: number()? };
        let time_max_ms = number()?;
        Some(Tally { count, time_max_ms, is_stamped: words.next()? == "stamped" })
    }

    /// Returns the indexes that the ledger's messages get if its first one has the index `first`.
    pub fn indexes_from(self, first: u64) -> Indexes {
        Indexes { first, end: first + self.count.offsets(), time_max_ms: self.time_max_ms, is_stamped: false }
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_stamped { "stamped" } else { "counted" };
        write!(f, "{} {} {} {kind}", self.count.messages, self.count.others, self.time_max_ms)
    }
}

impl ManagedLedger {
    /// Appends like [`Self::append`], and counts the entry. `time_ms` is the latest timestamp of its messages. `prefix`
    /// completes the entry's stamp, and returns the bytes to store in front of the entry.
    ///
    /// Returns the entry's position, and the index of its first message if the log is indexed.
    pub fn append_stamped(
        &mut self,
        entry: Bytes,
        count: Count,
        time_ms: u64,
        prefix: impl FnOnce(Stamp) -> Bytes,
    ) -> Result<(Position, Option<u64>), AppendRefused> {
        let first_index = self.ledgers().next_index();
        let ledger = self.tail.appending().and_then(|id| self.ledgers().get(id));
        let before = ledger.and_then(|info| info.tally);
        let first_of_ledger =
            ledger.and_then(|info| info.indexes).map(|indexes| indexes.first).or(first_index);
        let tally = Tally {
            count: before.map_or(count, |before| before.count + count),
            time_max_ms: before.map_or(time_ms, |before| before.time_max_ms.max(time_ms)),
            is_stamped: true,
        };
        let indexes = first_of_ledger.map(|first| Indexes { is_stamped: true, ..tally.indexes_from(first) });
        let stamp = Stamp {
            index: indexes.map(|indexes| indexes.end - 1),
            time_max_ms: Some(tally.time_max_ms),
            messages: Some(tally.count.messages),
            others: tally.count.others,
            ..Stamp::default()
        };
        let position = self.append_parts(Some(prefix(stamp)), entry)?;
        assert_eq!(
            before.is_none(),
            position.entry_id.0 == 0,
            "a ledger must be counted from its first entry on"
        );
        assert_eq!(
            indexes.map(|indexes| indexes.end),
            first_index.map(|first| first + count.offsets()),
            "a ledger must have indexes from its first entry on"
        );
        let list = &mut self.info.record_mut().list;
        list.set_tally(position.ledger_id, tally);
        if let Some(indexes) = indexes {
            list.set_indexes(position.ledger_id, indexes);
        }
        Ok((position, first_index))
    }

    /// Records the tally of a closed ledger that has none, because an earlier release or Apache Pulsar has written it.
    pub fn record_tally(&mut self, id: LedgerId, tally: Tally) {
        if self.ledgers().get(id).is_some_and(|info| info.tally.is_none()) {
            self.info.change(|record| record.list.set_tally(id, tally));
        }
    }
}
