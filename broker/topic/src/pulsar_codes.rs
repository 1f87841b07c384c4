//! Maps this crate's errors and modes to and from Pulsar's wire codes.
//!
//! The mappings belong in the Pulsar crate, but they were released as an inherent method and as `From`
//! implementations, and Rust allows those only in the crate that defines the type. Other protocols map errors
//! in their own crates.

use magnetar_proto::pulsar::api::command_subscribe::SubType;
use magnetar_proto::pulsar::api::{self, ServerError};

use crate::{AccessMode, SubscriptionType, TopicError};

impl TopicError {
    pub fn server_error(&self) -> ServerError {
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
            TopicError::NotAllowed(_) | TopicError::Exists(_) | TopicError::Sequence(_) => {
                ServerError::NotAllowedError
            }
            TopicError::Invalid(_) | TopicError::Metadata(_) => ServerError::MetadataError,
            // Pulsar clients get this error when they unsubscribe while other consumers are connected.
            TopicError::InUse(_) => ServerError::ConsumerBusy,
            TopicError::BacklogFull { hold: true, .. } => ServerError::ProducerBlockedQuotaExceededError,
            TopicError::BacklogFull { hold: false, .. } => ServerError::ProducerBlockedQuotaExceededException,
            TopicError::Persistence(_) => ServerError::PersistenceError,
        }
    }
}

impl From<api::ProducerAccessMode> for AccessMode {
    fn from(mode: api::ProducerAccessMode) -> Self {
        match mode {
            api::ProducerAccessMode::Shared => AccessMode::Shared,
            api::ProducerAccessMode::Exclusive => AccessMode::Exclusive,
            api::ProducerAccessMode::WaitForExclusive => AccessMode::WaitForExclusive,
            api::ProducerAccessMode::ExclusiveWithFencing => AccessMode::ExclusiveWithFencing,
        }
    }
}

impl From<SubType> for SubscriptionType {
    fn from(kind: SubType) -> Self {
        match kind {
            SubType::Exclusive => SubscriptionType::Exclusive,
            SubType::Shared => SubscriptionType::Shared,
            SubType::Failover => SubscriptionType::Failover,
            SubType::KeyShared => SubscriptionType::KeyShared,
        }
    }
}
