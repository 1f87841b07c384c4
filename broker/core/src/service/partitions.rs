//! Adds and inspects partitions, on whichever broker serves them. New partitions must have the topic's
//! durable subscriptions before messages are published to them.

use std::collections::BTreeMap;

use futures::stream::{self, StreamExt, TryStreamExt};
use magnetar_broker_cluster::calls::http::Unreachable;
use magnetar_broker_cluster::calls::routes::{self, TopicRead};
use magnetar_broker_cluster::calls::{Answer, CallError};
use magnetar_broker_metadata::namespace::{LoadError, StoreError};
use magnetar_broker_topic::retention::groups_hold;
use magnetar_broker_topic::{ConsumerUsage, IndexStats, StartPosition, TopicError, is_internal_cursor};
use magnetar_common::topic_name::TopicName;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::BrokerService;
use super::indexing::{index_at_owner, is_indexed};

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
pub async fn grow(service: &BrokerService, topic: &TopicName, partitions: u32) -> Result<(), CallError> {
    let partitions_max = service.config.max_partitions;
    let had = service.store.check_growth(topic, partitions, partitions_max).await?;
    let first = topic.with_partition(0);
    let copied = subscriptions(service, &first).await?;
    let has_index = is_indexed(service, &first).await?;
    if has_index || !copied.is_empty() {
        create_all(service, topic, had..partitions, &copied).await?;
    }
    if has_index {
        let outcome = stream::iter(had..partitions)
            .map(|partition| index_one(service, topic.with_partition(partition)))
            .buffer_unordered(TOPICS_AT_A_TIME)
            .try_collect::<()>()
            .await;
        // Apache's brokers cannot index on request, and a retention keeps the messages without an index.
        if let Err(error) = outcome {
            if groups_hold(&service.policies.of(topic).await?) {
                return Err(error.into());
            }
            tracing::warn!(%topic, %error, "a new partition has no index until a Kafka client uses it");
        }
    }
    service.store.grow_partitions(topic, partitions, partitions_max).await?;
    // A subscription that was created meanwhile has only the former partitions.
    let mut added = subscriptions(service, &first).await?;
    added.retain(|name, _| !copied.contains_key(name));
    if !added.is_empty() {
        create_all(service, topic, had..partitions, &added).await?;
    }
    Ok(())
}

/// Creates the topic's missing partitions, each with the durable subscriptions of partition 0.
#[magnetar_common::boxed]
pub async fn create_missed(
    service: &BrokerService,
    topic: &TopicName,
    partitions: u32,
) -> Result<(), CallError> {
    let subscriptions = subscriptions(service, &topic.with_partition(0)).await?;
    let mut missed = Vec::new();
    for partition in 0..partitions {
        if !service.store.topic_exists(&topic.with_partition(partition)).await? {
            missed.push(partition);
        }
    }
    create_all(service, topic, missed, &subscriptions).await
}

async fn create_all(
    service: &BrokerService,
    topic: &TopicName,
    partitions: impl IntoIterator<Item = u32>,
    subscriptions: &BTreeMap<String, Subscription>,
) -> Result<(), CallError> {
    stream::iter(partitions)
        .map(|partition| create_one(service, topic.with_partition(partition), subscriptions))
        .buffer_unordered(TOPICS_AT_A_TIME)
        .try_collect()
        .await
}

async fn subscriptions(
    service: &BrokerService,
    partition: &TopicName,
) -> Result<BTreeMap<String, Subscription>, CallError> {
    if !service.store.topic_exists(partition).await? {
        return Ok(BTreeMap::new());
    }
    let mut subscriptions = stats(service, partition).await.required()?.subscriptions;
    subscriptions.retain(|name, subscription| subscription.is_durable && !is_internal_cursor(name));
    Ok(subscriptions)
}

/// Returns whether the topic is a partition, and partition 0 of the same topic has this durable subscription.
#[magnetar_common::boxed]
pub async fn first_partition_has(
    service: &BrokerService,
    topic: &TopicName,
    subscription: &str,
) -> Result<bool, CallError> {
    if topic.partition().is_none() {
        return Ok(false);
    }
    Ok(subscriptions(service, &topic.without_partition().with_partition(0)).await?.contains_key(subscription))
}

