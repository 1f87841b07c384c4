//! Parses the policies that operators set into the typed values that topics use. `table` has one row per
//! policy.
//!
//! `namespace` reads and watches the stored records, and a topic queries a [`PolicySource`] when it is
//! opened. This module must never depend on where policies are stored or on how a topic enforces them.

mod auto_scale;
mod ceilings;
pub mod cleanup;
mod dead_letter;
pub mod entry_filters;
mod grants;
mod kind;
pub mod offload;
mod rate;
mod read;
mod replicas;
mod replication;
mod scalar;
mod source;
mod table;
mod values;

pub use auto_scale::{AUTO_SCALE, AutoScale, Traffic};
pub use ceilings::Ceilings;
pub use dead_letter::{
    DEAD_LETTER_POLICIES, DEAD_LETTER_POLICY, DeadLetterPolicies, DeadLetterPolicy, default_dead_letter_topic,
};
pub use grants::{
    Action, GRANTS, Grants, NAMESPACE_GRANTS, NOBODY, SUBSCRIPTION_GRANTS, TOPIC_GRANTS, has_any_grant,
    restricted_to, revoke_everywhere, revoke_from_subscription, subscription_restrictions,
};
pub use kind::Kind;
pub use rate::Rate;
pub use read::pulsar_retention;
pub use replicas::RequestedReplicas;
pub use replication::{REPLICATOR_PREFIX, Replication};
pub use scalar::{Input, Scalar, Unit, limits, scalars};
pub use source::{Fixed, PolicyError, PolicySource};
pub use table::{DEFAULT_RETENTION, LENT_RETENTION, POLICIES, Policy, TopicPolicies};
pub use values::{AgeQuota, Inactive, Keeps, QuotaAction, RESOURCE_GROUP, ResourceGroup, StorageQuota};
