//! Defines the error types of managed ledger operations.

use bytes::Bytes;
use magnetar_common::metadata::MetadataError;
use magnetar_ledger::LedgerError;

/// An error from a managed ledger operation.
#[derive(Clone, Debug, thiserror::Error)]
pub enum MlError {
    /// Another broker has changed the topic's record. The caller must stop and look up the topic's owner.
    #[error("managed ledger {0} is fenced because another broker has taken the topic over")]
    Fenced(String),
    /// The topic's record in the metadata store cannot be decoded or is inconsistent.
    #[error("the metadata of {name} is corrupt: {reason}")]
    Corrupt {
        /// The name of the managed ledger.
        name: String,
        /// A description of the corruption.
        reason: String,
    },
    /// A ledger operation failed. The caller must reopen the managed ledger.
    #[error(transparent)]
    Ledger(#[from] LedgerError),
    /// A metadata store operation failed. The caller may retry later.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
}

/// The reason why an append was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AppendErrorKind {
    /// No ledger is open for appends yet. Call [`super::ManagedLedger::start_writing`], and wait for its result.
    #[error("no ledger is open for appends yet")]
    NotWritable,
    /// Too many entries are waiting for a rollover to finish, or for the ledger's writer to accept them.
    #[error("the queue of pending appends is full")]
    QueueFull,
    /// The topic is terminated.
    #[error("the topic is terminated")]
    Terminated,
    /// The managed ledger has failed and must be reopened.
    #[error("the managed ledger has failed")]
    Failed,
}

/// A rejected append. The error returns the entry to the caller.
#[derive(Debug, thiserror::Error)]
#[error("the append was rejected: {reason}")]
pub struct AppendRefused {
    /// The reason for the rejection.
    pub reason: AppendErrorKind,
    /// The entry that was not appended.
    pub entry: Bytes,
}
