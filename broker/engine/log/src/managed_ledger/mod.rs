//! Stores the entries of a topic in an ordered list of ledgers, of which the last one accepts appends.
//!
//! One topic owns the managed ledger. It appends through [`ManagedLedger`], waits on [`ManagedLedger::next`]
//! and reads through an [`MlReader`]. This module must never know what an entry means, or which clients
//! produce or consume it. The decision logic (navigation, rollover, trimming, queueing during a rollover) is
//! in files that do no IO.

mod append_queue;
mod backlog;
mod batch_deletion;
mod capture;
mod changes;
mod checked_put;
mod closing;
mod config;
mod deleting;
mod empty;
mod error;
mod expiry;
mod housekeeping;
mod idle;
mod image;
mod indexing;
mod info;
mod info_store;
mod ledger_list;
mod mark_delete;
mod offloading;
mod open;
mod own_copies;
mod ownership;
mod pages;
mod quota;
mod reader;
mod restore;
mod resuming;
mod rollover;
mod shell;
mod stored;
mod tail;
mod tally;
mod trim;

#[cfg(test)]
mod handover_tests;
#[cfg(test)]
mod offload_tests;
#[cfg(test)]
mod ownership_tests;
#[cfg(test)]
mod recovery_tests;
#[cfg(test)]
mod resuming_tests;
#[cfg(any(test, feature = "testing"))]
pub mod test_cluster;
#[cfg(any(test, feature = "testing"))]
pub mod test_store;
#[cfg(test)]
mod tests;

pub use batch_deletion::BatchDeletion;
pub use capture::Capture;
pub use changes::LogChanges;
pub(crate) use checked_put::CheckedPut;
pub use config::{LedgerGrowth, MlConfig, MlEnv, Quorums, Retention, SharedSetting};
pub(crate) use deleting::transact_deleting;
pub use empty::empty_log_writes;
pub use error::{AppendErrorKind, AppendRefused, MlError};
pub use housekeeping::{LogHoles, MlStats, SKIPPED_PROPERTY};
pub use image::{BACKUP_LEDGERS, ImageError, StoredState, TopicImage};
pub use indexing::Indexes;
pub use info::{Unused, parse_position};
pub use ledger_list::{LedgerInfo, LedgerList, LedgerState};
pub use mark_delete::MarkDelete;
pub use offloading::OffloadStatus;
pub use open::{Conditions, Found, exists};
pub use own_copies::{BorrowedLedger, EmptyCopy, OwnCopy};
pub use ownership::Owner;
pub use pages::PAGES;
pub use quota::{LogQuota, closed_bytes_on_bookies, offloaded_bytes, retained_bytes_on_bookies};
pub use reader::MlReader;
pub use restore::{COMPACTED_TOPIC, ImageSource, RESTORED_END_PROPERTY, RETENTION_PAUSE_PROPERTY, Restored};
pub use resuming::LastLedgerUse;
pub use shell::{ManagedLedger, MlEvent};
pub use stored::{StoredLedgers, incarnation_of};
pub use tally::Tally;

/// The managed ledger property that stores the topic's epoch.
pub const TOPIC_EPOCH_PROPERTY: &str = "pulsar.topic.epoch";
