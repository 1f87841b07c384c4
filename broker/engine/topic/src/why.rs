//! Defines the diagnosis of why a topic delivers or stores no messages: one sentence and the evidence for it.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The response to `GET …/why`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Why {
    /// Whether nothing currently blocks delivery or publishing.
    pub flowing: bool,
    /// The main reason, chosen so that removing it would make a difference.
    pub because: String,
    /// The figures that support the reason.
    pub evidence: Value,
}

/// A one-sentence diagnosis, and whether it means that messages are flowing.
pub(super) struct Reason {
    pub(super) flowing: bool,
    pub(super) because: String,
}

pub(super) fn flowing(because: impl Into<String>) -> Reason {
    Reason { flowing: true, because: because.into() }
}

pub(super) fn stalled(because: impl Into<String>) -> Reason {
    Reason { flowing: false, because: because.into() }
}

/// Reasons that have the lowest priority when the diagnoses of several partitions are merged.
impl Why {
    pub const NO_PRODUCER: &str = "no producer is connected";
    pub const PAUSED: &str = "delivery is paused; `magnetar admin readers resume` continues it";
    pub const LATE: &str = "a new subscription starts at the newest message";
}
