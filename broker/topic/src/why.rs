//! Why nothing is delivered, or published: one sentence, and the evidence for it.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// `GET …/why`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Why {
    /// Nothing stands in the way at this moment.
    pub flowing: bool,
    /// The one reason that counts: ending it makes a difference.
    pub because: String,
    /// The numbers behind it.
    pub evidence: Value,
}

/// The sentence, and whether it tells that all is well.
pub(super) struct Reason {
    pub(super) flowing: bool,
    pub(super) because: String,
}

pub(super) fn flowing(because: impl Into<String>) -> Reason {
    Reason { flowing: true, because: because.into() }
}

pub(super) fn stands(because: impl Into<String>) -> Reason {
    Reason { flowing: false, because: because.into() }
}

/// Reasons that yield to those of other partitions.
impl Why {
    pub const NO_PRODUCER: &str = "no producer is connected";
    pub const LATE: &str = "a new subscription starts at the newest message";
}
