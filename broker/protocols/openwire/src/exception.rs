//! Defines the errors from which a client builds its exceptions.

use std::fmt;

use magnetar_broker_metadata::access::Denied;
use magnetar_broker_metadata::namespace::{LoadError, StoreError};
use magnetar_broker_queue::session::ClientIdError;
use magnetar_broker_queue::xa::XaError;
use magnetar_broker_queue::{ErrorCode, QueueError};
use magnetar_broker_topic::transactions::Outcome;
use magnetar_common::metadata::MetadataError;
use magnetar_proto_openwire::Throwable;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    Refused,
    /// The failure is temporary, and the request may have taken effect.
    Unavailable,
    Unauthenticated,
    /// The client lacks a permission.
    Security,
    InvalidClientId,
    InvalidDestination,
    InvalidSelector,
    MessageFormat,
    ResourceAllocation,
    RolledBack,
    Xa(XaCode),
}

/// The error codes of `XAException`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum XaCode {
    RolledBack = 100,
    HeuristicCommit = 7,
    HeuristicRollback = 6,
    UnknownBranch = -4,
    InvalidArgument = -5,
    InvalidState = -6,
    /// `XAER_RMFAIL` is the only code that claims nothing about the outcome.
    Unavailable = -7,
}

impl Code {
    pub(crate) fn because(self, reason: impl fmt::Display) -> Exception {
        Exception { code: self, reason: reason.to_string() }
    }

    /// Returns the Java class. Clients for `jakarta.jms` translate the names of `javax.jms`.
    fn class(self) -> &'static str {
        match self {
            Code::Refused | Code::Unavailable => "javax.jms.JMSException",
            Code::Unauthenticated | Code::Security => "java.lang.SecurityException",
            Code::InvalidClientId => "javax.jms.InvalidClientIDException",
            Code::InvalidDestination => "javax.jms.InvalidDestinationException",
            Code::InvalidSelector => "javax.jms.InvalidSelectorException",
            Code::MessageFormat => "javax.jms.MessageFormatException",
            Code::ResourceAllocation => "javax.jms.ResourceAllocationException",
            Code::RolledBack => "javax.jms.TransactionRolledBackException",
            Code::Xa(_) => "javax.transaction.xa.XAException",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct Exception {
    pub(crate) code: Code,
    pub(crate) reason: String,
}

impl Exception {
    pub(crate) fn to_throwable(&self) -> Throwable {
        let advice = match self.code {
            // JMS has no exception for a temporary failure, so only the text can say that.
            Code::Unavailable => "; try again".to_owned(),
            // The client reads the code from the end of the text, but only for the class `XAException`.
            Code::Xa(code) => format!(", xaErrorCode:{}", code as i32),
            _ => String::new(),
        };
        Throwable { class: Some(self.code.class().into()), message: Some(format!("{}{advice}", self.reason)) }
    }
}

/// Returns a field that every real client sets.
pub(crate) fn required<T>(field: Option<T>, name: &str) -> Result<T, Exception> {
    field.ok_or_else(|| Code::Refused.because(format_args!("the command has no {name}")))
}

impl From<QueueError> for Exception {
    fn from(QueueError { code, reason }: QueueError) -> Self {
        let code = match code {
            ErrorCode::NotFound => Code::InvalidDestination,
            ErrorCode::Forbidden
            | ErrorCode::Refused
            | ErrorCode::Unsupported
            | ErrorCode::Locked
            | ErrorCode::TooLarge => Code::Refused,
            ErrorCode::Unavailable => Code::Unavailable,
        };
        Exception { code, reason }
    }
}

impl From<ClientIdError> for Exception {
    fn from(error: ClientIdError) -> Self {
        match error {
            ClientIdError::TooLong | ClientIdError::InUse(_) => Code::InvalidClientId.because(error),
            ClientIdError::Store(error) => error.into(),
            ClientIdError::Metadata(error) => error.into(),
        }
    }
}

impl From<XaError> for Exception {
    fn from(error: XaError) -> Self {
        let code = match error {
            XaError::NotFound => XaCode::UnknownBranch,
            XaError::RolledBack(_) | XaError::Disabled(_) => XaCode::RolledBack,
            XaError::Heuristic(Outcome::Committed) => XaCode::HeuristicCommit,
            XaError::Heuristic(Outcome::Aborted) => XaCode::HeuristicRollback,
            XaError::InvalidState(_) => XaCode::InvalidState,
            XaError::Unavailable(_) => XaCode::Unavailable,
        };
        Code::Xa(code).because(error)
    }
}

impl From<StoreError> for Exception {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::NotFound(_) | StoreError::Invalid(_) | StoreError::Exists(_) => {
                Code::Refused.because(error)
            }
            _ => Code::Unavailable.because(error),
        }
    }
}

impl From<LoadError> for Exception {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::Store(error) => error.into(),
            LoadError::NotFound(_) | LoadError::UnknownNamespace(_) | LoadError::InvalidName(_) => {
                Code::InvalidDestination.because(error)
            }
            _ => Code::Unavailable.because(error),
        }
    }
}

impl From<MetadataError> for Exception {
    fn from(error: MetadataError) -> Self {
        Code::Unavailable.because(error)
    }
}

impl From<Denied> for Exception {
    fn from(denied: Denied) -> Self {
        match denied {
            Denied::Forbidden { .. } => Code::Security.because(denied),
            Denied::Unknown(_) => Code::Unavailable.because(denied),
        }
    }
}
