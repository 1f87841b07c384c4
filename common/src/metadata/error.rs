//! Defines the error type of metadata operations.

/// An error from a metadata operation. Each variant calls for a different reaction.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MetadataError {
    /// An expectation did not hold. The caller should read the key again before deciding what to write.
    #[error("{key} was modified concurrently; read it again and retry")]
    Conflict {
        /// The first key whose expectation failed.
        key: String,
    },
    /// The key to delete does not exist.
    #[error("{key} does not exist")]
    NotFound {
        /// The key that does not exist.
        key: String,
    },
    /// The lease has ended. The caller must grant a new lease and recreate its ephemeral keys.
    #[error("the metadata lease has ended")]
    LeaseLost,
    /// The key is not a valid path. It must start with '/' and have no empty component.
    #[error("{0:?} is not a metadata key: it must be a path like /a/b")]
    InvalidKey(String),
    /// The store is unreachable or cannot write. A write may or may not have been applied.
    #[error("the metadata store is unavailable: {0}")]
    Unavailable(String),
    /// The store rejected the request permanently, for example because a permission is missing or the request
    /// is too large. Nothing was written.
    #[error("the metadata store rejected the request: {0}")]
    Refused(String),
    /// The store returned a record or response that cannot be decoded.
    #[error("the metadata store is damaged: {0}")]
    Corrupt(String),
}
