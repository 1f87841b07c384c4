//! Defines the error that a request is rejected with, and maps the broker's error types to it.

use magnetar_broker_cluster::calls::CallError;
use magnetar_broker_core::client::ClientError;
use magnetar_broker_metadata::access::Denied;
use magnetar_broker_metadata::listings::ListError;
use magnetar_broker_metadata::namespace::{LoadError, StoreError};
use magnetar_broker_topic::TopicError;
use magnetar_common::identity::Rejected;
use magnetar_common::topic_name::InvalidName;
use magnetar_proto_pulsar::Command;
use magnetar_proto_pulsar::api::{self, ServerError};

use crate::ToServerError;

/// An error as a Pulsar client receives it: an error code and a message.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct PulsarError {
    pub(crate) code: ServerError,
    pub(crate) message: String,
}

impl PulsarError {
    pub(crate) fn new(code: ServerError, message: impl Into<String>) -> Self {
        PulsarError { code, message: message.into() }
    }

    pub(crate) fn not_allowed(message: impl Into<String>) -> Self {
        PulsarError::new(ServerError::NotAllowedError, message)
    }

    pub(crate) fn not_ready(message: impl Into<String>) -> Self {
        PulsarError::new(ServerError::ServiceNotReady, message)
    }

    /// Returns the error for a seek or an unsubscribe. The Python client treats ServiceNotReady as their success.
    pub(crate) fn for_change(self) -> Self {
        PulsarError { code: super::codes::for_lookup(self.code), ..self }
    }

    pub(crate) fn into_command(self, request_id: u64) -> api::CommandError {
        api::CommandError { request_id, error: self.code as i32, message: self.message }
    }
}

/// Returns the error that a response reports to its client, if it reports one.
pub(crate) fn error_of(response: &Command) -> Option<ServerError> {
    let code = match response {
        Command::Error(response) => response.error,
        Command::SendError(response) => response.error,
        Command::LookupTopicResponse(response) => response.error?,
        Command::PartitionMetadataResponse(response) => response.error?,
        Command::AckResponse(response) => response.error?,
        Command::NewTxnResponse(response) => response.error?,
        Command::EndTxnResponse(response) => response.error?,
        _ => return None,
    };
    ServerError::try_from(code).ok()
}

impl From<TopicError> for PulsarError {
    fn from(error: TopicError) -> Self {
        PulsarError::new(error.server_error(), error.to_string())
    }
}

impl From<LoadError> for PulsarError {
    fn from(error: LoadError) -> Self {
        PulsarError::new(error.server_error(), error.to_string())
    }
}

impl From<StoreError> for PulsarError {
    fn from(error: StoreError) -> Self {
        PulsarError::new(error.server_error(), error.to_string())
    }
}

impl From<ClientError> for PulsarError {
    fn from(error: ClientError) -> Self {
        let code = match error {
            ClientError::Load(error) => return error.into(),
            ClientError::Store(error) => return error.into(),
            ClientError::Topic(error) => return error.into(),
            ClientError::SchemaRequired | ClientError::UnknownSchema => ServerError::IncompatibleSchema,
            ClientError::TooLarge { .. } => ServerError::NotAllowedError,
            ClientError::Detached | ClientError::Unreachable { .. } | ClientError::Timeout(_) => {
                ServerError::ServiceNotReady
            }
        };
        PulsarError::new(code, error.to_string())
    }
}

impl From<InvalidName> for PulsarError {
    fn from(error: InvalidName) -> Self {
        PulsarError::new(ServerError::InvalidTopicName, error.to_string())
    }
}

impl From<Rejected> for PulsarError {
    fn from(error: Rejected) -> Self {
        match error {
            Rejected::Unavailable(_) => PulsarError::not_ready(error.to_string()),
            Rejected::Missing(_) | Rejected::Invalid(_) => {
                PulsarError::new(ServerError::AuthenticationError, error.to_string())
            }
        }
    }
}

impl From<Denied> for PulsarError {
    fn from(error: Denied) -> Self {
        match error {
            Denied::Forbidden { .. } => PulsarError::new(ServerError::AuthorizationError, error.to_string()),
            Denied::Unknown(error) => error.into(),
        }
    }
}

impl From<ListError> for PulsarError {
    fn from(error: ListError) -> Self {
        match error {
            ListError::Busy => PulsarError::new(ServerError::TooManyRequests, error.to_string()),
            ListError::Store(error) => error.into(),
        }
    }
}

impl From<CallError> for PulsarError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Here(error) => error.into(),
            CallError::Refused(ref response) if matches!(response.status, 405 | 412) => {
                PulsarError::not_allowed(error.to_string())
            }
            _ => PulsarError::not_ready(error.to_string()),
        }
    }
}
