//! Maps this module's errors to Pulsar's error codes.
//!
//! The mapping belongs in the Pulsar crate, but it was released as inherent methods, and Rust allows those
//! only in the crate that defines the type. Other protocols map errors in their own crates.

use magnetar_proto::pulsar::api::ServerError;

use super::{LoadError, StoreError};

impl StoreError {
    pub fn server_error(&self) -> ServerError {
        match self {
            StoreError::NotFound(_) => ServerError::TopicNotFound,
            StoreError::Invalid(_) | StoreError::Exists(_) | StoreError::NotEmpty(_) => {
                ServerError::NotAllowedError
            }
            StoreError::Schema(_) => ServerError::IncompatibleSchema,
            StoreError::Unplaced(_) => ServerError::ServiceNotReady,
            StoreError::Contended(_) | StoreError::Corrupt { .. } | StoreError::Metadata(_) => {
                ServerError::MetadataError
            }
        }
    }
}

impl LoadError {
    pub fn server_error(&self) -> ServerError {
        match self {
            LoadError::InvalidName(_) => ServerError::InvalidTopicName,
            LoadError::UnknownNamespace(_) | LoadError::NotFound(_) | LoadError::NoSuchPartition { .. } => {
                ServerError::TopicNotFound
            }
            LoadError::Partitioned(_) => ServerError::NotAllowedError,
            LoadError::ShuttingDown | LoadError::NotServed(_) => ServerError::ServiceNotReady,
            LoadError::Store(error) => error.server_error(),
            LoadError::Topic(error) => error.server_error(),
        }
    }
}
