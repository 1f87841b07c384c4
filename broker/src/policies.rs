//! Policies as values: what operators have set for topics, in the form in which topics act on it. `table` has a row for each.

pub use magnetar_broker_topic::policies::{
    AUTO_SCALE, Action, AgeQuota, AutoScale, Ceilings, DEAD_LETTER_POLICIES, DEAD_LETTER_POLICY,
    DeadLetterPolicies, DeadLetterPolicy, Fixed, GRANTS, Grants, Inactive, Keeps, Kind, POLICIES, Policy,
    PolicyError, PolicySource, QuotaAction, RESOURCE_GROUP, Rate, ResourceGroup, StorageQuota, TopicPolicies,
    Traffic,
};

#[expect(deprecated, reason = "released paths")]
pub use crate::compat::{ENTRY_FILTERS, RecentPolicies, StoredPolicies, are_entry_filters, follow};
