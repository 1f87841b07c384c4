//! Partitions are added and deleted, wherever they are served. New ones must have the topic's durable subscriptions before
//! messages are published to them.

use std::collections::BTreeMap;

use axum::http::Method;
use futures::stream::{self, StreamExt, TryStreamExt};
use magnetar_common::topic_name::{TopicName, encode};
use serde::Deserialize;
use serde_json::{Value, json};

use super::BrokerService;
use super::peers::{PeerAnswer, Unreachable, topic_path};
use crate::namespace::{LoadError, StoreError};
use crate::topic::{StartPosition, TopicError, is_internal_cursor};

/// Topics that one call works on at the same time: enough to hide the latency of a ledger, few enough that a call over
/// a thousand partitions leaves the bookies to others.
pub(crate) const TOPICS_AT_A_TIME: usize = 16;

/// Why a change did not come to its end. It can be repeated.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ChangeError {
    #[error(transparent)]
    Here(#[from] LoadError),
    #[error(transparent)]
    Unreachable(#[from] Unreachable),
    #[error("another broker answers {} {}", .0.status, String::from_utf8_lossy(&.0.body))]
    Refused(PeerAnswer),
    #[error("the answer of a partition or segment cannot be understood: {0}")]
    Stats(#[from] serde_json::Error),
}

impl ChangeError {
    /// Whether a topic was not, or no more, where it was looked for.
    pub(crate) fn has_moved(&self) -> bool {
        match self {
            ChangeError::Here(error) => {
                matches!(error, LoadError::NotServed(_) | LoadError::Topic(TopicError::NotReady(_)))
            }
            ChangeError::Refused(answer) => answer.status == 503,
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
    subscriptions: BTreeMap<String, Subscription>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Subscription {
    is_durable: bool,
    #[serde(default)]
    subscription_properties: BTreeMap<String, String>,
}

/// Raises the number of partitions. New ones get the durable subscriptions of partition 0, each from its beginning.
pub(crate) async fn grow(
    service: &BrokerService,
    topic: &TopicName,
    partitions: u32,
) -> Result<(), ChangeError> {
    let partitions_max = service.config.max_partitions;
    let had = service.store.check_growth(topic, partitions, partitions_max).await?;
    let subscriptions = subscriptions(service, &topic.with_partition(0)).await?;
    if !subscriptions.is_empty() {
        create_all(service, topic, had..partitions, &subscriptions).await?;
    }
    Ok(service.store.grow_partitions(topic, partitions, partitions_max).await?)
}

/// Creates those of the partitions that are not there, with what partition 0 has.
pub(crate) async fn create_missed(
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
    let Stats { mut subscriptions } = stats;
    subscriptions.retain(|name, subscription| subscription.is_durable && !is_internal_cursor(name));
    Ok(subscriptions)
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
        put(path.clone(), json!({})).await?;
        for (name, subscription) in subscriptions {
            let name = encode(name);
            let earliest =
                json!({ "ledgerId": -1, "entryId": -1, "properties": subscription.subscription_properties });
            put(format!("{path}/subscription/{name}"), earliest).await?;
        }
        return Ok(());
    }
    let handle = match service.topics.create(&partition).await {
        Err(LoadError::Store(StoreError::Exists(_))) => service.topics.get_or_load(&partition, false).await?,
        created => created?,
    };
    for (name, subscription) in subscriptions {
        let properties = subscription.subscription_properties.clone();
        match handle.create_subscription(name, StartPosition::Earliest, properties).await {
            Ok(()) | Err(TopicError::Exists(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Deletes a topic wherever it is served. One that does not exist is fine.
pub(crate) async fn delete(
    service: &BrokerService,
    topic: &TopicName,
    force: bool,
) -> Result<(), ChangeError> {
    if let Some(owner) = service.remote_owner(topic).await? {
        let path = format!("{}?force={force}", topic_path(topic));
        let answer = service.call_broker(&owner, Method::DELETE, &path, "").await?;
        return match answer.status {
            200..300 | 404 => Ok(()),
            _ => Err(ChangeError::Refused(answer)),
        };
    }
    match service.delete_topic(topic, force).await {
        Ok(()) | Err(LoadError::NotFound(_)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Deletes all partitions, wherever they are served, then the record. Can be repeated after a failure.
pub(crate) async fn delete_partitioned(
    service: &BrokerService,
    topic: &TopicName,
    force: bool,
) -> Result<(), ChangeError> {
    let record = service.store.partitions(topic).await?.ok_or_else(|| LoadError::NotFound(topic.clone()))?;
    if force {
        // Its clients must not bring back partitions that are deleted already.
        service.store.begin_deletion(topic).await?;
    }
    for partition in 0..record.partitions {
        delete(service, &topic.with_partition(partition), force).await?;
    }
    // Before the record, without which a second try would find nothing to do.
    service.forget_topic(topic).await?;
    Ok(service.store.delete_partitioned(topic).await?)
}
