//! Finds single entries by position or publish time in the ledgers.

use std::cmp::Ordering;

use magnetar_broker_log::managed_ledger::{LedgerList, MlReader};
use magnetar_broker_message::Entry;
use magnetar_broker_message::entry::parse;
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};

use crate::error::TopicError;

/// Looks up entries in a snapshot of a topic's ledger list, outside the topic's task.
pub(crate) struct Finder<'a> {
    list: &'a LedgerList,
    reader: MlReader,
}

impl<'a> Finder<'a> {
    pub(crate) fn new(list: &'a LedgerList, reader: MlReader) -> Self {
        Finder { list, reader }
    }

    /// Returns the first entry at or after `position`, or `None` if there is no such durable entry.
    pub(crate) async fn read_at_or_after(&self, position: Position) -> Result<Option<Entry>, TopicError> {
        let Some(last) = self.list.last_confirmed().filter(|last| position <= *last) else {
            return Ok(None);
        };
        let read = self.reader.read(position, 1, 1, last).await;
        let read = read.map_err(|error| TopicError::Persistence(error.to_string()))?;
        Ok(read.into_iter().next().map(|(position, bytes)| parse(position, bytes)))
    }

    /// Returns the position of the first entry published at or after `unix_ms`. Publish times come from the
    /// producers' clocks and are assumed to ascend, as in Pulsar.
    pub(crate) async fn find_by_time(&self, unix_ms: u64) -> Result<Option<Position>, TopicError> {
        self.find_by_time_in(LedgerId(0), unix_ms).await
    }

    /// Searches like [`Self::find_by_time`], but only in ledger `first` and later ledgers.
    pub(crate) async fn find_by_time_in(
        &self,
        first: LedgerId,
        unix_ms: u64,
    ) -> Result<Option<Position>, TopicError> {
        let list = self.list;
        let Some(last) = list.last_confirmed() else { return Ok(None) };
        for (ledger_id, info) in list.iter().filter(|(id, _)| *id >= first) {
            let entries = match ledger_id.cmp(&last.ledger_id) {
                Ordering::Less => info.entries().unwrap_or(0),
                Ordering::Equal => last.entry_id.0 + 1,
                Ordering::Greater => 0,
            };
            let at = |n: u64| Position { ledger_id, entry_id: EntryId(n) };
            if entries == 0 || self.is_older(at(entries - 1), unix_ms).await? {
                continue;
            }
            // Invariant: entries below `low` are older, the one at `high` is not.
            let mut low = 0;
            let mut high = entries - 1;
            while low < high {
                let middle = low + (high - low) / 2;
                if self.is_older(at(middle), unix_ms).await? { low = middle + 1 } else { high = middle }
            }
            // Reading an expired position returns the first unexpired entry, so the result is clamped to that
            // entry.
            return Ok(list.first_position().map(|first| first.max(at(high))));
        }
        Ok(None)
    }

    async fn is_older(&self, position: Position, unix_ms: u64) -> Result<bool, TopicError> {
        let entry = self.read_at_or_after(position).await?;
        Ok(entry.is_none_or(|entry| entry.summary.publish_time < unix_ms))
    }
}
