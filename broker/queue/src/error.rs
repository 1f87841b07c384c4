//! Defines the errors of a queue. They travel between brokers, so the names of their codes must not change.

use std::fmt;

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErrorCode {
    /// An exclusive consumer or a limit keeps a consumer out.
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
