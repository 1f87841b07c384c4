//! Defines the error that makes a replication link start again.

use std::fmt::Display;

/// Maximum number of characters of a reason, which may quote the remote cluster.
const REASON_CHARS_MAX: usize = 500;

/// The reason why a link must start again.
pub(super) struct Stall(pub(super) String);

impl<E: std::error::Error> From<E> for Stall {
    fn from(error: E) -> Self {
        stall(error)
    }
}

pub(super) fn stall(reason: impl Display) -> Stall {
    Stall(
        reason
            .to_string()
            .chars()
            .filter(|character| !character.is_control())
            .take(REASON_CHARS_MAX)
            .collect(),
    )
}
