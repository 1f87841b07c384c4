//! Manages the metadata of clusters, tenants, namespaces and topics, the loaded topics, and bundle ownership.

pub mod topic_list;

pub use magnetar_broker_core::loading::{AutoCreate, Purpose};
pub use magnetar_broker_core::lookup::{Located, LookupOptions, Owner, SingleBroker};
pub use magnetar_broker_core::namespace::{
    AutoSubscriptionCreation, AutoTopicCreation, BY_CLUSTER, BookieAffinityGroup, BrokerSettings,
    ClusterData, LOOKUPS, Others, PartitionedTopicMetadata, Policies, PolicyChanges, TOPIC_POLICIES,
    TenantInfo, TopicChange, TopicFeed, TopicWatch, Written, heartbeat_of, is_heartbeat, recording,
    topic_policies_key,
};
pub use magnetar_broker_core::ownership::{Brokers, ClusterSettings, Directory, HandOver, Peers, SplitAt};
pub use magnetar_broker_core::schemas::{SchemaRecord, version_bytes, version_of};

pub use crate::frozen::{
    Boundaries, BundleError, Cluster, LoadError, LoadTopic, NamespaceStore, Ownership, PolicyCache,
    SchemaRegistry, StoreError, TopicFeeds, TopicRegistry, bootstrap, cluster_name, follow_policies,
};

#[expect(deprecated, reason = "re-exports deprecated items at their released paths")]
pub use crate::compat::{BrokerRecord, BundleStats, Listener, Neighbours};

/// The released name of [`LookupOptions`].
pub use self::LookupOptions as Asked;
