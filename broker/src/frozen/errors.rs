//! Keeps the released errors, which know their codes in Pulsar's protocol.

use magnetar_broker_message::schemas::Incompatible;
use magnetar_broker_pulsar::ToServerError;
use magnetar_broker_topic::policies::PolicyError;
use magnetar_broker_topic::{Holder, SequenceError};
use magnetar_common::bundles::BundleRange;
use magnetar_common::identity::ConfigError;
use magnetar_common::metadata::MetadataError;
use magnetar_common::net::BindError;
use magnetar_common::net::tls::TlsError;
use magnetar_common::topic_name::{InvalidName, NamespaceName, TopicName};
use magnetar_proto_pulsar::api::ServerError;

use super::{Permission, inner};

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
        inner::TopicError::closed().into()
    }

    pub fn server_error(&self) -> ServerError {
        inner::TopicError::from(self.clone()).server_error()
    }
}

impl From<TopicError> for inner::TopicError {
    fn from(released: TopicError) -> Self {
        match released {
            TopicError::ProducerBusy { message, holder } => Self::ProducerBusy { message, holder },
            TopicError::ProducerFenced(value) => Self::ProducerFenced(value),
            TopicError::ConsumerBusy { message, holder } => Self::ConsumerBusy { message, holder },
            TopicError::ConsumerAssign(value) => Self::ConsumerAssign(value),
            TopicError::NotReady(value) => Self::NotReady(value),
            TopicError::Terminated => Self::Terminated,
            TopicError::NotFound => Self::NotFound,
            TopicError::SubscriptionNotFound(value) => Self::SubscriptionNotFound(value),
            TopicError::Exists(value) => Self::Exists(value),
            TopicError::ConsumerNotFound => Self::ConsumerNotFound,
            TopicError::BacklogFull { message, hold } => Self::BacklogFull { message, hold },
            TopicError::NotAllowed(value) => Self::NotAllowed(value),
            TopicError::Invalid(value) => Self::Invalid(value),
            TopicError::Sequence(value) => Self::Sequence(value),
            TopicError::InUse(value) => Self::InUse(value),
            TopicError::Persistence(value) => Self::Persistence(value),
            TopicError::Metadata(value) => Self::Metadata(value),
        }
    }
}

impl From<inner::TopicError> for TopicError {
    fn from(current: inner::TopicError) -> Self {
        match current {
            inner::TopicError::ProducerBusy { message, holder } => Self::ProducerBusy { message, holder },
            inner::TopicError::ProducerFenced(value) => Self::ProducerFenced(value),
            inner::TopicError::ConsumerBusy { message, holder } => Self::ConsumerBusy { message, holder },
            inner::TopicError::ConsumerAssign(value) => Self::ConsumerAssign(value),
            inner::TopicError::NotReady(value) => Self::NotReady(value),
            inner::TopicError::Terminated => Self::Terminated,
            inner::TopicError::NotFound => Self::NotFound,
            inner::TopicError::SubscriptionNotFound(value) => Self::SubscriptionNotFound(value),
            inner::TopicError::Exists(value) => Self::Exists(value),
            inner::TopicError::ConsumerNotFound => Self::ConsumerNotFound,
            inner::TopicError::BacklogFull { message, hold } => Self::BacklogFull { message, hold },
            inner::TopicError::NotAllowed(value) => Self::NotAllowed(value),
            inner::TopicError::Invalid(value) => Self::Invalid(value),
            inner::TopicError::Sequence(value) => Self::Sequence(value),
            inner::TopicError::InUse(value) => Self::InUse(value),
            inner::TopicError::Persistence(value) => Self::Persistence(value),
            inner::TopicError::Metadata(value) => Self::Metadata(value),
        }
    }
}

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

impl StoreError {
    pub fn server_error(&self) -> ServerError {
        inner::StoreError::from(self.clone()).server_error()
    }
}

impl From<StoreError> for inner::StoreError {
    fn from(released: StoreError) -> Self {
        match released {
            StoreError::NotFound(value) => Self::NotFound(value),
            StoreError::Exists(value) => Self::Exists(value),
            StoreError::NotEmpty(value) => Self::NotEmpty(value),
            StoreError::Invalid(value) => Self::Invalid(value),
            StoreError::Schema(value) => Self::Schema(value),
            StoreError::Contended(value) => Self::Contended(value),
            StoreError::Corrupt { key, reason } => Self::Corrupt { key, reason },
            StoreError::Metadata(value) => Self::Metadata(value),
            StoreError::Unplaced(value) => Self::Unplaced(value),
        }
    }
}

impl From<inner::StoreError> for StoreError {
    fn from(current: inner::StoreError) -> Self {
        match current {
            inner::StoreError::NotFound(value) => Self::NotFound(value),
            inner::StoreError::Exists(value) => Self::Exists(value),
            inner::StoreError::NotEmpty(value) => Self::NotEmpty(value),
            inner::StoreError::Invalid(value) => Self::Invalid(value),
            inner::StoreError::Schema(value) => Self::Schema(value),
            inner::StoreError::Contended(value) => Self::Contended(value),
            inner::StoreError::Corrupt { key, reason } => Self::Corrupt { key, reason },
            inner::StoreError::Metadata(value) => Self::Metadata(value),
            inner::StoreError::Unplaced(value) => Self::Unplaced(value),
        }
    }
}

