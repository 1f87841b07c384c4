//! Maps the errors of topics and namespaces to Pulsar's error codes.

use magnetar_broker_metadata::namespace::{LoadError, StoreError};
use magnetar_broker_topic::TopicError;
use magnetar_proto_pulsar::api::ServerError;

/// An error that has a code in Pulsar's protocol.
pub trait ToServerError {
    fn server_error(&self) -> ServerError;
}

impl ToServerError for TopicError {
    fn server_error(&self) -> ServerError {
        match self {
            TopicError::ProducerBusy { .. } => ServerError::ProducerBusy,
            TopicError::ProducerFenced(_) => ServerError::ProducerFenced,
            TopicError::ConsumerBusy { .. } => ServerError::ConsumerBusy,
            TopicError::ConsumerAssign(_) => ServerError::ConsumerAssignError,
            TopicError::NotReady(_) => ServerError::ServiceNotReady,
            TopicError::Terminated => ServerError::TopicTerminatedError,
            TopicError::NotFound => ServerError::TopicNotFound,
            TopicError::SubscriptionNotFound(_) => ServerError::SubscriptionNotFound,
            // Apache Pulsar sends the same code, because clients have no specific code for a missing
            // consumer.
            TopicError::ConsumerNotFound => ServerError::MetadataError,
            TopicError::NotAllowed(_)
            | TopicError::TooLarge(_)
            | TopicError::Exists(_)
            | TopicError::Sequence(_) => ServerError::NotAllowedError,
            TopicError::Invalid(_) | TopicError::Metadata(_) => ServerError::MetadataError,
            // Pulsar clients get this error when they unsubscribe while other consumers are connected.
            TopicError::InUse(_) => ServerError::ConsumerBusy,
            TopicError::BacklogFull { hold: true, .. } => ServerError::ProducerBlockedQuotaExceededError,
            TopicError::BacklogFull { hold: false, .. } => ServerError::ProducerBlockedQuotaExceededException,
            TopicError::Persistence(_) => ServerError::PersistenceError,
        }
    }
}

impl ToServerError for StoreError {
    fn server_error(&self) -> ServerError {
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

impl ToServerError for LoadError {
    fn server_error(&self) -> ServerError {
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
