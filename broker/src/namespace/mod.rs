//! Manages the metadata of clusters, tenants, namespaces and topics, the loaded topics, and bundle ownership.

pub mod topic_list;

pub use magnetar_broker_core::namespace::{
    AutoCreate, AutoSubscriptionCreation, AutoTopicCreation, BY_CLUSTER, BookieAffinityGroup, Boundaries,
    BrokerSettings, Brokers, BundleError, Cluster, ClusterData, ClusterSettings, Directory, HandOver,
    LOOKUPS, LoadError, LoadTopic, Located, LookupOptions, NamespaceStore, Others, Owner, Ownership,
    PartitionedTopicMetadata, Peers, Policies, PolicyCache, PolicyChanges, Purpose, SchemaRecord,
    SchemaRegistry, SingleBroker, SplitAt, StoreError, TOPIC_POLICIES, TenantInfo, TopicChange, TopicFeed,
    TopicFeeds, TopicRegistry, TopicWatch, Written, bootstrap, cluster_name, follow_policies, heartbeat_of,
    is_heartbeat, recording, topic_policies_key, version_bytes, version_of,
};

#[expect(deprecated, reason = "re-exports deprecated items at their released paths")]
pub use crate::compat::{BrokerRecord, BundleStats, Listener, Neighbours};

/// The released name of [`LookupOptions`].
pub use self::LookupOptions as Asked;
