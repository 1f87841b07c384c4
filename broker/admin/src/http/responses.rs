//! Defines the results of the handlers that return anything but one serialised value. Their types tell
//! [`crate::openapi`] what the response contains.

use std::marker::PhantomData;

use axum::Json;
use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, NoContent, Response};
use bytes::Bytes;
use magnetar_broker_cluster::calls::Gathered;
use magnetar_broker_maintenance::deletion::Deletion;
use serde::Serialize;

/// JSON that has the form of `T`, but was assembled from parts or encoded earlier. The compiler cannot check that, so
/// `tests/system/journeys/tools/test_openapi.py` does.
pub(crate) struct JsonOf<T>(Response, PhantomData<fn() -> T>);

impl<T> JsonOf<T> {
    pub(crate) fn new(value: impl Serialize) -> Self {
        JsonOf(Json(value).into_response(), PhantomData)
    }

    pub(crate) fn encoded(json: Bytes) -> Self {
        JsonOf(([(header::CONTENT_TYPE, "application/json")], json).into_response(), PhantomData)
    }
}

impl<T> IntoResponse for JsonOf<T> {
    fn into_response(self) -> Response {
        self.0
    }
}

/// The value of a setting, or status 204 if it is not set.
pub(crate) struct OrNoContent<T>(pub(crate) Option<T>);

impl<T: IntoResponse> IntoResponse for OrNoContent<T> {
    fn into_response(self) -> Response {
        match self.0 {
            Some(value) => value.into_response(),
            None => NoContent.into_response(),
        }
    }
}

/// Status 204 for a deletion that has finished, and 202 for one that continues in the background.
pub(crate) struct DeletedOrAccepted(pub(crate) Deletion);

impl IntoResponse for DeletedOrAccepted {
    fn into_response(self) -> Response {
        match self.0 {
            Deletion::Finished => NoContent.into_response(),
            Deletion::InBackground => StatusCode::ACCEPTED.into_response(),
        }
    }
}

/// The response header that is present if the answer lacks the part of a broker or a partition.
pub const PARTIAL: &str = "x-magnetar-partial";

/// An answer that was collected from several brokers. Its body names the parts that are missing.
pub(crate) struct Collected<T> {
    pub(crate) is_partial: bool,
    pub(crate) body: T,
}

impl<T: Serialize> IntoResponse for Collected<T> {
    fn into_response(self) -> Response {
        (self.is_partial.then_some([(PARTIAL, "true")]), Json(self.body)).into_response()
    }
}

impl<T> From<Gathered<T>> for Collected<Gathered<T>> {
    fn from(body: Gathered<T>) -> Self {
        Collected { is_partial: !body.unreachable.is_empty(), body }
    }
}

/// The result of a request that only one broker can serve.
pub(crate) enum Served<T> {
    Here(T),
    /// The redirect to that broker.
    Elsewhere(Response),
}

impl<T: IntoResponse> IntoResponse for Served<T> {
    fn into_response(self) -> Response {
        match self {
            Served::Here(value) => value.into_response(),
            Served::Elsewhere(redirect) => redirect,
        }
    }
}

/// A stream with one JSON value on each line.
pub(crate) struct JsonLines(pub(crate) Body);

impl JsonLines {
    pub(crate) const MEDIA_TYPE: &str = "application/x-ndjson";
}

impl IntoResponse for JsonLines {
    fn into_response(self) -> Response {
        ([(header::CONTENT_TYPE, Self::MEDIA_TYPE)], self.0).into_response()
    }
}

/// The payload of an entry, with its metadata in the headers.
pub(crate) struct Payload(pub(crate) Response);

impl IntoResponse for Payload {
    fn into_response(self) -> Response {
        self.0
    }
}

/// Metrics in the text format of OpenMetrics.
pub(crate) struct MetricsText(pub(crate) Response);

impl IntoResponse for MetricsText {
    fn into_response(self) -> Response {
        self.0
    }
}