/// The reason why a topic could not be loaded.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LoadError {
    #[error(transparent)]
    InvalidName(#[from] InvalidName),
    #[error("namespace {0} does not exist; create it, or use another one")]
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

impl LoadError {
    pub fn server_error(&self) -> ServerError {
        inner::LoadError::from(self.clone()).server_error()
    }
}

impl From<LoadError> for inner::LoadError {
    fn from(released: LoadError) -> Self {
        match released {
            LoadError::InvalidName(value) => Self::InvalidName(value),
            LoadError::UnknownNamespace(value) => Self::UnknownNamespace(value),
            LoadError::NotFound(value) => Self::NotFound(value),
            LoadError::NoSuchPartition { topic, partitions } => Self::NoSuchPartition { topic, partitions },
            LoadError::Partitioned(value) => Self::Partitioned(value),
            LoadError::NotServed(value) => Self::NotServed(value),
            LoadError::ShuttingDown => Self::ShuttingDown,
            LoadError::Store(value) => Self::Store(value.into()),
            LoadError::Topic(value) => Self::Topic(value.into()),
        }
    }
}

impl From<inner::LoadError> for LoadError {
    fn from(current: inner::LoadError) -> Self {
        match current {
            inner::LoadError::InvalidName(value) => Self::InvalidName(value),
            inner::LoadError::UnknownNamespace(value) => Self::UnknownNamespace(value),
            inner::LoadError::NotFound(value) => Self::NotFound(value),
            inner::LoadError::NoSuchPartition { topic, partitions } => {
                Self::NoSuchPartition { topic, partitions }
            }
            inner::LoadError::Partitioned(value) => Self::Partitioned(value),
            inner::LoadError::NotServed(value) => Self::NotServed(value),
            inner::LoadError::ShuttingDown => Self::ShuttingDown,
            inner::LoadError::Store(value) => Self::Store(value.into()),
            inner::LoadError::Topic(value) => Self::Topic(value.into()),
        }
    }
}

/// The reason why a bundle could not be acquired, unloaded or split.
#[derive(Clone, Debug, thiserror::Error)]
pub enum BundleError {
    #[error("bundle {0} is not served by this broker; send the request to its owner")]
    NotHere(String),
    #[error("{0} is not a bundle of namespace {1}; list the namespace's bundles again")]
    Unknown(BundleRange, NamespaceName),
    #[error("bundle {0} cannot be split at that position; choose a boundary inside its range")]
    NoSuchBoundary(String),
    #[error("broker {0} is not registered in this cluster; choose one from `brokers list`")]
    NoSuchBroker(String),
    #[error(
        "broker {1} did not take over bundle {0}; the bundle was released and any broker can claim it; \
         retry the request"
    )]
    NotTaken(String, String),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl From<inner::BundleError> for BundleError {
    fn from(current: inner::BundleError) -> Self {
        match current {
            inner::BundleError::NotHere(value) => Self::NotHere(value),
            inner::BundleError::Unknown(value, other) => Self::Unknown(value, other),
            inner::BundleError::NoSuchBoundary(value) => Self::NoSuchBoundary(value),
            inner::BundleError::NoSuchBroker(value) => Self::NoSuchBroker(value),
            inner::BundleError::NotTaken(value, other) => Self::NotTaken(value, other),
            inner::BundleError::Store(value) => Self::Store(value.into()),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum Denied {
    #[error("role {role:?} may not {permission}")]
    Forbidden { role: String, permission: Box<Permission> },
    /// The grants could not be read, so the request is neither allowed nor forbidden.
    #[error(transparent)]
    Unknown(#[from] StoreError),
}

impl From<inner::Denied> for Denied {
    fn from(current: inner::Denied) -> Self {
        match current {
            inner::Denied::Forbidden { role, permission } => {
                Self::Forbidden { role, permission: Box::new((*permission).into()) }
            }
            inner::Denied::Unknown(value) => Self::Unknown(value.into()),
        }
    }
}

/// The reason why a broker could not start. The message states how to fix it.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Auth(#[from] ConfigError),
    #[error("cannot write the metadata of cluster {cluster}: {source}")]
    Bootstrap { cluster: String, source: StoreError },
    #[error("cannot join cluster {cluster}: {source}")]
    Join { cluster: String, source: StoreError },
}

impl From<inner::StartError> for StartError {
    fn from(current: inner::StartError) -> Self {
        match current {
            inner::StartError::Bind(value) => Self::Bind(value),
            inner::StartError::Tls(value) => Self::Tls(value),
            inner::StartError::Auth(value) => Self::Auth(value),
            inner::StartError::Bootstrap { cluster, source } => {
                Self::Bootstrap { cluster, source: source.into() }
            }
            inner::StartError::Join { cluster, source } => Self::Join { cluster, source: source.into() },
        }
    }
}

impl From<MetadataError> for StoreError {
    fn from(error: MetadataError) -> Self {
        inner::StoreError::from(error).into()
    }
}

impl From<StoreError> for PolicyError {
    fn from(error: StoreError) -> Self {
        inner::StoreError::from(error).into()
    }
}
