//! Errors of the admin API: a status code and `{"reason": …}`, as Pulsar's tools expect.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use magnetar_broker_core::access::Denied;
use magnetar_broker_core::client::ClientError;
use magnetar_broker_core::namespace::{LoadError, StoreError};
use magnetar_broker_core::service::partitions::ChangeError;
use magnetar_broker_core::service::peers::{PeerAnswer, Unreachable};
use magnetar_broker_core::service::{ListError, TooManySearches};
use magnetar_broker_core::session::Ended;
use magnetar_broker_topic::TopicError;
use magnetar_common::identity::Rejected;
use magnetar_common::topic_name::InvalidName;
use serde_json::json;

/// A refused or failed call. The reason says what to do next. Layers find it among the extensions of its response.
#[derive(Clone, Debug)]
pub(crate) struct AdminError {
    status: StatusCode,
    reason: String,
}

impl std::fmt::Display for AdminError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.reason)
    }
}

/// The result of every handler.
pub(crate) type AdminResult<T> = Result<T, AdminError>;

impl AdminError {
    /// 404: what the path names does not exist.
    pub(super) fn not_found(what: impl std::fmt::Display) -> Self {
        Self::new(StatusCode::NOT_FOUND, format!("{what} does not exist"))
    }

    /// 409: it exists already, or something still depends on it.
    pub(super) fn conflict(reason: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, reason)
    }

    /// 412: a name or the state of things forbids it.
    pub(super) fn precondition(reason: impl Into<String>) -> Self {
        Self::new(StatusCode::PRECONDITION_FAILED, reason)
    }

    /// 400: the body cannot be used.
    pub(super) fn bad_request(reason: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, reason)
    }

    /// 500: a damaged record, or a bug.
    pub(super) fn internal(error: impl std::fmt::Display) -> Self {
        Self::failed(StatusCode::INTERNAL_SERVER_ERROR, error)
    }

    /// Logged here: the caller of the API is the only one above.
    fn failed(status: StatusCode, error: impl std::fmt::Display) -> Self {
        tracing::warn!(%error, "admin call failed");
        Self::new(status, error.to_string())
    }

    /// Adds what to do.
    pub(super) fn with_hint(self, hint: impl std::fmt::Display) -> Self {
        Self::new(self.status, format!("{}; {hint}", self.reason))
    }

    pub(super) fn is_not_found(&self) -> bool {
        self.status == StatusCode::NOT_FOUND
    }

    /// A topic moves, or a broker or a bookie is away or busy: the same call may work soon.
    pub(super) fn is_transient(&self) -> bool {
        matches!(
            self.status,
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::BAD_GATEWAY | StatusCode::TOO_MANY_REQUESTS
        )
    }

    pub(super) fn new(status: StatusCode, reason: impl Into<String>) -> Self {
        Self { status, reason: reason.into() }
    }
}

/// 501: a part of Pulsar that Magnetar does not have.
pub(super) fn not_part(what: &str) -> AdminError {
    AdminError::new(
        StatusCode::NOT_IMPLEMENTED,
        format!("{what} is not part of Magnetar; nothing was changed"),
    )
}

impl From<PeerAnswer> for AdminError {
    /// The refusal of another broker, passed on.
    fn from(answer: PeerAnswer) -> Self {
        let status = StatusCode::from_u16(answer.status).unwrap_or(StatusCode::BAD_GATEWAY);
        let said: Option<serde_json::Value> = serde_json::from_slice(&answer.body).ok();
        let reason = said.as_ref().and_then(|said| said["reason"].as_str()).map(str::to_owned);
        Self::new(status, reason.unwrap_or_else(|| String::from_utf8_lossy(&answer.body).into_owned()))
    }
}

impl From<ChangeError> for AdminError {
    fn from(error: ChangeError) -> Self {
        match error {
            ChangeError::Here(error) => error.into(),
            ChangeError::Unreachable(error) => error.into(),
            ChangeError::Refused(answer) => answer.into(),
            ChangeError::Stats(_) => Self::internal(error),
        }
    }
}

impl From<Unreachable> for AdminError {
    fn from(error: Unreachable) -> Self {
        Self::new(StatusCode::BAD_GATEWAY, error.to_string())
    }
}

impl From<Rejected> for AdminError {
    fn from(error: Rejected) -> Self {
        let status = match error {
            Rejected::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            Rejected::Missing(_) | Rejected::Invalid(_) => StatusCode::UNAUTHORIZED,
        };
        Self::new(status, error.to_string())
    }
}

impl From<Denied> for AdminError {
    fn from(error: Denied) -> Self {
        match error {
            Denied::Forbidden { .. } => Self::new(StatusCode::FORBIDDEN, error.to_string()),
            Denied::Unknown(error) => error.into(),
        }
    }
}

