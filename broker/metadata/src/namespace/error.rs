//! Defines the errors for accessing metadata records and loading topics.

use magnetar_broker_message::schemas::Incompatible;
use magnetar_broker_topic::TopicError;
use magnetar_common::metadata::MetadataError;
use magnetar_common::topic_name::{InvalidName, NamespaceName, TopicName};

use crate::scalable::{LayoutError, RecordTooLarge};

/// The reason why a metadata record could not be read or changed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StoreError {
    /// The object or its parent does not exist.
    #[error("{0} does not exist")]
    NotFound(String),
    #[error("{0} already exists; use it, or choose another name")]
    Exists(String),
    /// The tenant still has namespaces, or the namespace still has topics.
    #[error("{0} is not empty; delete its contents first")]
    NotEmpty(String),
    /// The new value is not allowed.
    #[error("{0}")]
    Invalid(String),
    /// The schema is invalid or incompatible with the topic's existing schemas.
    #[error(transparent)]
    Schema(#[from] Incompatible),
    /// Concurrent writers kept changing the record. The operation can be retried.
    #[error("{0} is being changed concurrently; retry the request")]
    Contended(String),
    /// The stored record cannot be decoded.
    #[error("record {key} in the metadata store is corrupt: {reason}")]
    Corrupt { key: String, reason: String },
    /// The metadata store failed. Another broker's relay, which may run another release, recognizes this
    /// error by the prefix `metadata`. This message must keep the prefix, and no other variant may use it.
    #[error("metadata error: {0}")]
    Metadata(String),
    /// No broker serves the topic at the moment. The client should repeat the lookup.
    #[error("{0}")]
    Unplaced(String),
}

impl From<MetadataError> for StoreError {
    fn from(error: MetadataError) -> Self {
        StoreError::Metadata(error.to_string())
    }
}

impl From<LayoutError> for StoreError {
    fn from(error: LayoutError) -> Self {
        StoreError::Invalid(error.to_string())
    }
}

impl From<RecordTooLarge> for StoreError {
    fn from(error: RecordTooLarge) -> Self {
        StoreError::Invalid(error.to_string())
    }
}

/// The reason why a topic could not be loaded.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LoadError {
    #[error(transparent)]
    InvalidName(#[from] InvalidName),
    #[error("namespace {0} does not exist; create it, or use another one if it is being deleted")]
    UnknownNamespace(NamespaceName),
    #[error("topic {0} does not exist and cannot be auto-created; create it first")]
    NotFound(TopicName),
    #[error("topic {topic} has only {partitions} partitions; refresh its partition metadata")]
    NoSuchPartition { topic: TopicName, partitions: u32 },
    #[error("topic {0} is partitioned; fetch its partition metadata and use the individual partitions")]
    Partitioned(TopicName),
    #[error("topic {0} is not served by this broker; look it up again")]
    NotServed(TopicName),
    #[error("the broker is shutting down; look the topic up again")]
    ShuttingDown,
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Topic(#[from] TopicError),
}
