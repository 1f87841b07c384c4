//! Stores the entries of a topic in an ordered list of ledgers, of which the last one accepts appends.
//!
//! One topic owns the managed ledger. It appends through [`ManagedLedger`], waits on [`ManagedLedger::next`]
//! and reads through an [`MlReader`]. This module must never know what an entry means, or which clients
//! produce or consume it. The decision logic (navigation, rollover, trimming, queueing during a rollover) is
//! in files that do no IO.

mod append_queue;
mod backlog;
mod checked_put;
mod closing;
mod compat;
mod config;
mod deleting;
mod error;
mod expiry;
mod housekeeping;
mod idle;
mod indexing;
mod info;
mod info_store;
mod ledger_list;
mod mark_delete;
mod open;
mod reader;
mod rollover;
mod shell;
mod stored;
mod tail;
mod trim;

#[cfg(test)]
mod handover_tests;
#[cfg(any(test, feature = "testing"))]
pub mod test_cluster;
#[cfg(any(test, feature = "testing"))]
pub mod test_store;
#[cfg(test)]
mod tests;

pub(crate) use checked_put::CheckedPut;
pub use compat::Refusal;
pub use config::{MlConfig, MlEnv, Quorums, Retention};
pub(crate) use deleting::transact_deleting;
pub use error::{AppendErrorKind, AppendRefused, MlError};
pub use housekeeping::MlStats;
pub use indexing::Indexes;
pub use info::{Unused, parse_position};
pub use ledger_list::{LedgerInfo, LedgerList, LedgerState};
pub use mark_delete::MarkDelete;
pub use open::{Conditions, Found, exists};
pub use reader::MlReader;
pub use shell::{ManagedLedger, MlEvent};
pub use stored::StoredLedgers;

/// The managed ledger property that stores the topic's epoch.
pub const TOPIC_EPOCH_PROPERTY: &str = "pulsar.topic.epoch";
