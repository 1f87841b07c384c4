//! Defines when the segments of a scalable topic are split and merged. Names and defaults are Pulsar's
//! (PIP-483).

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Name of the auto-scale policy in a namespace's or topic's policy record.
pub const AUTO_SCALE: &str = "scalableTopicAutoScalePolicy";

const NUMBERS: [&str; 13] = [
    "minSegments",
    "maxSegments",
    "splitCooldownSeconds",
    "mergeCooldownSeconds",
    "mergeWindowSeconds",
    "splitMsgRateInThreshold",
    "splitBytesRateInThreshold",
    "splitMsgRateOutThreshold",
    "splitBytesRateOutThreshold",
    "mergeMsgRateInThreshold",
    "mergeBytesRateInThreshold",
    "mergeMsgRateOutThreshold",
    "mergeBytesRateOutThreshold",
];

/// Policy fields that Pulsar's tools send. They are stored but have no effect here.
const UNUSED: [&str; 3] = ["maxDagDepth", "rebucketCooldownSeconds", "splitVsRebucketMinMsgRateInThreshold"];

const MIB: u64 = 1 << 20;

/// A segment's inbound and outbound traffic, in messages and bytes per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    pub messages_in: u64,
    pub bytes_in: u64,
    pub messages_out: u64,
    pub bytes_out: u64,
}

impl Traffic {
    fn parts(self) -> [u64; 4] {
        [self.messages_in, self.bytes_in, self.messages_out, self.bytes_out]
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AutoScale {
    pub enabled: bool,
    /// Minimum number of active segments, below which none are merged. Splitting stops at `segments_max`.
    pub segments_min: usize,
    pub segments_max: usize,
    pub split_cooldown_ms: u64,
    pub merge_cooldown_ms: u64,
    /// How long both segments must have been cold before they are merged.
    pub merge_window_ms: u64,
    /// Split thresholds. A segment is hot if it exceeds any threshold that is not 0.
    pub split: Traffic,
    /// Merge thresholds. A segment is cold if it is below all of them.
    pub merge: Traffic,
}

impl Default for AutoScale {
    fn default() -> Self {
        AutoScale::new(&[])
    }
}

impl AutoScale {
    /// Builds the policy, taking each field from the first JSON value that has it, or else from the default.
    pub fn new(values: &[Option<&Value>]) -> Self {
        let find =
            |name: &str| values.iter().flatten().map(|value| &value[name]).find(|found| !found.is_null());
        let number =
            |name: &str, default| find(name).and_then(Value::as_f64).map_or(default, |n| n.ceil() as u64);
        let ms = |name: &str, default| number(name, default).saturating_mul(1_000);
        let traffic = |step: &str, [messages_in, bytes_in, messages_out, bytes_out]: [u64; 4]| Traffic {
            messages_in: number(&format!("{step}MsgRateInThreshold"), messages_in),
            bytes_in: number(&format!("{step}BytesRateInThreshold"), bytes_in),
            messages_out: number(&format!("{step}MsgRateOutThreshold"), messages_out),
            bytes_out: number(&format!("{step}BytesRateOutThreshold"), bytes_out),
        };
        AutoScale {
            enabled: find("enabled").and_then(Value::as_bool).unwrap_or(true),
            segments_min: number("minSegments", 1).max(1) as usize,
            segments_max: number("maxSegments", 64) as usize,
            split_cooldown_ms: ms("splitCooldownSeconds", 60),
            merge_cooldown_ms: ms("mergeCooldownSeconds", 300),
            merge_window_ms: ms("mergeWindowSeconds", 300),
            split: traffic("split", [10_000, 50 * MIB, 50_000, 250 * MIB]),
            merge: traffic("merge", [1_000, 5 * MIB, 5_000, 25 * MIB]),
        }
    }

    /// Returns the highest ratio of the traffic to a split threshold. A segment is hot if the result is above
    /// 1.
    pub fn heat(&self, traffic: Traffic) -> f64 {
        let parts = traffic.parts().into_iter().zip(self.split.parts()).filter(|(_, limit)| *limit > 0);
        parts.map(|(part, limit)| part as f64 / limit as f64).fold(0.0, f64::max)
    }

    pub fn is_cold(&self, traffic: Traffic) -> bool {
        traffic.parts().into_iter().zip(self.merge.parts()).all(|(part, limit)| part < limit)
    }
}

/// Returns whether the value is a valid auto-scale policy. Unknown fields are rejected, because a misspelt
/// field would silently leave its default in force.
pub(super) fn is_auto_scale(value: &Value) -> bool {
    let fits = |(name, value): (&String, &Value)| match name.as_str() {
        _ if value.is_null() => true,
        "enabled" => value.is_boolean(),
        name => NUMBERS.iter().chain(&UNUSED).any(|known| *known == name) && value.as_f64() >= Some(0.0),
    };
    let min = value["minSegments"].as_f64();
    let max = value["maxSegments"].as_f64();
    value.as_object().is_some_and(|fields| fields.iter().all(fits))
        && max.is_none_or(|max| max >= min.unwrap_or(0.0).max(1.0))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_topic_overrides_its_namespace_field_by_field() {
        let topic = json!({"maxSegments": 4, "enabled": null});
        let namespace = json!({"maxSegments": 8, "enabled": false, "splitMsgRateInThreshold": 0.5});
        let policy = AutoScale::new(&[Some(&topic), Some(&namespace)]);
        assert_eq!((policy.segments_max, policy.enabled, policy.split.messages_in), (4, false, 1));
        assert_eq!(policy.merge, AutoScale::default().merge);
    }

    #[test]
    fn unknown_fields_and_inconsistent_limits_are_rejected() {
        assert!(is_auto_scale(&json!({"enabled": true, "maxDagDepth": 3, "minSegments": null})));
        let wrong = [
            json!({"maxSegment": 4}),
            json!({"maxSegments": 0}),
            json!({"minSegments": 5, "maxSegments": 4}),
            json!({"mergeWindowSeconds": -1}),
            json!({"enabled": 1}),
            json!([]),
        ];
        assert!(wrong.iter().all(|value| !is_auto_scale(value)));
    }
}
