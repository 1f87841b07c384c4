//! The stored record of a managed ledger, for brokers that have not opened it. Reading it changes nothing.

use super::backlog::{Extent, bytes_after};
use super::config::Retention;
use super::error::MlError;
use super::info::{Record, Unused};
use super::ledger_list::{LedgerList, LedgerState};
use super::mark_delete::MarkDelete;
use super::trim::{self, Last};

/// The stored list of ledgers.
#[derive(Debug)]
pub struct StoredLedgers {
    list: LedgerList,
    unused: Option<Unused>,
}

impl StoredLedgers {
    /// Reads the record of the managed ledger `name`.
    pub fn decode(name: &str, record: &[u8]) -> Result<Self, MlError> {
        let Record { list, unused, .. } = Record::decode(name, record)?;
        Ok(Self { list, unused })
    }

    /// Since when the topic has had no client, if its last owner has noted that.
    pub fn unused_since_ms(&self) -> Option<u64> {
        self.unused.map(|unused| unused.since_ms)
    }

    /// Reads the number that distinguishes the managed ledger `name` from earlier ones of that name, if it has one.
    pub fn incarnation(name: &str, record: &[u8]) -> Result<Option<u64>, MlError> {
        Ok(Record::decode(name, record)?.incarnation)
    }

    /// The ledgers.
    pub fn list(&self) -> &LedgerList {
        &self.list
    }

    /// Whether every ledger's end is known. If not, the owner is still at work, or was when it ended.
    pub fn is_closed(&self) -> bool {
        self.list.iter().all(|(_, info)| matches!(info.state, LedgerState::Closed { .. }))
    }

    /// Bytes of all entries, of closed ledgers.
    pub fn size_bytes(&self) -> u64 {
        self.list.iter().map(|(_, info)| info.closed_size()).sum()
    }

    /// Bytes of the entries after the mark, about.
    pub fn bytes_after(&self, mark: MarkDelete) -> u64 {
        let extent = |(id, info): (_, &super::LedgerInfo)| Extent {
            id,
            entries: info.entries().unwrap_or(0),
            bytes: info.closed_size(),
        };
        bytes_after(&self.list.iter().map(extent).collect::<Vec<_>>(), mark)
    }

    /// When ledgers can be let go of, in ms since 1970; `now_ms` if some can now, `None` if something else must happen first.
    /// `slowest` is the lowest durable mark-delete of a topic that has subscriptions; `None`: it has none.
    pub fn next_trim(&self, slowest: Option<MarkDelete>, retention: Retention, now_ms: u64) -> Option<u64> {
        self.next_trim_of(slowest, retention, slowest.is_some(), now_ms)
    }

    /// Like [`Self::next_trim`], and the caller decides whether the last ledger may go.
    pub fn next_trim_of(
        &self,
        slowest: Option<MarkDelete>,
        retention: Retention,
        last_may_go: bool,
        now_ms: u64,
    ) -> Option<u64> {
        let last = if last_may_go { Last::MayGo } else { Last::Stays };
        match trim::trimmable(&self.list, slowest, retention, last, now_ms).is_empty() {
            true => trim::next_release(&self.list, slowest, retention, last).filter(|at| *at > now_ms),
            false => Some(now_ms),
        }
    }
}
