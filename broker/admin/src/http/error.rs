//! Defines the errors of the admin API. Each becomes a status code and `{"reason": …}`, as Pulsar's tools
//! expect.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use magnetar_broker_cluster::calls::http::{PeerAnswer, Unreachable};
use magnetar_broker_cluster::calls::{CallError, Failure, Verdict};
use magnetar_broker_core::client::ClientError;
use magnetar_broker_core::searches::TooManySearches;
use magnetar_broker_core::service::inspection::InspectionError;
use magnetar_broker_core::session::Ended;
use magnetar_broker_metadata::access::Denied;
use magnetar_broker_metadata::access::users::UserError;
use magnetar_broker_metadata::listings::ListError;
use magnetar_broker_metadata::namespace::{LoadError, StoreError};
use magnetar_broker_topic::TopicError;
use magnetar_common::identity::Rejected;
use magnetar_common::identity::sign_on::SignOnError;
use magnetar_common::topic_name::InvalidName;
use serde_json::json;

use crate::browse::{EditError, QueryError};

/// The error of a rejected or failed admin request. The reason should say what to do next. Middleware can
/// read the error from the response's extensions.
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
    /// Returns a 404 error with the reason "`what` does not exist".
    pub(crate) fn not_found(what: impl std::fmt::Display) -> Self {
        Self::new(StatusCode::NOT_FOUND, format!("{what} does not exist"))
    }

    /// Returns a 409 error: the resource already exists, or something still depends on it.
    pub(crate) fn conflict(reason: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, reason)
    }

    /// Returns a 412 error: a name is invalid, or the current state forbids the operation.
    pub(crate) fn precondition(reason: impl Into<String>) -> Self {
        Self::new(StatusCode::PRECONDITION_FAILED, reason)
    }

    /// Returns a 400 error: the request's body, query or path is invalid.
    pub(crate) fn bad_request(reason: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, reason)
    }

    /// Logs and returns a 500 error, for a corrupt record or a bug.
    pub(crate) fn internal(error: impl std::fmt::Display) -> Self {
        Self::failed(StatusCode::INTERNAL_SERVER_ERROR, error)
    }

    /// Logs a server-side failure and returns it as an error. It is logged here because no other layer
    /// handles it before the client.
    fn failed(status: StatusCode, error: impl std::fmt::Display) -> Self {
        tracing::warn!(%error, "admin request failed; returning the error to the caller");
        Self::new(status, error.to_string())
    }

    /// Appends a hint about what to do next to the reason.
    pub(crate) fn with_hint(self, hint: impl std::fmt::Display) -> Self {
        Self::new(self.status, format!("{}; {hint}", self.reason))
    }

    pub(crate) fn is_not_found(&self) -> bool {
        self.status == StatusCode::NOT_FOUND
    }

    /// Returns whether a retry may succeed soon, because a topic is moving or a broker or bookie is
    /// unavailable or busy.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(
            self.status,
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::BAD_GATEWAY | StatusCode::TOO_MANY_REQUESTS
        )
    }

    pub(crate) fn new(status: StatusCode, reason: impl Into<String>) -> Self {
        Self { status, reason: reason.into() }
    }
}

/// Returns a 501 error for a Pulsar feature that Magnetar does not implement.
pub(crate) fn not_implemented(what: &str) -> AdminError {
    AdminError::new(
        StatusCode::NOT_IMPLEMENTED,
        format!("{what} is not part of Magnetar; nothing was changed"),
    )
}

impl From<PeerAnswer> for AdminError {
    /// Converts another broker's error response, keeping its status and reason.
    fn from(response: PeerAnswer) -> Self {
        let status = StatusCode::from_u16(response.status).unwrap_or(StatusCode::BAD_GATEWAY);
        let body: Option<serde_json::Value> = serde_json::from_slice(&response.body).ok();
        let reason = body.as_ref().and_then(|body| body["reason"].as_str()).map(str::to_owned);
        Self::new(status, reason.unwrap_or_else(|| String::from_utf8_lossy(&response.body).into_owned()))
    }
}

impl Failure for AdminError {
    fn verdict(&self) -> Verdict {
        Verdict::of_status(self.status.as_u16())
    }
}

impl From<CallError> for AdminError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Here(error) => error.into(),
            CallError::Unreachable(error) => error.into(),
            CallError::Refused(response) => response.into(),
            CallError::Undecodable(_) => Self::internal(error),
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

impl From<UserError> for AdminError {
    fn from(error: UserError) -> Self {
        match error {
            UserError::Forbidden(reason) => Self::new(StatusCode::FORBIDDEN, reason),
            UserError::Store(error) => error.into(),
        }
    }
}

impl From<SignOnError> for AdminError {
    fn from(error: SignOnError) -> Self {
        let status = match error {
            SignOnError::Refused(_) => StatusCode::UNAUTHORIZED,
            SignOnError::Unavailable(_) => StatusCode::BAD_GATEWAY,
        };
        Self::new(status, error.to_string())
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

impl From<InspectionError> for AdminError {
    fn from(error: InspectionError) -> Self {
        match error {
            InspectionError::Refused(reason) => Self::precondition(reason),
            InspectionError::Unavailable(reason) => Self::new(StatusCode::SERVICE_UNAVAILABLE, reason),
            InspectionError::Store(error) => error.into(),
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

impl From<QueryError> for AdminError {
    fn from(error: QueryError) -> Self {
        Self::bad_request(error.to_string())
    }
}

impl From<EditError> for AdminError {
    fn from(error: EditError) -> Self {
        Self::precondition(error.to_string())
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
            ClientError::Topic(TopicError::NotAllowed(_) | TopicError::TooLarge(_))
            | ClientError::TooLarge { .. } => StatusCode::PRECONDITION_FAILED,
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
            TopicError::NotAllowed(_) | TopicError::TooLarge(_) | TopicError::Terminated => {
                StatusCode::METHOD_NOT_ALLOWED
            }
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
