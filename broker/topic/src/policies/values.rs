//! Policies that are more than a number or a flag.

use std::time::Duration;

use serde_json::Value;

use super::rate::Rate;

/// Property of a namespace's record: the name of its resource group.
pub const RESOURCE_GROUP: &str = "resource_group_name";

/// What to do when a backlog is larger or older than it may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuotaAction {
    /// Producers are sent away; they come back by themselves and wait (`producer_request_hold`).
    HoldProducers,
    /// Producers are sent away with an error that their application sees (`producer_exception`).
    RefuseProducers,
    /// The oldest entries are acknowledged for the subscriptions that have not (`consumer_backlog_eviction`).
    Evict,
}

/// How much of the storage the backlog may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StorageQuota {
    pub bytes: u64,
    pub action: QuotaAction,
}

/// How old the backlog may become.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AgeQuota {
    pub age: Duration,
    pub action: QuotaAction,
}

/// What keeps a topic without clients from being deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keeps {
    /// Messages that a subscription has not acknowledged (`delete_when_subscriptions_caught_up`).
    Backlogs,
    /// A subscription (`delete_when_no_subscriptions`).
    Subscriptions,
    /// A subscription, a message, a property, its end, or what is known of its producers.
    Anything,
}

/// A topic is deleted when no client has been connected for so long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Inactive {
    pub after: Duration,
    pub keeps: Keeps,
}

impl Inactive {
    /// As in Pulsar, but only for topics that hold nothing.
    pub(super) const DEFAULT: Inactive = Inactive { after: Duration::from_secs(60), keeps: Keeps::Anything };
}

/// Namespaces whose topics share rates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResourceGroup {
    pub name: String,
    pub publish: Rate,
    pub dispatch: Rate,
}

impl ResourceGroup {
    /// Of Pulsar's record.
    pub fn new(name: String, record: &Value) -> Self {
        let publish = Rate::new(record, "publishRateInMsgs", "publishRateInBytes");
        let dispatch = Rate::new(record, "dispatchRateInMsgs", "dispatchRateInBytes");
        ResourceGroup { name, publish, dispatch }
    }
}
