//! Raises the number of a state topic's coordinators, and spreads them over the brokers.
//!
//! The number changes with one write to the metadata store, and no state moves.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_cluster::calls::{CallError, routes};
use magnetar_broker_cluster::jobs::{Job, JobError, JobKind, Scope};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_cluster::ownership::{Cluster, SplitAt};
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_common::format_version::{self, FormatVersion};
use magnetar_common::metadata::MetadataError;
use magnetar_common::topic_name::TopicName;

use crate::state_topic::{SHARDS_MAX, StateTopic};

const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Raises the number of coordinators to `count`, and gives each a bundle of its own. After a failure, a repetition
/// finishes the work.
#[magnetar_common::boxed]
pub async fn raise(node: &Node, topic: StateTopic, count: u32) -> Result<(), CallError> {
    let before = topic.check_count(node, count).await?;
    if count == topic.initial_shards {
        return Ok(());
    }
    if count > before {
        let feature = "raising the number of coordinators";
        let allowed =
            format_version::require(&node.metadata, FormatVersion::MORE_COORDINATORS, feature).await;
        allowed.map_err(|error| match error {
            MetadataError::Refused(reason) => StoreError::Invalid(reason),
            error => StoreError::from(error),
        })?;
        topic.create(node).await?;
        node.store.grow_partitions(&topic.topic_name(), count, SHARDS_MAX).await?;
        tracing::info!(topic = %topic.topic_name(), before, count, "raised the number of coordinators");
    }
    let Some(cluster) = &node.cluster else { return Ok(()) };
    let mut shards = Vec::from_iter((0..count).map(|shard| topic.shard_topic(shard)));
    shards.sort_by_key(TopicName::bundle_hash);
    shards.dedup_by_key(|shard| shard.bundle_hash());
    for pair in shards.windows(2) {
        separate(node, cluster, &pair[0], pair[1].bundle_hash()).await?;
    }
    Ok(())
}

/// Splits a shard's bundle at the hash of the next shard, if it has both, and hands the shard to another broker.
#[magnetar_common::boxed]
async fn separate(
    node: &Node,
    cluster: &Cluster,
    shard: &TopicName,
    next_hash: u32,
) -> Result<(), CallError> {
    let namespace = shard.namespace();
    let whole = cluster.boundaries().get(namespace).await?.bundles.of_hash(shard.bundle_hash());
    if !whole.contains(next_hash) {
        return Ok(());
    }
    let call = routes::split_bundle_at(format!("{namespace}/{whole}"), next_hash);
    let split = || async {
        let parts = cluster.split(namespace, whole, SplitAt::Hash(next_hash)).await;
        parts.map(drop).map_err(CallError::unavailable)
    };
    let outcome = node.calls.call_owner(shard, &call, split).await.required();
    cluster.boundaries().forget(namespace);
    let own = cluster.boundaries().get(namespace).await?.bundles.of_hash(shard.bundle_hash());
    // The stored boundaries decide, because another request may have made the same split.
    if own.contains(next_hash) {
        let reason = outcome.err().map_or_else(|| "it has not changed".to_owned(), |error| error.to_string());
        return Err(CallError::unavailable(format!(
            "could not split the bundle of {shard} ({reason}); repeat the request to spread the coordinators"
        )));
    }
    let call = routes::unload_bundle(format!("{namespace}/{own}"));
    let unload = || async { cluster.unload(namespace, own, None).await.map_err(CallError::unavailable) };
    node.calls.call_owner(shard, &call, unload).await.required()
}

/// Gives each state topic that is in use at least as many coordinators as the cluster has brokers.
pub struct GrowCoordinators(pub Arc<Cluster>);

impl Job for GrowCoordinators {
    const KIND: JobKind = JobKind::new("coordinators", "raise the number of coordinators", CHECK_INTERVAL);
    const SCOPE: Scope = Scope::Leader;

    fn interval(&mut self, _: &Node) -> Duration {
        CHECK_INTERVAL
    }

    async fn round(&mut self, node: &Arc<Node>) -> Result<(), JobError> {
        let brokers = self.0.directory().now().len();
        let wanted = (brokers.min(SHARDS_MAX as usize) as u32).next_power_of_two();
        for topic in StateTopic::ALL {
            if wanted > topic.initial_shards
                && format_version::read(&node.metadata).await? >= FormatVersion::MORE_COORDINATORS
                && node.store.partitions(&topic.topic_name()).await?.is_some()
            {
                let count = topic.read_count(node).await?;
                raise(node, topic, wanted.max(count)).await?;
            }
        }
        Ok(())
    }
}
