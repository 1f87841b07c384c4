//! Adds and inspects partitions, on whichever broker serves them. New partitions must have the topic's
//! durable subscriptions before messages are published to them.

use std::collections::BTreeMap;

use futures::stream::{self, StreamExt, TryStreamExt};
use magnetar_broker_metadata::namespace::{LoadError, StoreError};
use magnetar_broker_topic::retention::groups_hold;
use magnetar_broker_topic::{ConsumerUsage, IndexStats, StartPosition, TopicError, is_internal_cursor};
use magnetar_common::topic_name::TopicName;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::Node;
use super::indexing::{index_at_owner, is_indexed};
use crate::calls::http::Unreachable;
use crate::calls::routes::{self, TopicRead};
use crate::calls::{Answer, CallError};

/// Maximum number of topics that one operation works on concurrently. It is high enough to hide ledger
/// latency, and low enough that an operation on a thousand partitions does not monopolize the bookies.
pub const TOPICS_AT_A_TIME: usize = 16;

#[derive(Deserialize)]
struct Stats {
    #[serde(default)]
    publishers: Vec<IgnoredAny>,
    subscriptions: BTreeMap<String, Subscription>,
    kafka: Option<IndexStats>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Subscription {
    is_durable: bool,
    #[serde(default)]
    consumers: Vec<IgnoredAny>,
    #[serde(default)]
    subscription_properties: BTreeMap<String, String>,
}

/// Increases a topic's number of partitions. Each new partition gets the durable subscriptions of partition
/// 0, starting at its earliest position, and an index if partition 0 has one.
#[magnetar_common::boxed]
pub async fn grow(node: &Node, topic: &TopicName, partitions: u32) -> Result<(), CallError> {
    let partitions_max = node.config.max_partitions;
    let had = node.store.check_growth(topic, partitions, partitions_max).await?;
    let first = topic.with_partition(0);
    let copied = subscriptions(node, &first).await?;
    let has_index = is_indexed(node, &first).await?;
    if has_index || !copied.is_empty() {
        create_all(node, topic, had..partitions, &copied).await?;
    }
    if has_index {
        let outcome = stream::iter(had..partitions)
            .map(|partition| index_one(node, topic.with_partition(partition)))
            .buffer_unordered(TOPICS_AT_A_TIME)
            .try_collect::<()>()
            .await;
        // Apache's brokers cannot index on request, and a retention keeps the messages without an index.
        if let Err(error) = outcome {
            if groups_hold(&node.policies.of(topic).await?) {
                return Err(error.into());
            }
            tracing::warn!(%topic, %error, "a new partition has no index until a Kafka client uses it");
        }
    }
    node.store.grow_partitions(topic, partitions, partitions_max).await?;
    // A subscription that was created meanwhile has only the former partitions.
    let mut added = subscriptions(node, &first).await?;
    added.retain(|name, _| !copied.contains_key(name));
    if !added.is_empty() {
        create_all(node, topic, had..partitions, &added).await?;
    }
    Ok(())
}

/// Creates the topic's missing partitions, each with the durable subscriptions of partition 0.
#[magnetar_common::boxed]
pub async fn create_missed(node: &Node, topic: &TopicName, partitions: u32) -> Result<(), CallError> {
    let subscriptions = subscriptions(node, &topic.with_partition(0)).await?;
    let mut missed = Vec::new();
    for partition in 0..partitions {
        if !node.store.topic_exists(&topic.with_partition(partition)).await? {
            missed.push(partition);
        }
    }
    create_all(node, topic, missed, &subscriptions).await
}

async fn create_all(
    node: &Node,
    topic: &TopicName,
    partitions: impl IntoIterator<Item = u32>,
    subscriptions: &BTreeMap<String, Subscription>,
) -> Result<(), CallError> {
    stream::iter(partitions)
        .map(|partition| create_one(node, topic.with_partition(partition), subscriptions))
        .buffer_unordered(TOPICS_AT_A_TIME)
        .try_collect()
        .await
}

async fn subscriptions(
    node: &Node,
    partition: &TopicName,
) -> Result<BTreeMap<String, Subscription>, CallError> {
    if !node.store.topic_exists(partition).await? {
        return Ok(BTreeMap::new());
    }
    let mut subscriptions = stats(node, partition).await.required()?.subscriptions;
    subscriptions.retain(|name, subscription| subscription.is_durable && !is_internal_cursor(name));
    Ok(subscriptions)
}

/// Returns whether the topic is a partition, and partition 0 of the same topic has this durable subscription.
#[magnetar_common::boxed]
pub async fn first_partition_has(
    node: &Node,
    topic: &TopicName,
    subscription: &str,
) -> Result<bool, CallError> {
    if topic.partition().is_none() {
        return Ok(false);
    }
    Ok(subscriptions(node, &topic.without_partition().with_partition(0)).await?.contains_key(subscription))
}

/// Counts the subscriptions and consumers that a topic holds itself. Partition 0 stands for a partitioned topic, because
/// clients subscribe to every partition.
#[magnetar_common::boxed]
pub async fn consumer_usage(node: &Node, topic: &TopicName) -> Result<ConsumerUsage, CallError> {
    let first =
        if node.store.partitions(topic).await?.is_some() { topic.with_partition(0) } else { topic.clone() };
    if !node.store.topic_exists(&first).await? {
        return Ok(ConsumerUsage::default());
    }
    let mut subscriptions = stats(node, &first).await.required()?.subscriptions;
    subscriptions.retain(|name, _| !is_internal_cursor(name));
    let consumers = subscriptions.values().map(|subscription| subscription.consumers.len()).sum();
    Ok(ConsumerUsage { subscriptions: subscriptions.len(), consumers })
}

/// Returns whether a producer or a consumer is connected to the partition.
pub async fn has_clients(node: &Node, partition: &TopicName) -> Result<bool, CallError> {
    if node.ownership.is_owned(partition) && node.topics.get(partition).is_none() {
        return Ok(false);
    }
    let Some(stats) = stats(node, partition).await.optional()? else { return Ok(false) };
    // A mirror reads its own partitions by offset.
    let own_readers = usize::from(node.policies.of(partition).await?.is_mirror);
    Ok(!stats.publishers.is_empty()
        || stats.subscriptions.values().any(|subscription| !subscription.consumers.is_empty())
        || stats.kafka.is_some_and(|index| index.consumers > own_readers))
}

/// Fails if the subscription has a consumer in one of the partitions. A deletion calls this first, so that a
/// refusal in one partition does not follow the deletion in the others. Topics that are no partitions are skipped.
#[magnetar_common::boxed]
pub async fn check_no_consumers(
    node: &Node,
    topics: Vec<TopicName>,
    subscription: &str,
) -> Result<(), CallError> {
    stream::iter(topics)
        .map(|topic| check_no_consumers_in(node, topic, subscription))
        .buffer_unordered(TOPICS_AT_A_TIME)
        .try_collect()
        .await
}

async fn check_no_consumers_in(node: &Node, topic: TopicName, subscription: &str) -> Result<(), CallError> {
    if topic.partition().is_none() || !node.store.topic_exists(&topic).await? {
        return Ok(());
    }
    let subscriptions = stats(node, &topic).await.required()?.subscriptions;
    if subscriptions.get(subscription).is_some_and(|found| !found.consumers.is_empty()) {
        let reason =
            format!("subscription '{subscription}' has consumers connected; close them, or use --force");
        return Err(TopicError::InUse(reason).into());
    }
    Ok(())
}

async fn stats(node: &Node, partition: &TopicName) -> Answer<Stats> {
    let here = || async {
        let stats = node.topics.get_or_load(partition, false).await?.stats().await?;
        Ok(serde_json::from_value(serde_json::to_value(stats)?)?)
    };
    node.calls.call_owner(partition, &routes::read_topic(partition, TopicRead::Stats), here).await
}

async fn index_one(node: &Node, partition: TopicName) -> Result<(), Unreachable> {
    let outcome = index_at_owner(node, &partition).await;
    outcome.map_err(|error| {
        Unreachable::new(format!("could not index {partition} for its Kafka groups: {error}"))
    })
}

async fn create_one(
    node: &Node,
    partition: TopicName,
    subscriptions: &BTreeMap<String, Subscription>,
) -> Result<(), CallError> {
    let add = || async {
        match node.topics.add_partition(&partition).await {
            Ok(_) | Err(LoadError::Store(StoreError::Exists(_))) => Ok(()),
            Err(error) => Err(CallError::from(error)),
        }
    };
    node.calls.call_owner(&partition, &routes::add_partition(&partition), add).await.required()?;
    for (name, Subscription { subscription_properties: properties, .. }) in subscriptions {
        let copy = || async {
            let handle = node.topics.get_or_load(&partition, false).await?;
            match handle.copy_subscription(name, StartPosition::Earliest, properties.clone()).await {
                Ok(()) | Err(TopicError::Exists(_)) => Ok(()),
                Err(error) => Err(CallError::from(error)),
            }
        };
        let call = routes::create_subscription(&partition, name, properties);
        node.calls.call_owner(&partition, &call, copy).await.required()?;
    }
    Ok(())
}