impl From<Ended> for AdminError {
    fn from(ended: Ended) -> Self {
        match ended {
            Ended::Expired => Self::new(StatusCode::UNAUTHORIZED, ended.to_string()),
            Ended::Rejected(rejected) => rejected.into(),
            Ended::Revoked(denied) => denied.into(),
        }
    }
}

impl From<ListError> for AdminError {
    fn from(error: ListError) -> Self {
        match error {
            ListError::Busy => Self::new(StatusCode::TOO_MANY_REQUESTS, error.to_string()),
            ListError::Store(error) => error.into(),
        }
    }
}

impl From<TooManySearches> for AdminError {
    fn from(error: TooManySearches) -> Self {
        Self::new(StatusCode::TOO_MANY_REQUESTS, error.to_string())
    }
}

impl From<InvalidName> for AdminError {
    fn from(error: InvalidName) -> Self {
        Self::precondition(error.to_string())
    }
}

impl From<StoreError> for AdminError {
    fn from(error: StoreError) -> Self {
        match &error {
            StoreError::NotFound(_) => Self::new(StatusCode::NOT_FOUND, error.to_string()),
            StoreError::Schema(refusal) if refusal.is_invalid() => {
                Self::new(StatusCode::UNPROCESSABLE_ENTITY, error.to_string())
            }
            StoreError::Exists(_)
            | StoreError::NotEmpty(_)
            | StoreError::Schema(_)
            | StoreError::Contended(_) => Self::conflict(error.to_string()),
            StoreError::Invalid(_) => Self::precondition(error.to_string()),
            StoreError::Corrupt { .. } => Self::internal(error),
            StoreError::Unplaced(_) => Self::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
            StoreError::Metadata(_) => Self::failed(StatusCode::SERVICE_UNAVAILABLE, error),
        }
    }
}

impl From<LoadError> for AdminError {
    fn from(error: LoadError) -> Self {
        let status = match error {
            LoadError::InvalidName(error) => return error.into(),
            LoadError::Store(error) => return error.into(),
            LoadError::Topic(error) => return error.into(),
            LoadError::NotFound(topic) => return Self::not_found(format!("topic {topic}")),
            LoadError::UnknownNamespace(_) | LoadError::NoSuchPartition { .. } => StatusCode::NOT_FOUND,
            LoadError::Partitioned(topic) => {
                let reason = format!(
                    "topic {topic} is partitioned; name one partition, as in {}",
                    topic.with_partition(0).local()
                );
                return Self::new(StatusCode::METHOD_NOT_ALLOWED, reason);
            }
            LoadError::ShuttingDown | LoadError::NotServed(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, error.to_string())
    }
}

impl From<ClientError> for AdminError {
    fn from(error: ClientError) -> Self {
        let status = match error {
            ClientError::Load(error) => return error.into(),
            ClientError::Store(error) => return error.into(),
            ClientError::Topic(TopicError::NotAllowed(_)) | ClientError::TooLarge { .. } => {
                StatusCode::PRECONDITION_FAILED
            }
            ClientError::Topic(error) => return error.into(),
            ClientError::SchemaRequired | ClientError::UnknownSchema => StatusCode::CONFLICT,
            ClientError::Unreachable { .. } => StatusCode::BAD_GATEWAY,
            ClientError::Detached | ClientError::Timeout(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, error.to_string())
    }
}

impl From<TopicError> for AdminError {
    fn from(error: TopicError) -> Self {
        let status = match &error {
            TopicError::NotFound | TopicError::SubscriptionNotFound(_) | TopicError::ConsumerNotFound => {
                StatusCode::NOT_FOUND
            }
            TopicError::Exists(_) => StatusCode::CONFLICT,
            TopicError::InUse(_)
            | TopicError::Invalid(_)
            | TopicError::Sequence(_)
            | TopicError::ProducerBusy { .. }
            | TopicError::ProducerFenced(_)
            | TopicError::ConsumerBusy { .. }
            | TopicError::BacklogFull { .. }
            | TopicError::ConsumerAssign(_) => StatusCode::PRECONDITION_FAILED,
            TopicError::NotAllowed(_) | TopicError::Terminated => StatusCode::METHOD_NOT_ALLOWED,
            TopicError::NotReady(_) => StatusCode::SERVICE_UNAVAILABLE,
            TopicError::Persistence(_) | TopicError::Metadata(_) => {
                return Self::failed(StatusCode::SERVICE_UNAVAILABLE, error);
            }
        };
        Self::new(status, error.to_string())
    }
}

impl IntoResponse for AdminError {
    fn into_response(self) -> Response {
        let challenge =
            (self.status == StatusCode::UNAUTHORIZED).then_some([(header::WWW_AUTHENTICATE, "Bearer")]);
        (self.status, challenge, Extension(self.clone()), Json(json!({ "reason": self.reason })))
            .into_response()
    }
}
