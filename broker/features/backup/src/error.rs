//! Defines why a backup, a restore or a pruning has failed.

use magnetar_broker_log::managed_ledger::ImageError;
use magnetar_broker_log::offload::ObjectError;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_common::metadata::MetadataError;

#[derive(Clone, Debug, thiserror::Error)]
pub enum BackupError {
    /// The request cannot succeed until the operator changes something.
    #[error("{0}")]
    Refused(String),
    /// A retry may succeed.
    #[error("{0}")]
    Failed(String),
}

impl BackupError {
    pub(super) fn failed(error: impl ToString) -> Self {
        BackupError::Failed(error.to_string())
    }

    pub(super) fn about(self, subject: impl std::fmt::Display) -> Self {
        match self {
            BackupError::Refused(reason) => BackupError::Refused(format!("{subject}: {reason}")),
            BackupError::Failed(reason) => BackupError::Failed(format!("{subject}: {reason}")),
        }
    }
}

impl From<ObjectError> for BackupError {
    fn from(error: ObjectError) -> Self {
        match error {
            ObjectError::Unavailable(reason) => BackupError::Failed(reason),
            error => BackupError::Refused(error.to_string()),
        }
    }
}

impl From<ImageError> for BackupError {
    fn from(error: ImageError) -> Self {
        match error {
            ImageError::Object(error) => error.into(),
            error => BackupError::failed(error),
        }
    }
}

impl From<MetadataError> for BackupError {
    fn from(error: MetadataError) -> Self {
        BackupError::failed(error)
    }
}

impl From<StoreError> for BackupError {
    fn from(error: StoreError) -> Self {
        BackupError::failed(error)
    }
}