/// Counts the subscriptions and consumers that a topic holds itself. Partition 0 stands for a partitioned topic, because
/// clients subscribe to every partition.
#[magnetar_common::boxed]
pub async fn consumer_usage(service: &BrokerService, topic: &TopicName) -> Result<ConsumerUsage, CallError> {
    let first = if service.store.partitions(topic).await?.is_some() {
        topic.with_partition(0)
    } else {
        topic.clone()
    };
    if !service.store.topic_exists(&first).await? {
        return Ok(ConsumerUsage::default());
    }
    let mut subscriptions = stats(service, &first).await.required()?.subscriptions;
    subscriptions.retain(|name, _| !is_internal_cursor(name));
    let consumers = subscriptions.values().map(|subscription| subscription.consumers.len()).sum();
    Ok(ConsumerUsage { subscriptions: subscriptions.len(), consumers })
}

/// Returns whether a producer or a consumer is connected to the partition.
pub(crate) async fn has_clients(service: &BrokerService, partition: &TopicName) -> Result<bool, CallError> {
    if service.ownership.is_owned(partition) && service.topics.get(partition).is_none() {
        return Ok(false);
    }
    let Some(stats) = stats(service, partition).await.optional()? else { return Ok(false) };
    // A mirror reads its own partitions by offset.
    let own_readers = usize::from(service.policies.of(partition).await?.is_mirror);
    Ok(!stats.publishers.is_empty()
        || stats.subscriptions.values().any(|subscription| !subscription.consumers.is_empty())
        || stats.kafka.is_some_and(|index| index.consumers > own_readers))
}

/// Fails if the subscription has a consumer in one of the partitions. A deletion calls this first, so that a
/// refusal in one partition does not follow the deletion in the others. Topics that are no partitions are skipped.
#[magnetar_common::boxed]
pub async fn check_no_consumers(
    service: &BrokerService,
    topics: Vec<TopicName>,
    subscription: &str,
) -> Result<(), CallError> {
    stream::iter(topics)
        .map(|topic| check_no_consumers_in(service, topic, subscription))
        .buffer_unordered(TOPICS_AT_A_TIME)
        .try_collect()
        .await
}

async fn check_no_consumers_in(
    service: &BrokerService,
    topic: TopicName,
    subscription: &str,
) -> Result<(), CallError> {
    if topic.partition().is_none() || !service.store.topic_exists(&topic).await? {
        return Ok(());
    }
    let subscriptions = stats(service, &topic).await.required()?.subscriptions;
    if subscriptions.get(subscription).is_some_and(|found| !found.consumers.is_empty()) {
        let reason =
            format!("subscription '{subscription}' has consumers connected; close them, or use --force");
        return Err(TopicError::InUse(reason).into());
    }
    Ok(())
}

async fn stats(service: &BrokerService, partition: &TopicName) -> Answer<Stats> {
    let here = || async {
        let stats = service.topics.get_or_load(partition, false).await?.stats().await?;
        Ok(serde_json::from_value(serde_json::to_value(stats)?)?)
    };
    service.calls.call_owner(partition, &routes::read_topic(partition, TopicRead::Stats), here).await
}

async fn index_one(service: &BrokerService, partition: TopicName) -> Result<(), Unreachable> {
    let outcome = index_at_owner(service, &partition).await;
    outcome.map_err(|error| {
        Unreachable::new(format!("could not index {partition} for its Kafka groups: {error}"))
    })
}

async fn create_one(
    service: &BrokerService,
    partition: TopicName,
    subscriptions: &BTreeMap<String, Subscription>,
) -> Result<(), CallError> {
    let add = || async {
        match service.topics.add_partition(&partition).await {
            Ok(_) | Err(LoadError::Store(StoreError::Exists(_))) => Ok(()),
            Err(error) => Err(CallError::from(error)),
        }
    };
    service.calls.call_owner(&partition, &routes::add_partition(&partition), add).await.required()?;
    for (name, Subscription { subscription_properties: properties, .. }) in subscriptions {
        let copy = || async {
            let handle = service.topics.get_or_load(&partition, false).await?;
            match handle.copy_subscription(name, StartPosition::Earliest, properties.clone()).await {
                Ok(()) | Err(TopicError::Exists(_)) => Ok(()),
                Err(error) => Err(CallError::from(error)),
            }
        };
        let call = routes::create_subscription(&partition, name, properties);
        service.calls.call_owner(&partition, &call, copy).await.required()?;
    }
    Ok(())
}
