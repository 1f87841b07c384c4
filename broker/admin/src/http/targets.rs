//! Resolves the topics that a request applies to, such as the partitions of a partitioned topic, and calls
//! their owners.

use futures::stream::{self, StreamExt, TryStreamExt};
use magnetar_broker_cluster::balance::BrokerRecord;
use magnetar_broker_cluster::calls::routes::THIS_BROKER;
use magnetar_broker_cluster::node::Node;
pub(crate) use magnetar_broker_cluster::node::partitions::TOPICS_AT_A_TIME;
use magnetar_broker_metadata::access::{Caller, Permission};
use magnetar_broker_metadata::namespace::Policies;
use magnetar_broker_topic::Handle;
use magnetar_common::bundles::Bundles;
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName};

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::Params;

/// Number of tenants whose records are read concurrently. The metadata store combines such reads into one request.
pub(crate) const TENANTS_AT_A_TIME: usize = 64;

/// Returns a topic's handle, loading the topic if necessary. Never creates the topic.
pub(crate) async fn load(node: &Node, topic: &TopicName) -> AdminResult<Handle> {
    Ok(node.topics.get_or_load(topic, false).await?)
}

/// Returns the partitions of a partitioned topic, or the topic itself if it is not partitioned.
pub(crate) async fn expand(node: &Node, topic: &TopicName) -> AdminResult<Vec<TopicName>> {
    match node.store.partitions(topic).await? {
        Some(record) => Ok((0..record.partitions).map(|partition| topic.with_partition(partition)).collect()),
        None => Ok(vec![topic.clone()]),
    }
}

/// Returns the partitions that a topic has gained since it had `count`. The creation of a subscription ends with
/// these, because their growth may have finished before partition 0 had the subscription to copy.
pub(crate) async fn added_since(node: &Node, topic: &TopicName, count: usize) -> AdminResult<Vec<TopicName>> {
    Ok(expand(node, topic).await?.into_iter().skip(count).collect())
}

/// Returns the topic itself or its partitions, omitting partitions that were never used. Those are empty, and
/// loading one would create it.
pub(crate) async fn used(node: &Node, topic: &TopicName) -> AdminResult<Vec<TopicName>> {
    let names = expand(node, topic).await?;
    if names.first() == Some(topic) { Ok(names) } else { keep_used(node, names).await }
}

async fn keep_used(node: &Node, partitions: Vec<TopicName>) -> AdminResult<Vec<TopicName>> {
    let check = |name: TopicName| async move { AdminResult::Ok(is_used(node, &name).await?.then_some(name)) };
    let checked: Vec<_> =
        stream::iter(partitions).map(check).buffered(TOPICS_AT_A_TIME).try_collect().await?;
    Ok(checked.into_iter().flatten().collect())
}

/// Returns whether a partition may hold data. Always true for a non-persistent partition, which has no
/// metadata record to check.
pub(crate) async fn is_used(node: &Node, partition: &TopicName) -> AdminResult<bool> {
    Ok(partition.domain() == Domain::NonPersistent || node.store.topic_exists(partition).await?)
}

/// Returns a namespace's policies, or 404.
pub(crate) async fn policies(node: &Node, namespace: &NamespaceName) -> AdminResult<Policies> {
    let found = node.store.namespace(namespace).await?;
    found.ok_or_else(|| AdminError::not_found(format!("namespace {namespace}")))
}

/// Returns a namespace's bundle boundaries, or 404.
pub(crate) async fn bundles(node: &Node, namespace: &NamespaceName) -> AdminResult<Bundles> {
    let policies = policies(node, namespace).await?;
    match &node.cluster {
        Some(cluster) => Ok(cluster.boundaries().get(namespace).await?.bundles),
        None => Ok(policies.bundles),
    }
}

/// Returns the topics of a namespace that exist in storage. Partitions that were never used are omitted,
/// because operating on one would create it.
pub(crate) async fn stored(node: &Node, namespace: &NamespaceName) -> AdminResult<Vec<TopicName>> {
    let topics = node.store.topics(namespace).await?;
    keep_used(node, topics).await
}

/// Returns the tenants that a caller administers, in the order of their names.
pub(crate) async fn administered_tenants(node: &Node, caller: &Caller) -> AdminResult<Vec<String>> {
    let check = |tenant: String| async move {
        let is_allowed = node.access.allows(caller, &Permission::Administer(tenant.clone())).await?;
        AdminResult::Ok(is_allowed.then_some(tenant))
    };
    let tenants = node.store.tenants().await?;
    let checked: Vec<_> = stream::iter(tenants).map(check).buffered(TENANTS_AT_A_TIME).try_collect().await?;
    Ok(checked.into_iter().flatten().collect())
}

/// Unloads the topics concurrently, and returns the first error after all have been attempted. Their clients
/// reconnect.
pub(crate) async fn unload(node: &Node, topics: Vec<TopicName>) -> AdminResult<()> {
    let close = |topic: TopicName| async move { node.topics.unload(&topic).await };
    let mut outcomes = stream::iter(topics).map(close).buffer_unordered(TOPICS_AT_A_TIME);
    let mut failure = None;
    while let Some(outcome) = outcomes.next().await {
        failure = failure.or(outcome.err());
    }
    failure.map_or(Ok(()), |error| Err(error.into()))
}

/// Returns the brokers that contribute to a list or a sum. A request from another broker asks for this one's part alone.
pub(crate) fn other_brokers(node: &Node, params: &Params) -> Vec<BrokerRecord> {
    if params.flag(THIS_BROKER) { Vec::new() } else { node.calls.other_brokers() }
}
