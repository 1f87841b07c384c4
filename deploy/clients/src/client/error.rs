//! Defines the errors of the built-in Pulsar client. Callers add the context and print them.

use std::time::Duration;

use magnetar_proto_pulsar::api::ServerError;

/// An error of the built-in Pulsar client. Each message is a single line.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ClientError {
    /// The service URL is invalid.
    #[error("service URL {url}: {reason}")]
    Url { url: String, reason: &'static str },
    /// The token or password file cannot be used.
    #[error("{0}")]
    Credentials(String),
    /// The TLS handshake failed.
    #[error("TLS handshake with {address} failed: {}", explain_tls_error(.reason))]
    Tls { address: String, reason: String },
    /// The connection could not be established.
    #[error(
        "cannot connect to {address}: {reason}; check that a broker is running there, or set --service-url"
    )]
    Connect { address: String, reason: String },
    /// The connection was lost. In-flight messages may or may not have been stored.
    #[error("connection to the broker lost: {0}")]
    Lost(String),
    /// The broker closed the producer or consumer.
    #[error("the broker closed the {0}")]
    Closed(&'static str),
    /// The broker responded with an error.
    #[error("refused by the broker: {} ({message})", error.as_str_name())]
    Refused { error: ServerError, message: String },
    /// The broker did not respond within this many seconds.
    #[error("no response from the broker within {0} s")]
    Timeout(u64),
    /// The message exceeds the broker's size limit.
    #[error(
        "a message of {size} bytes is larger than the broker's limit of {max}; split it into smaller \
         messages"
    )]
    TooLarge { size: usize, max: usize },
    /// The brokers did not agree on the owner of this topic.
    #[error("the lookup of {0} was redirected too many times")]
    Redirected(String),
    /// A delivered entry cannot be decoded, so it cannot be acknowledged either.
    #[error("message {id} {reason}")]
    Unreadable { id: String, reason: String },
    /// An outage has lasted longer than the client may try to reconnect.
    #[error("gave up after {} (--reconnect-timeout): {cause}", humantime::format_duration(*.timeout))]
    GaveUp { timeout: Duration, cause: Box<ClientError> },
    /// The broker sent a frame that violates the protocol or that this client cannot read.
    #[error("protocol violation: {0}")]
    Protocol(String),
}

impl ClientError {
    /// Creates an error from the code and message of a broker's error response.
    pub(super) fn refused(code: i32, message: String) -> Self {
        let error = ServerError::try_from(code).unwrap_or(ServerError::UnknownError);
        Self::Refused { error, message }
    }

    /// Returns whether the topic is moving, or its broker does not respond.
    pub(super) fn is_unavailable(&self) -> bool {
        match self {
            Self::Connect { .. }
            | Self::Lost(_)
            | Self::Closed(_)
            | Self::Timeout(_)
            | Self::Redirected(_) => true,
            // A lookup reports a topic without an owner as a MetadataError.
            Self::Refused { error, .. } => matches!(
                error,
                ServerError::ServiceNotReady | ServerError::MetadataError | ServerError::TooManyRequests
            ),
            _ => false,
        }
    }

    /// Returns whether a producer or consumer that has failed in this way can go on after reconnecting.
    pub fn is_interruption(&self) -> bool {
        match self {
            // In response to a message, a MetadataError means that the message is invalid.
            Self::Refused { error: ServerError::MetadataError, .. } => false,
            Self::Refused {
                error: ServerError::PersistenceError | ServerError::ConsumerNotFound, ..
            } => true,
            _ => self.is_unavailable(),
        }
    }

    /// Returns whether another attempt to reconnect may succeed. The broker may still know this client's earlier
    /// producer or consumer, and then reports the name or the subscription as busy.
    pub(super) fn may_pass_on_reconnect(&self) -> bool {
        let is_busy = matches!(
            self,
            Self::Refused { error: ServerError::ProducerBusy | ServerError::ConsumerBusy, .. }
        );
        is_busy || self.is_unavailable() || self.is_interruption()
    }
}

fn explain_tls_error(reason: &String) -> String {
    if magnetar_tools::login::is_plaintext_peer(reason) {
        "the port does not use TLS; use pulsar://, or the broker's --broker-tls-port".into()
    } else {
        format!("{reason}; check the port, the host name and --tls-ca")
    }
}
