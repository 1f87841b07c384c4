//! Defines the errors with which a topic rejects a request.

use super::client::ConnectionId;
use super::index::SequenceError;

/// The connection whose producer or consumer blocks a new one. Its peer may have died unnoticed, so the new
/// client's protocol handler probes the connection, and repeats the request if it is dead.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Holder(pub ConnectionId);

/// The error of a topic request. There is one variant for each way in which a client can react;
/// `pulsar_codes` maps them to Pulsar's error codes.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TopicError {
    /// The producer name is in use, an exclusive producer is connected, or the producer limit is reached.
    #[error("{message}")]
    ProducerBusy { message: String, holder: Option<Holder> },
    /// The producer has lost exclusive access, or is permanently denied it.
    #[error("{0}")]
    ProducerFenced(String),
    /// An Exclusive subscription already has a consumer, the subscription has consumers of another type, or a
    /// consumer limit is reached.
    #[error("{message}")]
    ConsumerBusy { message: String, holder: Option<Holder> },
    /// The consumer's Key_Shared mode or hash ranges are invalid or conflict with those of other consumers.
    #[error("{0}")]
    ConsumerAssign(String),
    /// The topic is temporarily unavailable, for example during a close or a seek. The client should look up
    /// the topic again and retry.
    #[error("{0}")]
    NotReady(String),
    /// The topic is terminated and accepts no more messages.
    #[error("topic is terminated and accepts no more messages; use another topic")]
    Terminated,
    #[error("topic not found")]
    NotFound,
    #[error("subscription '{0}' not found")]
    SubscriptionNotFound(String),
    /// The object to be created already exists.
    #[error("{0} already exists; use it, or choose another name")]
    Exists(String),
    #[error("consumer not found")]
    ConsumerNotFound,
    /// The backlog exceeds its size or age quota. If `hold` is true, the producer waits and retries
    /// automatically.
    #[error("{message}")]
    BacklogFull { message: String, hold: bool },
    /// The operation is not permitted on this topic or subscription, and a retry will not help.
    #[error("{0}")]
    NotAllowed(String),
    /// The entry exceeds a limit on its size. The topic may accept smaller ones.
    #[error("{0}")]
    TooLarge(String),
    /// The request is malformed or has invalid arguments.
    #[error("{0}")]
    Invalid(String),
    #[error(transparent)]
    Sequence(SequenceError),
    /// The operation would remove producers, consumers or subscriptions that are in use.
    #[error("{0}")]
    InUse(String),
    /// Ledgers could not be read or written.
    #[error("storage: {0}")]
    Persistence(String),
    /// A metadata store operation failed.
    #[error("metadata: {0}")]
    Metadata(String),
}

impl TopicError {
    pub fn closed() -> Self {
        TopicError::NotReady("topic is being unloaded, look it up again".into())
    }
}
