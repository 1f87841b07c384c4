//! Parses rate limits, in messages and bytes per period.

use std::time::Duration;

use serde_json::Value;

/// Maximum rate period, which is the largest value that Pulsar's records can hold. A longer period would
/// overflow time calculations.
const PERIOD_SECONDS_MAX: u64 = i32::MAX as u64;

/// A limit on messages and bytes per period. `None` means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rate {
    pub messages: Option<u64>,
    pub bytes: Option<u64>,
    pub period: Duration,
}

impl Rate {
    pub(super) fn of_publishing(policy: &Value) -> Rate {
        Rate::new(policy, "publishThrottlingRateInMsg", "publishThrottlingRateInByte")
    }

    pub(super) fn of_dispatch(policy: &Value) -> Rate {
        Rate::new(policy, "dispatchThrottlingRateInMsg", "dispatchThrottlingRateInByte")
    }

    /// Parses the subscribe rate limit of one consumer. Each subscribe request counts as one message.
    pub(super) fn of_subscribing(policy: &Value) -> Rate {
        Rate::new(policy, "subscribeThrottlingRatePerConsumer", "")
    }

    pub(super) fn new(policy: &Value, messages: &str, bytes: &str) -> Rate {
        // The values -1 and 0 mean unlimited.
        let limit = |name: &str| policy.get(name).and_then(Value::as_u64).filter(|limit| *limit > 0);
        let seconds = policy.get("ratePeriodInSecond").and_then(Value::as_u64).unwrap_or(1);
        let rate = Rate {
            messages: limit(messages),
            bytes: limit(bytes),
            period: Duration::from_secs(seconds.clamp(1, PERIOD_SECONDS_MAX)),
        };
        if rate.is_limited() { rate } else { Rate::default() }
    }

    /// Returns this rate scaled by the fraction `part`. Each limit stays at least 1.
    pub(crate) fn part(&self, part: f64) -> Rate {
        let of = |limit: u64| ((limit as f64 * part).round() as u64).max(1);
        Rate { messages: self.messages.map(of), bytes: self.bytes.map(of), period: self.period }
    }

    pub fn is_limited(&self) -> bool {
        self.messages.is_some() || self.bytes.is_some()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_is_not_positive_is_no_limit() {
        let none = json!({"publishThrottlingRateInMsg": -1, "publishThrottlingRateInByte": 0});
        assert_eq!(Rate::of_publishing(&none), Rate::default());
        let some = json!({"dispatchThrottlingRateInMsg": 5, "dispatchThrottlingRateInByte": -1, "ratePeriodInSecond": 2});
        let expected = Rate { messages: Some(5), bytes: None, period: Duration::from_secs(2) };
        assert_eq!(Rate::of_dispatch(&some), expected);
    }
}
