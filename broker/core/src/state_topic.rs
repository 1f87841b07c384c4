//! Names and creates the topic that stores a coordinator's state.

use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::namespace::{Policies, SYSTEM_TENANT, StoreError, TenantInfo};
use magnetar_common::bundles::Bundles;
use magnetar_common::format_version::{self, FormatVersion};
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName};
use magnetar_proto_base::checksum::murmur3_32;
use serde_json::{Map, json};

/// Number of new bytes after which a shard is compacted. A large state raises it to its own size. The next
/// coordinator replays up to this much in addition to the compacted state.
const COMPACTION_THRESHOLD_BYTES: u64 = 4 << 20;

/// Maximum number of shards of a state topic. Retention, deletions and backups ask each shard that is in use.
pub const SHARDS_MAX: u32 = 256;

/// A partitioned topic in the system tenant that stores coordinator state. Each partition is one shard and
/// has one coordinator.
#[derive(Clone, Copy, Debug)]
pub struct StateTopic {
    /// The namespace's name without the tenant.
    pub namespace: &'static str,
    pub name: &'static str,
    /// Number of shards until it is raised. It is a power of two, and must never change, because the search for each
    /// name begins at one of these shards.
    pub initial_shards: u32,
}

impl StateTopic {
    /// The topic that stores the Kafka groups of all tenants. Every protocol must keep its clients from writing to it.
    pub const KAFKA_GROUPS: StateTopic =
        StateTopic { namespace: "kafka", name: "__consumer_offsets", initial_shards: 16 };

    /// The topic of the transaction coordinators. Pulsar's clients find those by looking up its partitions.
    pub const TRANSACTIONS: StateTopic =
        StateTopic { namespace: "system", name: "transaction_coordinator_assign", initial_shards: 16 };

    pub const ALL: [StateTopic; 2] = [Self::KAFKA_GROUPS, Self::TRANSACTIONS];

    /// Returns whether the name is that of this topic, or of one of its shards.
    pub fn contains(&self, topic: &TopicName) -> bool {
        topic.local().starts_with(self.name) && topic.without_partition() == self.topic_name()
    }

    pub fn namespace_name(&self) -> NamespaceName {
        NamespaceName::new(SYSTEM_TENANT, self.namespace).expect("the name is a constant")
    }

    pub fn topic_name(&self) -> TopicName {
        TopicName::new(Domain::Persistent, self.namespace_name(), self.name).expect("the name is a constant")
    }

    pub fn shard_topic(&self, shard: u32) -> TopicName {
        self.topic_name().with_partition(shard)
    }

    /// Reads the number of shards from the metadata store. It is a power of two.
    #[magnetar_common::boxed]
    pub async fn read_count(&self, node: &Node) -> Result<u32, StoreError> {
        let partitions =
            node.store.partitions(&self.topic_name()).await?.map_or(0, |record| record.partitions);
        // Apache Pulsar may have created the topic with more partitions, which the previous release ignores.
        if partitions <= self.initial_shards
            || format_version::read(&node.metadata).await? < FormatVersion::MORE_COORDINATORS
        {
            return Ok(self.initial_shards);
        }
        Ok(1 << partitions.min(SHARDS_MAX).ilog2())
    }

    /// Checks that the topic may have `count` shards, and returns their current number.
    pub async fn check_count(&self, node: &Node, count: u32) -> Result<u32, StoreError> {
        let current = self.read_count(node).await?;
        if !count.is_power_of_two() || !(current..=SHARDS_MAX).contains(&count) {
            return Err(StoreError::Invalid(format!(
                "the number of coordinators must be a power of two from {current} to {SHARDS_MAX}, and cannot be lowered"
            )));
        }
        Ok(current)
    }

    /// Creates the tenant, the namespace and the topic, unless they exist. A shard is created by its first coordinator.
    #[magnetar_common::boxed]
    pub async fn create(&self, node: &Node) -> Result<(), StoreError> {
        let store = &node.store;
        let topic = self.topic_name();
        if store.partitions(&topic).await?.is_some() {
            return Ok(());
        }
        let clusters = vec![node.config.cluster.clone()];
        let tenant = TenantInfo { allowed_clusters: clusters.clone(), ..TenantInfo::default() };
        unless_exists(store.create_tenant(SYSTEM_TENANT, &tenant).await)?;
        let policies = Policies {
            replication_clusters: clusters,
            bundles: Bundles::even(self.initial_shards),
            ..Policies::default()
        };
        unless_exists(store.create_namespace(topic.namespace(), &policies).await)?;
        // These policies override the brokers' defaults.
        let own = Map::from_iter([
            ("compaction_threshold".into(), json!(COMPACTION_THRESHOLD_BYTES)),
            ("retention_policies".into(), json!({"retentionTimeInMinutes": 0, "retentionSizeInMB": 0})),
            ("inactive_topic_policies".into(), json!({"deleteWhileInactive": false})),
        ]);
        unless_exists(store.create_with_policies(&topic, self.initial_shards, &own, SHARDS_MAX).await)
    }
}

/// Returns the shard, out of `count`, at which the state of a new name is created.
pub(crate) fn shard_of(name: &str, count: u32) -> u32 {
    murmur3_32(name.as_bytes()) % count
}

fn unless_exists(outcome: Result<(), StoreError>) -> Result<(), StoreError> {
    match outcome {
        Err(StoreError::Exists(_)) => Ok(()),
        outcome => outcome,
    }
}
