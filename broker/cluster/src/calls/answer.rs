//! Defines the result of a call to another broker, which keeps "does not exist" apart from "could not find out".

use magnetar_broker_metadata::namespace::{LoadError, StoreError};
use magnetar_broker_topic::TopicError;

use super::http::{PeerAnswer, Unreachable};

/// The result of a call. It offers no way to take an unknown result for an absent one.
#[derive(Debug)]
#[must_use]
pub enum Answer<T, E = CallError> {
    Present(T),
    /// The owner has confirmed that the topic or the subscription does not exist.
    Absent(E),
    /// The owner has rejected the call, and would do so again.
    Refused(E),
    /// The call has failed, and may have taken effect.
    Unknown(E),
}

/// The meaning of an error for the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Absent,
    Refused,
    /// The broker does not serve the topic at the moment, so a new lookup may help.
    Moved,
    Unknown,
}

/// An error of the work that a call does at the owner.
pub trait Failure: From<CallError> {
    fn verdict(&self) -> Verdict;
}

/// The reason why work on this or on another broker did not complete.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error(transparent)]
    Here(#[from] LoadError),
    #[error(transparent)]
    Unreachable(#[from] Unreachable),
    #[error("another broker responded with status {}: {}", .0.status, String::from_utf8_lossy(&.0.body))]
    Refused(PeerAnswer),
    #[error("could not decode another broker's response: {0}")]
    Undecodable(#[from] serde_json::Error),
}

impl<T, E> Answer<T, E> {
    /// Treats a missing topic or subscription as an error.
    pub fn required(self) -> Result<T, E> {
        match self {
            Answer::Present(value) => Ok(value),
            Answer::Absent(error) | Answer::Refused(error) | Answer::Unknown(error) => Err(error),
        }
    }

    /// Returns `None` only if the owner has confirmed the absence.
    pub fn optional(self) -> Result<Option<T>, E> {
        match self {
            Answer::Absent(_) => Ok(None),
            other => other.required().map(Some),
        }
    }
}

impl<T, E: Failure> From<Result<T, E>> for Answer<T, E> {
    fn from(outcome: Result<T, E>) -> Self {
        match outcome {
            Ok(value) => Answer::Present(value),
            Err(error) => match error.verdict() {
                Verdict::Absent => Answer::Absent(error),
                Verdict::Refused => Answer::Refused(error),
                Verdict::Moved | Verdict::Unknown => Answer::Unknown(error),
            },
        }
    }
}

impl Verdict {
    pub fn of_status(status: u16) -> Verdict {
        match status {
            404 => Verdict::Absent,
            503 => Verdict::Moved,
            408 | 429 => Verdict::Unknown,
            400..500 => Verdict::Refused,
            _ => Verdict::Unknown,
        }
    }
}

impl Failure for CallError {
    fn verdict(&self) -> Verdict {
        match self {
            CallError::Here(LoadError::NotFound(_)) => Verdict::Absent,
            CallError::Here(
                LoadError::NotServed(_)
                | LoadError::ShuttingDown
                | LoadError::Store(StoreError::Unplaced(_))
                | LoadError::Topic(TopicError::NotReady(_)),
            ) => Verdict::Moved,
            CallError::Here(
                LoadError::Partitioned(_)
                | LoadError::Topic(TopicError::InUse(_) | TopicError::NotAllowed(_) | TopicError::Invalid(_)),
            ) => Verdict::Refused,
            CallError::Refused(answer) => Verdict::of_status(answer.status),
            CallError::Unreachable(_) if self.has_broker_ended() => Verdict::Moved,
            CallError::Here(_) | CallError::Unreachable(_) | CallError::Undecodable(_) => Verdict::Unknown,
        }
    }
}

impl CallError {
    /// Returns whether the topic does not exist, here or according to another broker.
    pub fn is_not_found(&self) -> bool {
        self.verdict() == Verdict::Absent
    }

    /// Returns the status of the other broker's response, if there was one.
    pub fn status(&self) -> Option<u16> {
        if let CallError::Refused(answer) = self { Some(answer.status) } else { None }
    }

    /// Returns whether the response is the one of a release that lacks the route.
    pub fn may_lack_route(&self) -> bool {
        matches!(self.status(), Some(404 | 405))
    }

    /// Returns whether nothing listens at the broker's address. Its process has then ended, and is not only paused or cut off.
    pub fn has_broker_ended(&self) -> bool {
        matches!(self, CallError::Unreachable(error) if error.has_ended)
    }

    /// Returns whether the other broker has received the call, or would reject any call because of its TLS settings.
    pub fn is_from_live_broker(&self) -> bool {
        !matches!(self, CallError::Unreachable(error) if !error.is_tls_mismatch)
    }

    /// Returns the error for work that this broker cannot do now.
    pub fn unavailable(reason: impl ToString) -> Self {
        TopicError::NotReady(reason.to_string()).into()
    }
}

impl From<StoreError> for CallError {
    fn from(error: StoreError) -> Self {
        CallError::Here(error.into())
    }
}

impl From<TopicError> for CallError {
    fn from(error: TopicError) -> Self {
        CallError::Here(error.into())
    }
}
