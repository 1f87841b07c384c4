//! Provides the policies that operators set for topics, as typed values that topics act on. [`POLICIES`]
//! lists every policy.

pub use magnetar_broker_topic::policies::{
    AUTO_SCALE, Action, AgeQuota, AutoScale, DEAD_LETTER_POLICIES, DEAD_LETTER_POLICY, DeadLetterPolicy,
    GRANTS, Grants, Inactive, Keeps, Kind, POLICIES, Policy, PolicyError, QuotaAction, RESOURCE_GROUP, Rate,
    ResourceGroup, StorageQuota, Traffic,
};

pub use crate::frozen::{Ceilings, DeadLetterPolicies, Fixed, PolicySource, TopicPolicies};

#[expect(deprecated, reason = "re-exports deprecated items at their released paths")]
pub use crate::compat::{ENTRY_FILTERS, RecentPolicies, StoredPolicies, are_entry_filters, follow};
