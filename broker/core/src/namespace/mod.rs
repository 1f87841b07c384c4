//! Manages the metadata records of clusters, tenants, namespaces and topics, the loaded topics, and bundle
//! ownership.
//!
//! The protocol handlers and the admin API call this module to resolve every name that a client uses. It must
//! never depend on commands, HTTP or entries. Records are stored in the metadata store in Pulsar's format.

mod bookie_affinity;
mod bootstrap;
mod broker_settings;
mod cluster_records;
mod common_policies;
mod error;
mod heartbeat;
pub mod internal_topics;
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
mod records;
mod registry;
mod removal;
mod routing;
mod scalable_topics;
mod schema_index;
mod schema_usage;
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
pub use bootstrap::bootstrap;
pub use broker_settings::{BrokerSettings, LOOKUPS, UNREAD_TIME};
pub use error::{LoadError, StoreError};
pub use heartbeat::{heartbeat_of, is_heartbeat};
pub use loading::{LoadTopic, Purpose};
pub use magnetar_common::topic_name::SYSTEM_TENANT;
pub use marks::Target;
pub use marks::{Mark, Mode};

pub use cluster_records::DomainConflict;
pub use membership::cluster_name;
pub use ownership::{
    Boundaries, Brokers, BundleError, Cluster, ClusterSettings, Directory, HandOver, Located, LookupOptions,
    Owner, Ownership, Peers, SingleBroker, SplitAt, VersionedBundles,
};
pub use policies::{
    AutoSubscriptionCreation, AutoTopicCreation, BY_CLUSTER, ClusterData, Others, PartitionedTopicMetadata,
    Policies, TenantInfo,
};
pub use policy_cache::PolicyCache;
pub(crate) use policy_watch::{POLICY_PREFIXES, refresh_policies};
pub use policy_watch::{follow_policies, follow_with};
pub use records::PolicyChanges;
pub(crate) use records::check_depth;
pub use registry::{AutoCreate, TopicRegistry};
pub(crate) use scalable_topics::scalable_topic_of;
pub(crate) use schemas::{SCHEMAS, parent as schemas_key};
pub use schemas::{SchemaRecord, SchemaRegistry, version_bytes, version_of};
pub use store::NamespaceStore;
pub use topic_feed::{TopicFeed, TopicFeeds};
pub use topic_policies::{TOPIC_POLICIES, topic_policies_key};
pub use topic_watch::{TopicChange, TopicWatch};
pub use written::{Written, recording};
