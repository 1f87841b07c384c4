//! Defines the error that ends a connection.

use std::io;

use magnetar_broker_core::session::Evicted;
use magnetar_proto_kafka::ProtocolError;
use magnetar_proto_kafka::frame::RequestError;

/// The reason why a connection ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum CloseReason {
    #[error(transparent)]
    Disconnected(#[from] io::Error),
    /// The broker closes the connection, for the given reason.
    #[error("{0}")]
    Rejected(String),
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl From<ProtocolError> for CloseReason {
    fn from(error: ProtocolError) -> Self {
        CloseReason::Request(error.into())
    }
}

impl From<Evicted> for CloseReason {
    fn from(evicted: Evicted) -> Self {
        CloseReason::Rejected(evicted.to_string())
    }
}
