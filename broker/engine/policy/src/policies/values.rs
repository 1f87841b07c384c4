//! Defines the policy values that are more complex than a number or a flag.

use std::time::Duration;

use serde_json::Value;

use super::rate::Rate;

/// Name of the namespace policy property that holds the name of the namespace's resource group.
pub const RESOURCE_GROUP: &str = "resource_group_name";

/// The action to take when a backlog exceeds its size or age quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuotaAction {
    /// Producers are disconnected, and retry automatically until the backlog is within its quota
    /// (`producer_request_hold`).
    HoldProducers,
    /// Producers are disconnected with an error that their application sees (`producer_exception`).
    RefuseProducers,
    /// The oldest entries are acknowledged for the subscriptions that still have them in their backlog
    /// (`consumer_backlog_eviction`).
    Evict,
}

/// A limit on the size of a topic's backlog.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StorageQuota {
    pub bytes: u64,
    pub action: QuotaAction,
}

/// A limit on the age of the oldest entry in a topic's backlog.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AgeQuota {
    pub age: Duration,
    pub action: QuotaAction,
}

/// The kind of content that prevents the deletion of an inactive topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keeps {
    /// Any unacknowledged message prevents deletion (`delete_when_subscriptions_caught_up`).
    Backlogs,
    /// Any subscription prevents deletion (`delete_when_no_subscriptions`).
    Subscriptions,
    /// Any state prevents deletion: a subscription, a message, a property, termination or deduplication
    /// state.
    Anything,
}

/// The inactive-topic policy. A topic is deleted when it has had no client for the duration `after`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Inactive {
    pub after: Duration,
    pub keeps: Keeps,
}

impl Inactive {
    /// The default policy. It uses Pulsar's duration, but deletes only topics that have no state at all.
    pub(super) const DEFAULT: Inactive = Inactive { after: Duration::from_secs(60), keeps: Keeps::Anything };
}

/// A resource group: publish and dispatch rate limits that the topics of several namespaces share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResourceGroup {
    pub name: String,
    pub publish: Rate,
    pub dispatch: Rate,
}

impl ResourceGroup {
    /// Parses a resource group record in Pulsar's format.
    pub fn new(name: String, record: &Value) -> Self {
        let publish = Rate::new(record, "publishRateInMsgs", "publishRateInBytes");
        let dispatch = Rate::new(record, "dispatchRateInMsgs", "dispatchRateInBytes");
        ResourceGroup { name, publish, dispatch }
    }
}
