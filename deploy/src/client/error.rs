//! Defines the errors of the built-in Pulsar client. Callers add the context and print them.

use magnetar_proto_pulsar::api::ServerError;

/// An error of the built-in Pulsar client. Each message is a single line. The client never retries by itself.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum ClientError {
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
    Closed(String),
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
}

fn explain_tls_error(reason: &String) -> String {
    if crate::login::is_plaintext_peer(reason) {
        "the port does not use TLS; use pulsar://, or the broker's --broker-tls-port".into()
    } else {
        format!("{reason}; check the port, the host name and --tls-ca")
    }
}
