//! Reads the keys of a policy that stand for the settings of ActiveMQ's destinations. No IO.

use serde_json::Value;

use super::arguments::Arguments;
use crate::definition::Settings;

/// Release 0.3.0 stores and ignores a key with this prefix, so the policy can be set before an upgrade.
pub(super) const PRIORITIZED: &str = "queue-prioritized-messages";
const PRIORITY_MAX: u8 = 9;

/// The settings that a policy gives to the queues and durable subscribers of JMS.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JmsPolicy {
    pub is_prioritized: bool,
}

pub(super) fn is_jms_key(key: &str) -> bool {
    key == PRIORITIZED
}

impl JmsPolicy {
    pub(super) fn parse(definition: &Arguments) -> Result<JmsPolicy, String> {
        // A policy of an earlier release may have any value here.
        let is_prioritized = definition.get(PRIORITIZED).and_then(Value::as_bool).unwrap_or(false);
        Ok(JmsPolicy { is_prioritized })
    }

    /// Returns the settings of a durable queue or subscriber, which have the defaults of JMS already.
    pub(crate) fn applied_to(&self, mut settings: Settings) -> Settings {
        if self.is_prioritized {
            settings.priority_max = PRIORITY_MAX;
        }
        settings
    }
}
