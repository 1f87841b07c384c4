//! Finds the entries beyond a limit: by their storage time, even if their producers' clocks are wrong, or by size.

use std::cmp::Ordering;

use magnetar_broker_log::managed_ledger::{LedgerList, MlReader};
use magnetar_broker_message::entry::parse;
use magnetar_proto_base::ids::{EntryId, Position};

use super::age::StorageTimes;
use crate::error::TopicError;

/// Maximum number of entries that are read to date an entry whose timestamp is implausible. The entry is at
/// least as old as those that follow it.
const NEIGHBOURS: usize = 16;
const NEIGHBOURS_BYTES: usize = 64 * 1024;

/// A snapshot of a topic's ledgers and time samples, for searching by age outside the topic's task.
pub(crate) struct AgeSearch {
    pub list: LedgerList,
    pub reader: MlReader,
    pub ages: StorageTimes,
    pub now_ms: u64,
}

impl AgeSearch {
    /// Returns the position and the estimated storage time of the first entry at or after `from`.
    pub(crate) async fn at(&self, from: Position) -> Result<Option<(Position, u64)>, TopicError> {
        let Some(last) = self.list.last_confirmed().filter(|last| from <= *last) else { return Ok(None) };
        let read = self.reader.read(from, NEIGHBOURS, NEIGHBOURS_BYTES, last).await;
        let read = read.map_err(|error| TopicError::Persistence(error.to_string()))?;
        let Some((first, _)) = read.first() else { return Ok(None) };
        let latest = self.ages.span(&self.list, *first, self.now_ms).latest();
        let first = *first;
        let believable = read.into_iter().find_map(|(position, bytes)| {
            self.ages.span(&self.list, position, self.now_ms).plausible_time(&parse(position, bytes))
        });
        Ok(Some((first, believable.map_or(latest, |time| time.min(latest)))))
    }

    /// Finds the last entry at or after `from` that is followed by at least `bytes` bytes. Also returns by
    /// how much the log falls short of `bytes`.
    pub(crate) async fn beyond(
        &self,
        from: Position,
        mut bytes: u64,
    ) -> Result<(Option<Position>, u64), TopicError> {
        let list = &self.list;
        for (id, info) in list.iter().rev().take_while(|(id, _)| *id >= from.ledger_id) {
            let first = if id == from.ledger_id { from.entry_id.0 } else { 0 };
            let entries = list.confirmed_count(id);
            if entries <= first {
                continue;
            }
            let length_of = async |count: u64| {
                let Some(last) = count.checked_sub(1) else { return Ok(0) };
                let length = self.reader.length_at(Position::new(id, EntryId(last))).await;
                length.map_err(|error| TopicError::Persistence(error.to_string()))
            };
            let total = if info.closed_size() > 0 { info.closed_size() } else { length_of(entries).await? };
            let size = total.saturating_sub(length_of(first).await?);
            if size < bytes {
                bytes -= size;
                continue;
            }
            // Invariant: enough bytes follow the first `low` entries, and too few follow the first `high`.
            let mut low = first;
            let mut high = entries;
            while high - low > 1 {
                let middle = low + (high - low) / 2;
                if total.saturating_sub(length_of(middle).await?) >= bytes {
                    low = middle;
                } else {
                    high = middle;
                }
            }
            return Ok((list.previous(Position::new(id, EntryId(low))).filter(|last| from <= *last), 0));
        }
        Ok((None, bytes))
    }

    /// Returns the last entry at or after `from` that is at least `age_ms` old.
    pub(crate) async fn last_older(
        &self,
        from: Position,
        age_ms: u64,
    ) -> Result<Option<Position>, TopicError> {
        let young = match age_ms {
            0 => None,
            _ => self.first_since(from, (self.now_ms + 1).saturating_sub(age_ms)).await?,
        };
        let last = young.map_or(self.list.last_confirmed(), |(young, _)| self.list.previous(young));
        Ok(last.filter(|last| from <= *last))
    }

    /// Returns the position and storage time of the first entry at or after `from` that was stored at or
    /// after `unix_ms`. Returns `None` if all are older.
    ///
    /// If producer clocks differ by less than the broker can detect, the result may be a later matching
    /// entry. Even then, every entry before the result was stored no later than an entry that is older than
    /// `unix_ms`.
    pub(crate) async fn first_since(
        &self,
        from: Position,
        unix_ms: u64,
    ) -> Result<Option<(Position, u64)>, TopicError> {
        let Some(last) = self.list.last_confirmed() else { return Ok(None) };
        for (ledger_id, info) in self.list.iter().filter(|(id, _)| *id >= from.ledger_id) {
            let entries = match ledger_id.cmp(&last.ledger_id) {
                Ordering::Less => info.entries().unwrap_or(0),
                Ordering::Equal => last.entry_id.0 + 1,
                Ordering::Greater => 0,
            };
            let first = if ledger_id == from.ledger_id { from.entry_id.0 } else { 0 };
            // No entry is newer than the time at which its ledger was closed.
            let is_old = self.list.span(ledger_id).1.is_some_and(|closed| closed < unix_ms);
            if entries <= first || is_old {
                continue;
            }
            let at = |n: u64| Position { ledger_id, entry_id: EntryId(n) };
            // Invariant: the entry before `low` is older than `unix_ms` or does not exist, and the entry at
            // `high` is not older or is the end of the ledger.
            let mut low = first;
            let mut high = entries;
            let mut found = None;
            while low < high {
                // Probe the oldest entry first, because usually nothing has expired.
                let middle = if found.is_none() && low == first { low } else { low + (high - low) / 2 };
                match self.at(at(middle)).await? {
                    Some((_, since)) if since < unix_ms => low = middle + 1,
                    Some(young) => (high, found) = (middle, Some(young)),
                    None => high = middle,
                }
            }
            if found.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }
}
