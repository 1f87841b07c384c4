//! The records of clusters, tenants, namespaces and topics, the topics in memory, and which broker serves what.
//!
//! The protocol and the admin API call it for every name a client mentions. It must never know of commands, HTTP or
//! entries. Records live in the metadata store in the form in which Pulsar keeps them there.

mod bookie_affinity;
mod bootstrap;
mod broker_settings;
mod cluster_records;
mod common_policies;
pub mod compat;
mod error;
mod heartbeat;
mod isolation;
mod loading;
mod local_policies;
mod marks;
mod membership;
mod ownership;
mod partitions;
mod policies;
mod policy_cache;
mod policy_watch;
mod pulsar_codes;
mod records;
mod registry;
mod removal;
mod scalable_topics;
mod schema_index;
mod schemas;
mod settings;
mod store;
#[cfg(test)]
mod tests;
mod topic_count;
mod topic_feed;
pub mod topic_list;
mod topic_policies;
mod topic_watch;
mod written;

pub use bookie_affinity::BookieAffinityGroup;
pub(crate) use bootstrap::SYSTEM_TENANT;
pub use bootstrap::bootstrap;
pub use broker_settings::{BrokerSettings, LOOKUPS};
pub use error::{LoadError, StoreError};
pub use heartbeat::{heartbeat_of, is_heartbeat};
pub use loading::{LoadTopic, Purpose};
pub use marks::Target;
pub(crate) use marks::{Mark, Mode};
pub use membership::cluster_name;
pub use ownership::{
    Asked, Boundaries, Brokers, BundleError, Cluster, ClusterSettings, Directory, HandOver, Located, Owner,
    Ownership, Peers, SingleBroker, SplitAt,
};
pub use policies::{
    AutoSubscriptionCreation, AutoTopicCreation, BY_CLUSTER, ClusterData, Others, PartitionedTopicMetadata,
    Policies, TenantInfo,
};
pub use policy_cache::PolicyCache;
pub use policy_watch::follow_policies;
pub(crate) use policy_watch::tell_policies;
pub use records::PolicyChanges;
pub use registry::{AutoCreate, TopicRegistry};
pub(crate) use scalable_topics::scalable_topic_of;
pub(crate) use schemas::{SCHEMAS, parent as schemas_key};
pub use schemas::{SchemaRecord, SchemaRegistry, version_bytes, version_of};
pub use store::NamespaceStore;
pub use topic_feed::{TopicFeed, TopicFeeds};
pub use topic_policies::{TOPIC_POLICIES, topic_policies_key};
pub use topic_watch::{TopicChange, TopicWatch};
pub use written::{Written, recording};
