//! Defines why a request fails, in terms that both of RocketMQ's protocols can express.

use magnetar_broker_cluster::calls::CallError;
use magnetar_broker_core::client::ClientError;
use magnetar_broker_metadata::access::Denied;
use magnetar_broker_metadata::namespace::{LoadError, StoreError};
use magnetar_broker_topic::TopicError;
use magnetar_broker_topic::accounts::Refused;
use magnetar_common::identity::Rejected;
use magnetar_common::metadata::MetadataError;
use magnetar_proto_rocketmq::Malformed;
use serde::{Deserialize, Serialize};

pub(crate) type Outcome<T = ()> = Result<T, Failure>;

#[derive(Clone, Debug, Serialize, Deserialize, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct Failure {
    pub(crate) kind: Kind,
    pub(crate) reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Kind {
    /// The request is wrong, or a policy does not allow it.
    Invalid,
    IllegalMessage,
    TooLarge,
    InvalidFilter,
    /// The message has been delivered again since the client received it.
    StaleReceipt,
    Unauthenticated,
    Forbidden,
    NoTopic,
    NoGroup,
    NotFound,
    Unsupported,
    /// A quota or a limit is reached.
    Full,
    /// The partition is not served where it was expected. A new lookup may help.
    Moved,
    /// The same request may succeed later.
    Unavailable,
}

impl Kind {
    pub(crate) fn because(self, reason: impl ToString) -> Failure {
        Failure { kind: self, reason: reason.to_string() }
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        let kind = match &error {
            _ if error.is_retriable() => Kind::Moved,
            ClientError::Load(
                LoadError::NotFound(_)
                | LoadError::UnknownNamespace(_)
                | LoadError::NoSuchPartition { .. }
                | LoadError::Partitioned(_),
            )
            | ClientError::Store(StoreError::NotFound(_))
            | ClientError::Topic(TopicError::NotFound) => Kind::NoTopic,
            ClientError::Topic(TopicError::SubscriptionNotFound(_)) => Kind::NoGroup,
            ClientError::Topic(TopicError::BacklogFull { .. } | TopicError::ProducerBusy { .. }) => {
                Kind::Full
            }
            ClientError::TooLarge { .. } | ClientError::Topic(TopicError::TooLarge(_)) => Kind::TooLarge,
            ClientError::SchemaRequired
            | ClientError::Load(LoadError::InvalidName(_))
            | ClientError::Store(StoreError::Invalid(_))
            | ClientError::Topic(
                TopicError::NotAllowed(_)
                | TopicError::Invalid(_)
                | TopicError::Terminated
                | TopicError::InUse(_),
            ) => Kind::Invalid,
            _ => Kind::Unavailable,
        };
        kind.because(error)
    }
}

macro_rules! through_client_error {
    ($($error:ty),*) => {$(
        impl From<$error> for Failure {
            fn from(error: $error) -> Self {
                ClientError::from(error).into()
            }
        }
    )*};
}

through_client_error!(LoadError, StoreError, TopicError);

impl From<MetadataError> for Failure {
    fn from(error: MetadataError) -> Self {
        StoreError::from(error).into()
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Here(error) => error.into(),
            other => Kind::Unavailable.because(other),
        }
    }
}

impl From<Refused> for Failure {
    fn from(refused: Refused) -> Self {
        Kind::Full.because(refused)
    }
}

impl From<Denied> for Failure {
    fn from(denied: Denied) -> Self {
        if matches!(denied, Denied::Forbidden { .. }) { Kind::Forbidden } else { Kind::Unavailable }
            .because(denied)
    }
}

impl From<Rejected> for Failure {
    fn from(rejected: Rejected) -> Self {
        if matches!(rejected, Rejected::Unavailable(_)) { Kind::Unavailable } else { Kind::Unauthenticated }
            .because(rejected)
    }
}

impl From<Malformed> for Failure {
    fn from(error: Malformed) -> Self {
        Kind::IllegalMessage.because(error)
    }
}
