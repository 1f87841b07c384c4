//! Defines the stored limits of a virtual host. No IO.

use magnetar_broker_metadata::records::{Record, key_of};
use magnetar_broker_topic::accounts::Limit;
use magnetar_common::topic_name::NamespaceName;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct HostLimits {
    /// Maximum number of connections to each broker.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_connections: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_queues: Option<u64>,
}

impl HostLimits {
    pub(crate) fn key(namespace: &NamespaceName) -> String {
        key_of::<HostLimits>(namespace, "limits")
    }
}

impl Record for HostLimits {
    const KIND: &str = "amqp-limits";
    const FORMAT: &str = "amqp-limits-1";
    const BYTES_MAX: usize = 1 << 10;
    const LIMIT: Option<Limit> = None;

    fn memory_bytes(&self) -> usize {
        size_of::<HostLimits>()
    }
}
