//! The index of a log: a number for each message, without gaps, that is never given twice. The list knows where each ledger
//! begins and ends; how many messages an entry has is its owner's business.

use std::fmt;

use bytes::Bytes;
use magnetar_proto::ids::{LedgerId, Position};

use super::error::{AppendRefused, MlError};
use super::shell::ManagedLedger;

/// The messages of one ledger. In the record: `first end time_max_ms stamped|counted`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Indexes {
    /// Of its first message.
    pub first: u64,
    /// Of the first message behind it.
    pub end: u64,
    /// The latest time of any of them, in ms since 1970.
    pub time_max_ms: u64,
    /// Each entry carries its index. Otherwise the ledger was written without, and counted later.
    pub is_stamped: bool,
}

impl Indexes {
    pub(super) fn parse(text: &str) -> Option<Indexes> {
        let mut words = text.split(' ');
        let mut number = || words.next()?.parse().ok();
        let (first, end, time_max_ms) = (number()?, number()?, number()?);
        Some(Indexes { first, end, time_max_ms, is_stamped: words.next()? == "stamped" })
    }
}

impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_stamped { "stamped" } else { "counted" };
        write!(f, "{} {} {} {kind}", self.first, self.end, self.time_max_ms)
    }
}

impl ManagedLedger {
    /// [`Self::append`] for an indexed log. `prefix` is given the indexes of the ledger as they are with this entry, and makes what
    /// is stored in front of it. Gives the index of the entry's first message, too.
    pub fn append_indexed(
        &mut self,
        entry: Bytes,
        messages: u32,
        time_ms: u64,
        prefix: impl FnOnce(Indexes) -> Bytes,
    ) -> Result<(Position, u64), AppendRefused> {
        let first = self.ledgers().next_index().expect("the log is indexed");
        let before = self.tail.appending().and_then(|id| self.ledgers().get(id)?.indexes);
        let indexes = Indexes {
            first: before.map_or(first, |before| before.first),
            end: first + u64::from(messages),
            time_max_ms: before.map_or(0, |before| before.time_max_ms).max(time_ms),
            is_stamped: true,
        };
        let position = self.append_parts(Some(prefix(indexes)), entry)?;
        assert_eq!(before.is_none(), position.entry_id.0 == 0, "a ledger is stamped from its first entry on");
        self.info.record_mut().list.set_indexes(position.ledger_id, indexes);
        Ok((position, first))
    }

    /// Closes the ledger in use once all that was appended is confirmed. The next one is opened on demand.
    pub async fn close_ledger(&mut self) -> Result<(), MlError> {
        let was_stopping = self.stopping;
        let stopped = self.stop().await;
        self.stopping = was_stopping;
        stopped
    }

    /// Notes the indexes of closed ledgers, which must be all that have entries and lack them. The log is indexed from then on;
    /// durable when this returns.
    pub async fn index(&mut self, counted: Vec<(LedgerId, Indexes)>) -> Result<(), MlError> {
        let generation = self.info.change(|record| {
            record.list.index_from(0);
            counted.into_iter().for_each(|(id, indexes)| record.list.set_indexes(id, indexes));
        });
        assert!(self.uncounted().is_empty(), "an indexed log has no message without an index");
        self.wait_durable(generation).await
    }

    /// The ledgers that have entries and no indexes.
    pub fn uncounted(&self) -> Vec<LedgerId> {
        let list = self.ledgers();
        let uncounted = list.iter().filter(|(_, info)| info.indexes.is_none());
        uncounted.map(|(id, _)| id).filter(|id| list.confirmed_count(*id) > 0).collect()
    }
}
