//! Manages the metadata records of clusters, tenants, namespaces and topics.
//!
//! The protocol handlers and the admin API call this module to resolve every name that a client uses. It must
//! never depend on commands, HTTP, entries or loaded topics. Records are stored in the metadata store in Pulsar's format.

pub mod areas;
mod bookie_affinity;
mod bootstrap;
mod broker_settings;
mod capacity;
mod cluster_records;
mod common_policies;
mod error;
mod heartbeat;
pub mod internal_topics;
mod isolation;
mod local_policies;
mod marks;
mod membership;
pub mod own_logs;
mod partitions;
mod policies;
mod pools;
mod records;
mod removal;
mod routing;
mod scalable_topics;
mod settings;
mod store;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod topic_count;
mod topic_feed;
pub mod topic_list;
mod topic_policies;
mod topic_records;
mod topic_usage;
mod topic_watch;
mod wide_ensembles;
mod written;

pub use bookie_affinity::BookieAffinityGroup;
pub use bootstrap::bootstrap;
pub use broker_settings::{BrokerSettings, LOOKUPS, UNREAD_TIME};
pub use capacity::{Growth, SpaceState};
pub use cluster_records::DomainConflict;
pub use common_policies::CommonPolicies;
pub use error::{LoadError, StoreError};
pub use heartbeat::{heartbeat_of, is_heartbeat};
pub use local_policies::ANTI_AFFINITY;
pub use magnetar_common::topic_name::SYSTEM_TENANT;
pub use marks::MARKS;
pub use marks::Target;
pub use marks::{Mark, Mode};
pub use membership::cluster_name;
pub use partitions::is_of_rocketmq_group;
pub use policies::{
    AutoSubscriptionCreation, AutoTopicCreation, BY_CLUSTER, ClusterData, Others, PartitionedTopicMetadata,
    Policies, TenantInfo,
};
pub use pools::{Placement, PoolChoice, PoolChoices, PoolHolder};
pub use records::PolicyChanges;
pub use records::check_depth;
pub use removal::RemovedRoles;
pub use scalable_topics::scalable_topic_of;
pub use store::NamespaceStore;
pub use topic_count::{is_missing, persistent_name};
pub use topic_feed::{TopicFeed, TopicFeeds};
pub use topic_policies::{TOPIC_POLICIES, topic_policies_key};
pub use topic_records::{TOPIC_RECORDS, topic_record_key};
pub use topic_watch::{TopicChange, TopicWatch};
pub use wide_ensembles::WideEnsembles;
pub use written::{Written, recording};

/// The parent key of all schema records. It is not `/schemas`, because Pulsar stores ledger references there
/// and would misread these records.
pub const SCHEMAS: &str = "/magnetar/schemas";
