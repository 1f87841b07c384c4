//! The load of a bundle as one number.

use serde::{Deserialize, Serialize};

use super::record::BundleStats;

/// What an unused bundle costs: so bundles without load spread too.
pub const BUNDLE_LOAD: f64 = 1.0;
/// Messages a second, in and out, that count as much as an unused bundle.
const MESSAGES: f64 = 1_000.0;
/// Bytes a second.
const BYTES: f64 = 1_048_576.0;
/// Topics in memory.
const TOPICS: f64 = 100.0;

/// The messages a second that make a bundle of this load, if it has nothing else. For loads that are no less than a bundle's.
pub fn rate_of(load: f64) -> f64 {
    (load - BUNDLE_LOAD) * MESSAGES
}

/// The load that an operator expects of a bundle, in Pulsar's JSON.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ResourceQuota {
    pub msg_rate_in: f64,
    pub msg_rate_out: f64,
    /// Bytes a second.
    pub bandwidth_in: f64,
    pub bandwidth_out: f64,
    /// Not counted here: topics take memory by their number.
    pub memory: f64,
    pub dynamic: bool,
}

impl ResourceQuota {
    pub fn is_valid(&self) -> bool {
        let parts = [self.msg_rate_in, self.msg_rate_out, self.bandwidth_in, self.bandwidth_out, self.memory];
        parts.iter().all(|part| part.is_finite() && *part >= 0.0)
    }

    pub fn load(&self) -> f64 {
        bundle_load(&BundleStats {
            msg_rate_in: self.msg_rate_in,
            msg_rate_out: self.msg_rate_out,
            msg_throughput_in: self.bandwidth_in,
            msg_throughput_out: self.bandwidth_out,
            ..BundleStats::default()
        })
    }
}

/// Never below [`BUNDLE_LOAD`], and finite whatever a report says.
pub fn bundle_load(stats: &BundleStats) -> f64 {
    let part = |value: f64, unit: f64| if value.is_finite() { value.max(0.0) / unit } else { 0.0 };
    BUNDLE_LOAD
        + part(stats.msg_rate_in + stats.msg_rate_out, MESSAGES)
        + part(stats.msg_throughput_in + stats.msg_throughput_out, BYTES)
        + part(stats.topics as f64, TOPICS)
}
