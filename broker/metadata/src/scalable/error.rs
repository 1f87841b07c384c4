//! Defines the errors of scalable topics' layouts and records.

use super::layout::{BUCKETS_MAX, INITIAL_SEGMENTS_MAX, SEGMENTS_MAX};
use super::record::TEXT_BYTES_MAX;

/// The reason why a requested layout or layout change is not allowed. The messages are shown to operators.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LayoutError {
    #[error("a scalable topic must be created with 1 to {INITIAL_SEGMENTS_MAX} segments, not {0}")]
    InvalidSegmentCount(u32),
    /// The segment is sealed, or an earlier step of the same change would seal it.
    #[error("segment {0} is sealed or is named twice; choose distinct active segments")]
    Sealed(u64),
    #[error("there is no segment {0}; choose an active segment")]
    UnknownSegment(u64),
    #[error("a segment must have 1 to {BUCKETS_MAX} buckets")]
    InvalidBucketCount,
    #[error("segment {0} covers only one key hash and cannot be split")]
    TooNarrow(u64),
    #[error("segments {0} and {1} are not adjacent; only adjacent segments can be merged")]
    NotAdjacent(u64, u64),
    #[error("a topic with more than {INITIAL_SEGMENTS_MAX} partitions cannot be migrated")]
    TooManyPartitions,
    /// The change would exceed the segment limit. It may succeed after sealed segments have been removed.
    #[error(
        "the topic has {segments} of at most {SEGMENTS_MAX} segments; sealed segments are removed once they \
         are consumed and past the topic's retention"
    )]
    TooManySegments { segments: usize },
}

/// An invariant that a layout violates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CorruptLayout {
    #[error("the layout's segments are invalid or out of order")]
    InvalidSegments,
    #[error("the layout's active segments do not cover each key exactly once")]
    InvalidCoverage,
}

/// The reason why a scalable topic's stored record cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("the record has format version {0}; serve the topic with the newer release that wrote it")]
    UnsupportedFormat(u32),
    #[error(transparent)]
    Layout(#[from] CorruptLayout),
}

/// The error for properties and subscriptions that do not fit in a scalable topic's record.
#[derive(Debug, thiserror::Error)]
#[error(
    "a scalable topic's properties and subscription names may take at most {} KiB; delete some",
    TEXT_BYTES_MAX >> 10
)]
pub struct RecordTooLarge;
