//! Reads the stored record of a managed ledger without opening or changing the managed ledger.

use super::pages::{self, Pages};
use crate::offload::{OffloadPolicy, plan};
use std::collections::BTreeMap;

use magnetar_common::metadata::SharedMetadata;

use super::backlog::{Extent, bytes_after};
use super::config::Retention;
use super::error::MlError;
use super::info::{Record, Unused};
use super::ledger_list::{LedgerList, LedgerState};
use super::mark_delete::MarkDelete;
use super::trim::{self, LastLedger};

/// The ledger list of a managed ledger as stored in the metadata store.
#[derive(Debug)]
pub struct StoredLedgers {
    list: LedgerList,
    unused: Option<Unused>,
}

impl StoredLedgers {
    /// Decodes the record of the managed ledger `name`, and reads the pages to which a long list of ledgers was moved.
    #[magnetar_common::boxed]
    pub async fn read(metadata: &SharedMetadata, name: &str, record: &[u8]) -> Result<Self, MlError> {
        let (Record { list, unused, .. }, _) = Pages::read(metadata, name, record).await?;
        Ok(Self { list, unused })
    }

    /// Returns the time at which a ledger is next uploaded or released, in ms since the Unix epoch.
    pub fn next_offload(&self, policy: &OffloadPolicy) -> Option<u64> {
        plan(&self.list, policy, None).due_ms()
    }

    /// Decodes the record of the managed ledger `name`. Fails if the list of ledgers has grown beyond the record.
    pub fn decode(name: &str, record: &[u8]) -> Result<Self, MlError> {
        let Record { list, unused, .. } = Record::decode(name, record)?;
        Ok(Self { list, unused })
    }

    /// Returns the time since which the topic has had no client, in ms since the Unix epoch, if its last
    /// owner recorded it.
    pub fn unused_since_ms(&self) -> Option<u64> {
        self.unused.map(|unused| unused.since_ms)
    }

    /// Reads the number that distinguishes the managed ledger `name` from earlier ones of that name, if it has one.
    pub fn incarnation(name: &str, record: &[u8]) -> Result<Option<u64>, MlError> {
        Ok(Record::from_wire(name, pages::split(name, record)?.0)?.incarnation)
    }

    /// Reads the properties of the managed ledger `name`.
    pub fn properties(name: &str, record: &[u8]) -> Result<BTreeMap<String, String>, MlError> {
        Ok(Record::from_wire(name, pages::split(name, record)?.0)?.properties)
    }

    /// Returns the list of ledgers.
    pub fn list(&self) -> &LedgerList {
        &self.list
    }

    /// Returns whether all ledgers are closed. If not, the topic's owner is still running or has crashed.
    pub fn is_closed(&self) -> bool {
        self.list.iter().all(|(_, info)| matches!(info.state, LedgerState::Closed { .. }))
    }

    /// Returns the total size of the closed ledgers, in bytes.
    pub fn size_bytes(&self) -> u64 {
        self.list.iter().map(|(_, info)| info.closed_size()).sum()
    }

    /// Estimates the bytes of the entries after `mark`.
    pub fn bytes_after(&self, mark: MarkDelete) -> u64 {
        let extent = |(id, info): (_, &super::LedgerInfo)| Extent {
            id,
            entries: info.entries().unwrap_or(0),
            bytes: info.closed_size(),
        };
        bytes_after(&self.list.iter().map(extent).collect::<Vec<_>>(), mark)
    }

    /// Returns the time at which ledgers can next be trimmed, in ms since the Unix epoch. Returns `now_ms` if
    /// some can be trimmed now, and `None` if the passage of time alone releases none.
    ///
    /// `slowest` is the lowest durable mark-delete position, or `None` if the topic has no subscriptions.
    pub fn next_trim(
        &self,
        slowest: Option<MarkDelete>,
        retention: Retention,
        last_may_go: bool,
        now_ms: u64,
    ) -> Option<u64> {
        let last = if last_may_go { LastLedger::MayDelete } else { LastLedger::Keep };
        if trim::trimmable(&self.list, slowest, retention, last, now_ms).is_empty() {
            trim::next_release(&self.list, slowest, retention, last).filter(|at| *at > now_ms)
        } else {
            Some(now_ms)
        }
    }
}

/// Returns the number that distinguishes an open managed ledger from earlier ones of its name, if it has one.
pub fn incarnation_of(log: &super::ManagedLedger) -> Option<u64> {
    log.info.record().incarnation
}
