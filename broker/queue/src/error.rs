//! Defines the errors of a queue. They travel between brokers, so the names of their codes must not change.

use std::fmt;

use magnetar_broker_metadata::access::Denied;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_common::metadata::MetadataError;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErrorCode {
    /// The caller lacks a permission, or an exclusive consumer or a limit keeps a consumer out.
    #[serde(rename = "AccessRefused")]
    Forbidden,
    NotFound,
    /// The queue's state or its rules do not allow the request.
    #[serde(rename = "PreconditionFailed")]
    Refused,
    /// A queue of this kind has no such operation.
    #[serde(rename = "NotImplemented")]
    Unsupported,
    /// The failure is temporary, and the request may have taken effect.
    #[serde(rename = "InternalError")]
    Unavailable,
    /// The queue is exclusive to another connection. No broker sends this to another.
    Locked,
    /// The queue refuses this message for its size, and may take others. Release 0.3.0 gets [`Self::Refused`] instead.
    TooLarge,
}

impl ErrorCode {
    pub fn because(self, reason: impl fmt::Display) -> QueueError {
        QueueError { code: self, reason: reason.to_string() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{reason}")]
pub struct QueueError {
    pub code: ErrorCode,
    pub reason: String,
}

impl From<StoreError> for QueueError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::NotFound(_) => ErrorCode::NotFound.because(error),
            StoreError::Invalid(_) | StoreError::Exists(_) => ErrorCode::Refused.because(error),
            _ => ErrorCode::Unavailable.because(error),
        }
    }
}

impl From<MetadataError> for QueueError {
    fn from(error: MetadataError) -> Self {
        ErrorCode::Unavailable.because(error)
    }
}

impl From<Denied> for QueueError {
    fn from(denied: Denied) -> Self {
        match denied {
            Denied::Forbidden { .. } => ErrorCode::Forbidden.because(denied),
            Denied::Unknown(_) => ErrorCode::Unavailable.because(denied),
        }
    }
}
