//! Defines the error of an embedded store whose file was deleted or replaced.

use std::path::PathBuf;

/// The error for a metadata file or directory that was deleted, unmounted or replaced. The store stops,
/// because further writes would be lost when the process exits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the metadata file {} {what}; restore the file or remount its disk, then restart", path.display()
)]
pub struct MetadataLost {
    pub(super) path: PathBuf,
    pub(super) what: &'static str,
}
