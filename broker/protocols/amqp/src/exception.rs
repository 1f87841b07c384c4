//! Defines the errors that close a channel or a connection. Applications match their texts, so those follow RabbitMQ's.

use std::fmt;

use magnetar_broker_metadata::access::Denied;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_queue::{ErrorCode, QueueError};
use magnetar_common::metadata::MetadataError;
use magnetar_proto_amqp::Malformed;
use magnetar_proto_amqp::frame::FrameError;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    ConnectionForced = 320,
    AccessRefused = 403,
    NotFound = 404,
    ResourceLocked = 405,
    PreconditionFailed = 406,
    FrameError = 501,
    CommandInvalid = 503,
    ChannelError = 504,
    UnexpectedFrame = 505,
    NotAllowed = 530,
    NotImplemented = 540,
    /// A temporary failure. Clients reconnect and retry.
    InternalError = 541,
}

impl Code {
    pub(crate) fn because(self, reason: impl fmt::Display) -> Exception {
        Exception { code: self, reason: reason.to_string() }
    }

    pub(crate) fn closes_connection(self) -> bool {
        !(400..500).contains(&(self as u16))
    }

    fn name(self) -> &'static str {
        match self {
            Code::ConnectionForced => "CONNECTION_FORCED",
            Code::AccessRefused => "ACCESS_REFUSED",
            Code::NotFound => "NOT_FOUND",
            Code::ResourceLocked => "RESOURCE_LOCKED",
            Code::PreconditionFailed => "PRECONDITION_FAILED",
            Code::FrameError => "FRAME_ERROR",
            Code::CommandInvalid => "COMMAND_INVALID",
            Code::ChannelError => "CHANNEL_ERROR",
            Code::UnexpectedFrame => "UNEXPECTED_FRAME",
            Code::NotAllowed => "NOT_ALLOWED",
            Code::NotImplemented => "NOT_IMPLEMENTED",
            Code::InternalError => "INTERNAL_ERROR",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{} - {reason}", code.name())]
pub(crate) struct Exception {
    pub(crate) code: Code,
    pub(crate) reason: String,
}

impl From<StoreError> for Exception {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::NotFound(_) => Code::NotFound.because(error),
            StoreError::Invalid(_) | StoreError::Exists(_) => Code::PreconditionFailed.because(error),
            _ => Code::InternalError.because(error),
        }
    }
}

impl From<QueueError> for Exception {
    fn from(QueueError { code, reason }: QueueError) -> Self {
        let code = match code {
            ErrorCode::Forbidden => Code::AccessRefused,
            ErrorCode::NotFound => Code::NotFound,
            ErrorCode::Refused | ErrorCode::TooLarge => Code::PreconditionFailed,
            ErrorCode::Unsupported => Code::NotImplemented,
            ErrorCode::Unavailable => Code::InternalError,
            ErrorCode::Locked => Code::ResourceLocked,
        };
        Exception { code, reason }
    }
}

impl From<MetadataError> for Exception {
    fn from(error: MetadataError) -> Self {
        Code::InternalError.because(error)
    }
}

impl From<Denied> for Exception {
    fn from(denied: Denied) -> Self {
        match denied {
            Denied::Forbidden { .. } => Code::AccessRefused.because(denied),
            Denied::Unknown(_) => Code::InternalError.because(denied),
        }
    }
}

impl From<Malformed> for Exception {
    fn from(error: Malformed) -> Self {
        Code::FrameError.because(error)
    }
}

impl From<FrameError> for Exception {
    fn from(error: FrameError) -> Self {
        match error {
            FrameError::PrefetchSize(_) => Code::NotImplemented.because(error),
            FrameError::TooLarge { .. } | FrameError::Malformed(_) => Code::FrameError.because(error),
        }
    }
}
