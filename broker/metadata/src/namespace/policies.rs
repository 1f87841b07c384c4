//! Defines the records of clusters, tenants, namespaces and partitioned topics, in Pulsar's JSON format.
//!
//! Each record has fields for the properties that the broker uses, and preserves all other properties
//! unchanged. A newer broker or tool that shares the metadata therefore loses nothing when this broker
//! updates a record.

use std::collections::BTreeMap;

use magnetar_common::bundles::Bundles;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The properties of a record that have no typed field. They are preserved when the record is rewritten.
pub type Others = BTreeMap<String, Value>;

/// The properties of a namespace's record that hold one value per cluster.
pub const BY_CLUSTER: [&str; 5] = [
    "publishMaxMessageRate",
    "topicDispatchRate",
    "subscriptionDispatchRate",
    "replicatorDispatchRate",
    "clusterSubscribeRate",
];

/// The service URLs of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ClusterData {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_url_tls: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub broker_service_url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub broker_service_url_tls: Option<String>,
    #[serde(flatten)]
    pub others: Others,
}

/// A tenant's admin roles and the clusters that its namespaces may use.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct TenantInfo {
    pub admin_roles: Vec<String>,
    pub allowed_clusters: Vec<String>,
    #[serde(flatten)]
    pub others: Others,
}

/// A namespace's policies.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Policies {
    pub replication_clusters: Vec<String>,
    pub bundles: Bundles,
    /// Whether the namespace is being deleted. If so, nothing new may be created in it.
    pub deleted: bool,
    /// The namespace's override for topic auto-creation. With `None`, the broker's setting applies.
    #[serde(rename = "autoTopicCreationOverride", skip_serializing_if = "Option::is_none")]
    pub auto_topic_creation: Option<AutoTopicCreation>,
    /// The namespace's override for subscription auto-creation. With `None`, the broker's setting applies.
    #[serde(rename = "autoSubscriptionCreationOverride", skip_serializing_if = "Option::is_none")]
    pub auto_subscription_creation: Option<AutoSubscriptionCreation>,
    #[serde(flatten)]
    pub others: Others,
}

/// The policy that decides whether a topic is created on first use, and whether it is partitioned.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct AutoTopicCreation {
    pub allow_auto_topic_creation: bool,
    /// The type of auto-created topics: `partitioned` or `non-partitioned`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topic_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_num_partitions: Option<u32>,
    #[serde(flatten)]
    pub others: Others,
}

/// Whether a durable subscription is created by its first consumer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct AutoSubscriptionCreation {
    pub allow_auto_subscription_creation: bool,
    #[serde(flatten)]
    pub others: Others,
}

/// The metadata record of a partitioned topic.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct PartitionedTopicMetadata {
    /// Number of partitions. It is at least 1 and never decreases.
    pub partitions: u32,
    #[serde(default)]
    pub deleted: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub properties: Option<BTreeMap<String, String>>,
    #[serde(flatten)]
    pub others: Others,
}
