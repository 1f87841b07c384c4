//! Defines the errors of the API. Each has the code that Confluent's clients expect, which begins with the HTTP status.

use std::fmt::Display;

use axum::http::StatusCode;
use magnetar_broker_metadata::access::Denied;
use magnetar_broker_metadata::namespace::StoreError;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    BadRequest = 400,
    Forbidden = 40301,
    UnknownPath = 404,
    NoSubject = 40401,
    NoVersion = 40402,
    NoSchema = 40403,
    SubjectSoftDeleted = 40404,
    SubjectNotSoftDeleted = 40405,
    VersionSoftDeleted = 40406,
    VersionNotSoftDeleted = 40407,
    NoCompatibility = 40408,
    NoMode = 40409,
    Incompatible = 40901,
    InvalidSchema = 42201,
    InvalidVersion = 42202,
    InvalidCompatibility = 42203,
    InvalidMode = 42204,
    NotPermitted = 42205,
    Referenced = 42206,
    InvalidSubject = 42208,
    TooManyRequests = 429,
    Store = 50001,
}

#[derive(Debug)]
pub(crate) struct Error {
    pub(crate) code: Code,
    pub(crate) message: String,
}

pub(crate) type Outcome<T> = Result<T, Error>;

impl Code {
    pub(crate) fn because(self, message: impl Display) -> Error {
        Error { code: self, message: message.to_string() }
    }

    pub(crate) fn status(self) -> StatusCode {
        let status = if self as u16 >= 1_000 { self as u16 / 100 } else { self as u16 };
        StatusCode::from_u16(status).expect("each code begins with a status")
    }
}

impl From<StoreError> for Error {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Invalid(_) => Code::NotPermitted.because(error),
            StoreError::NotFound(_) => Code::UnknownPath.because(error),
            _ => Code::Store.because(error),
        }
    }
}

impl From<Denied> for Error {
    fn from(denied: Denied) -> Self {
        match denied {
            Denied::Forbidden { .. } => Code::Forbidden.because(denied),
            Denied::Unknown(error) => error.into(),
        }
    }
}
