//! Adds and inspects partitions, on whichever broker serves them. New partitions must have the topic's
//! durable subscriptions before messages are published to them.

use std::collections::BTreeMap;

use axum::http::Method;
use futures::stream::{self, StreamExt, TryStreamExt};
use magnetar_broker_topic::{ConsumerUsage, IndexStats, StartPosition, TopicError, is_internal_cursor};
use magnetar_common::topic_name::{TopicName, encode};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::BrokerService;
use super::indexing::{index_at_owner, is_indexed};
use super::peers::{PeerAnswer, Unreachable, topic_path};
use crate::namespace::{LoadError, StoreError};

/// Maximum number of topics that one operation works on concurrently. It is high enough to hide ledger
/// latency, and low enough that an operation on a thousand partitions does not monopolize the bookies.
pub const TOPICS_AT_A_TIME: usize = 16;

/// The reason why an operation that spans several brokers did not complete. The operation can be retried.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    #[error(transparent)]
    Here(#[from] LoadError),
    #[error(transparent)]
    Unreachable(#[from] Unreachable),
    #[error("another broker responded with status {}: {}", .0.status, String::from_utf8_lossy(&.0.body))]
    Refused(PeerAnswer),
    #[error("could not decode the response for a partition or segment: {0}")]
    Stats(#[from] serde_json::Error),
}

impl ChangeError {
    /// Returns whether the request reached a broker that does not serve the topic at the moment, so that a
    /// new lookup may help.
    pub(crate) fn has_moved(&self) -> bool {
        match self {
            ChangeError::Here(error) => {
                matches!(error, LoadError::NotServed(_) | LoadError::Topic(TopicError::NotReady(_)))
            }
            ChangeError::Refused(answer) => answer.status == 503,
            ChangeError::Unreachable(_) | ChangeError::Stats(_) => false,
        }
    }

    /// Returns whether the topic does not exist, here or according to another broker.
    pub fn is_not_found(&self) -> bool {
        match self {
            ChangeError::Here(error) => matches!(error, LoadError::NotFound(_)),
            ChangeError::Refused(answer) => answer.status == 404,
            ChangeError::Unreachable(_) | ChangeError::Stats(_) => false,
        }
    }
}

impl From<StoreError> for ChangeError {
    fn from(error: StoreError) -> Self {
        ChangeError::Here(error.into())
    }
}

impl From<TopicError> for ChangeError {
    fn from(error: TopicError) -> Self {
        ChangeError::Here(error.into())
    }
}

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
pub async fn grow(service: &BrokerService, topic: &TopicName, partitions: u32) -> Result<(), ChangeError> {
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
        // A broker of an earlier release cannot index on request, and a retention keeps the messages without an index.
        if let Err(error) = outcome {
            if !service.policies.of(topic).await?.has_retention {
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
) -> Result<(), ChangeError> {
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
) -> Result<(), ChangeError> {
    stream::iter(partitions)
        .map(|partition| create_one(service, topic.with_partition(partition), subscriptions))
        .buffer_unordered(TOPICS_AT_A_TIME)
        .try_collect()
        .await
}

async fn subscriptions(
    service: &BrokerService,
    partition: &TopicName,
) -> Result<BTreeMap<String, Subscription>, ChangeError> {
    if !service.store.topic_exists(partition).await? {
        return Ok(BTreeMap::new());
    }
    let mut subscriptions = stats(service, partition).await?.subscriptions;
    subscriptions.retain(|name, subscription| subscription.is_durable && !is_internal_cursor(name));
    Ok(subscriptions)
}

/// Returns whether the topic is a partition, and partition 0 of the same topic has this durable subscription.
#[magnetar_common::boxed]
pub async fn first_partition_has(
    service: &BrokerService,
    topic: &TopicName,
    subscription: &str,
) -> Result<bool, ChangeError> {
    if topic.partition().is_none() {
        return Ok(false);
    }
    Ok(subscriptions(service, &topic.without_partition().with_partition(0)).await?.contains_key(subscription))
}

/// Counts the subscriptions and consumers that a topic holds itself. Partition 0 stands for a partitioned topic, because
/// clients subscribe to every partition.
#[magnetar_common::boxed]
pub async fn consumer_usage(
    service: &BrokerService,
    topic: &TopicName,
) -> Result<ConsumerUsage, ChangeError> {
    let first = if service.store.partitions(topic).await?.is_some() {
        topic.with_partition(0)
    } else {
        topic.clone()
    };
    if !service.store.topic_exists(&first).await? {
        return Ok(ConsumerUsage::default());
    }
    let mut subscriptions = stats(service, &first).await?.subscriptions;
    subscriptions.retain(|name, _| !is_internal_cursor(name));
    let consumers = subscriptions.values().map(|subscription| subscription.consumers.len()).sum();
    Ok(ConsumerUsage { subscriptions: subscriptions.len(), consumers })
}

/// Returns whether a producer or a consumer is connected to the partition.
pub(crate) async fn has_clients(service: &BrokerService, partition: &TopicName) -> Result<bool, ChangeError> {
    if service.ownership.is_owned(partition) && service.topics.get(partition).is_none() {
        return Ok(false);
    }
    let stats = match stats(service, partition).await {
        Ok(stats) => stats,
        Err(error) if error.is_not_found() => return Ok(false),
        Err(error) => return Err(error),
    };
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
) -> Result<(), ChangeError> {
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
) -> Result<(), ChangeError> {
    if topic.partition().is_none() || !service.store.topic_exists(&topic).await? {
        return Ok(());
    }
    let subscriptions = stats(service, &topic).await?.subscriptions;
    if subscriptions.get(subscription).is_some_and(|found| !found.consumers.is_empty()) {
        let reason =
            format!("subscription '{subscription}' has consumers connected; close them, or use --force");
        return Err(TopicError::InUse(reason).into());
    }
    Ok(())
}

async fn stats(service: &BrokerService, partition: &TopicName) -> Result<Stats, ChangeError> {
    let stats = match service.remote_owner(partition).await? {
        Some(owner) => match service
            .call_broker(&owner, Method::GET, &format!("{}/stats", topic_path(partition)), "")
            .await?
        {
            answer if answer.is_success() => serde_json::from_slice(&answer.body)?,
            answer => return Err(ChangeError::Refused(answer)),
        },
        None => {
            let stats = service.topics.get_or_load(partition, false).await?.stats().await?;
            serde_json::from_value(serde_json::to_value(stats)?)?
        }
    };
    Ok(stats)
}

async fn index_one(service: &BrokerService, partition: TopicName) -> Result<(), Unreachable> {
    let outcome = index_at_owner(service, &partition).await;
    outcome.map_err(|error| Unreachable(format!("could not index {partition} for its Kafka groups: {error}")))
}

async fn create_one(
    service: &BrokerService,
    partition: TopicName,
    subscriptions: &BTreeMap<String, Subscription>,
) -> Result<(), ChangeError> {
    if let Some(owner) = service.remote_owner(&partition).await? {
        let path = topic_path(&partition);
        let put = async |path: String, body: Value| {
            let body = body.to_string();
            let answer = service.call_broker(&owner, Method::PUT, &path, body).await?;
            match answer.status {
                200..300 | 409 => Ok(()),
                _ => Err(ChangeError::Refused(answer)),
            }
        };
        put(format!("{path}?magnetarAddPartition=true"), json!({})).await?;
        for (name, subscription) in subscriptions {
            let name = encode(name);
            let earliest =
                json!({ "ledgerId": -1, "entryId": -1, "properties": subscription.subscription_properties });
            put(format!("{path}/subscription/{name}"), earliest).await?;
        }
        return Ok(());
    }
    let handle = match service.topics.add_partition(&partition).await {
        Err(LoadError::Store(StoreError::Exists(_))) => service.topics.get_or_load(&partition, false).await?,
        created => created?,
    };
    for (name, subscription) in subscriptions {
        let properties = subscription.subscription_properties.clone();
        match handle.copy_subscription(name, StartPosition::Earliest, properties).await {
            Ok(()) | Err(TopicError::Exists(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
