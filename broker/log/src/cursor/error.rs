//! Defines the error type of cursor operations.

use magnetar_common::metadata::MetadataError;
use magnetar_ledger::LedgerError;

use crate::managed_ledger::MlError;

/// An error from a cursor operation.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CursorError {
    /// Another broker has taken the cursor over. The caller must stop and look up the topic's owner.
    #[error("cursor {0} is fenced because another broker has taken the topic over")]
    Fenced(String),
    /// The cursor already exists.
    #[error("cursor {0} already exists")]
    Exists(String),
    /// The cursor does not exist.
    #[error("cursor {0} does not exist")]
    NotFound(String),
    /// The cursor's stored state cannot be decoded.
    #[error("the stored state of cursor {name} is corrupt: {reason}")]
    Corrupt {
        /// The name of the cursor.
        name: String,
        /// A description of the corruption.
        reason: String,
    },
    /// The cursor's state exceeds the maximum record size. No acknowledgement is confirmed until the oldest
    /// messages are acknowledged, which shrinks the state.
    #[error(
        "the acknowledgements of cursor {name} take {bytes} bytes, which exceeds the maximum record size; \
         acknowledge the subscription's oldest messages"
    )]
    TooLarge {
        /// The name of the cursor.
        name: String,
        /// Size of the encoded record, in bytes.
        bytes: usize,
    },
    /// An operation on the cursor's ledger failed. The caller may retry.
    #[error(transparent)]
    Ledger(#[from] LedgerError),
    /// A metadata store operation failed. The caller may retry.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
}

impl CursorError {
    /// Returns whether the error is permanent, so that the topic must be reopened instead of retrying.
    pub fn is_final(&self) -> bool {
        match self {
            Self::Fenced(_) | Self::Exists(_) | Self::NotFound(_) | Self::Corrupt { .. } => true,
            Self::TooLarge { .. } | Self::Ledger(_) | Self::Metadata(_) => false,
        }
    }
}

impl From<MlError> for CursorError {
    fn from(error: MlError) -> Self {
        match error {
            MlError::Fenced(name) => Self::Fenced(name),
            MlError::Corrupt { name, reason } => Self::Corrupt { name, reason },
            MlError::Ledger(error) => Self::Ledger(error),
            MlError::Metadata(error) => Self::Metadata(error),
        }
    }
}
