//! Defines the errors of producers and consumers.

use magnetar_broker_metadata::namespace::{LoadError, StoreError};
use magnetar_broker_topic::TopicError;

/// The reason why a producer or consumer was rejected, or why an entry has no receipt.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ClientError {
    /// The topic could not be loaded. Never holds `LoadError::Store` or `LoadError::Topic`.
    #[error(transparent)]
    Load(LoadError),
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The topic rejected the request. A rejected entry is not stored.
    #[error(transparent)]
    Topic(#[from] TopicError),
    #[error("the topic has a schema, and the schemaValidationEnforced policy requires producers to have one")]
    SchemaRequired,
    #[error(
        "the schema is not registered for this topic, and the isAllowAutoUpdateSchema policy does not \
         allow clients to add schemas"
    )]
    UnknownSchema,
    /// The topic was unloaded or moved, or it closed the producer. An entry with this error may still have
    /// been stored.
    #[error("the topic was closed on this broker; look it up again")]
    Detached,
    /// The connection to the topic's owner failed.
    #[error("broker {address} is unreachable: {reason}")]
    Unreachable { address: String, reason: String },
    /// The entry does not fit in a frame to the topic's owner.
    #[error(
        "an entry of {bytes} bytes is larger than the {bytes_max} bytes that the topic's broker accepts; see that \
         broker's --max-message-size"
    )]
    TooLarge { bytes: usize, bytes_max: usize },
    /// The topic made no progress in time. An entry with this error may still have been stored.
    #[error("timed out: {0}")]
    Timeout(String),
}

impl ClientError {
    /// Returns whether the same request may succeed soon, after a new lookup.
    pub fn is_retriable(&self) -> bool {
        matches!(
            self,
            ClientError::Load(LoadError::NotServed(_) | LoadError::ShuttingDown)
                | ClientError::Store(StoreError::Unplaced(_) | StoreError::Contended(_))
                | ClientError::Topic(TopicError::NotReady(_))
                | ClientError::Detached
                | ClientError::Unreachable { .. }
        )
    }
}

impl From<LoadError> for ClientError {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::Store(error) => ClientError::Store(error),
            LoadError::Topic(error) => ClientError::Topic(error),
            other => ClientError::Load(other),
        }
    }
}
