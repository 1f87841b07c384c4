//! Defines the report in which the controller explains the size of each pool.
//!
//! The controller writes it and the admin API reads it. Nothing is decided by it, so backups leave it out.

use magnetar_common::metadata::{Expect, MetadataError, SharedMetadata};
use magnetar_common::pools::PoolName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

const KEY: &str = "/magnetar/sizing";
/// Maximum number of decisions that the report keeps.
pub const DECISIONS_MAX: usize = 50;
/// A running controller rewrites its report at least this often.
pub const REFRESH_MS: u64 = 60_000;

/// The controller's view of the pools, and its latest decisions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "SizingReport")]
pub struct Report {
    /// The time of the report, in ms since the Unix epoch.
    pub updated_ms: u64,
    pub groups: Vec<GroupReport>,
    /// The latest changes, with the oldest first.
    pub decisions: Vec<Decision>,
}

/// The state of the brokers or the bookies of one pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "SizingGroup")]
pub struct GroupReport {
    pub pool: PoolName,
    /// Either `brokers` or `bookies`.
    pub layer: String,
    pub servers: usize,
    pub min: usize,
    pub max: usize,
    /// Whether the group needs more than its limits allow.
    pub is_short: bool,
    /// A sentence that gives the state of the group, and the reason for it.
    pub explanation: String,
}

/// A change that the controller has made.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "SizingDecision")]
pub struct Decision {
    /// The time of the change, in ms since the Unix epoch.
    pub time_ms: u64,
    pub pool: PoolName,
    /// Either `brokers` or `bookies`.
    pub layer: String,
    /// The change and its reason.
    pub explanation: String,
}

impl Report {
    /// Returns `None` if no controller has ever run in this cluster.
    pub async fn read(store: &SharedMetadata) -> Result<Option<Report>, MetadataError> {
        let Some(stored) = store.get(KEY).await? else { return Ok(None) };
        serde_json::from_slice(&stored.bytes).map(Some).map_err(|error| {
            MetadataError::Refused(format!("the controller's report cannot be decoded: {error}"))
        })
    }

    pub async fn write(&self, store: &SharedMetadata) -> Result<(), MetadataError> {
        let bytes = serde_json::to_vec(self).map_err(|error| MetadataError::Refused(error.to_string()))?;
        store.put(KEY, bytes.into(), Expect::Any).await.map(drop)
    }

    /// Returns whether the controller has missed several updates, and so has probably stopped.
    pub fn is_stale(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.updated_ms) > 3 * REFRESH_MS
    }
}
