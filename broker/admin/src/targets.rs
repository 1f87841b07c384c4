//! The topics that a call is about: of a partitioned topic its partitions, wherever they are served.

use axum::http::Method;
use futures::stream::{self, StreamExt};
use magnetar_broker_core::access::Caller;
use magnetar_broker_core::namespace::{Owner, Policies};
use magnetar_broker_core::service::BrokerService;
pub(super) use magnetar_broker_core::service::partitions::TOPICS_AT_A_TIME;
use magnetar_broker_core::service::peers::topic_path;
use magnetar_broker_topic::Handle;
use magnetar_common::bundles::Bundles;
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::error::{AdminError, AdminResult};

/// The topic's handle, loaded if need be, never created.
pub(super) async fn load(service: &BrokerService, topic: &TopicName) -> AdminResult<Handle> {
    Ok(service.topics.get_or_load(topic, false).await?)
}

/// The partitions of a partitioned topic; otherwise the topic itself.
pub(super) async fn of_topic(service: &BrokerService, topic: &TopicName) -> AdminResult<Vec<TopicName>> {
    match service.store.partitions(topic).await? {
        Some(record) => Ok((0..record.partitions).map(|partition| topic.with_partition(partition)).collect()),
        None => Ok(vec![topic.clone()]),
    }
}

/// The same without partitions that were never used: they are empty, and asking one would create it.
pub(super) async fn used(service: &BrokerService, topic: &TopicName) -> AdminResult<Vec<TopicName>> {
    let mut used = Vec::new();
    for name in of_topic(service, topic).await? {
        if name == *topic || is_used(service, &name).await? {
            used.push(name);
        }
    }
    Ok(used)
}

/// Whether a partition may hold anything. Non-persistent ones have no records: only their owner knows.
pub(super) async fn is_used(service: &BrokerService, partition: &TopicName) -> AdminResult<bool> {
    Ok(partition.domain() == Domain::NonPersistent || service.store.topic_exists(partition).await?)
}

/// The namespace's policies, or 404.
pub(super) async fn policies(service: &BrokerService, namespace: &NamespaceName) -> AdminResult<Policies> {
    let found = service.store.namespace(namespace).await?;
    found.ok_or_else(|| AdminError::not_found(format!("namespace {namespace}")))
}

/// Where the namespace is cut, or 404.
pub(super) async fn bundles(service: &BrokerService, namespace: &NamespaceName) -> AdminResult<Bundles> {
    let policies = policies(service, namespace).await?;
    match &service.cluster {
        Some(cluster) => Ok(cluster.boundaries().get(namespace).await?.bundles),
        None => Ok(policies.bundles),
    }
}

/// What another broker answers about a topic that it serves. `call` is the rest of the path behind the topic's name.
pub(super) async fn ask_owner<T: DeserializeOwned>(
    service: &BrokerService,
    owner: &Owner,
    method: Method,
    topic: &TopicName,
    call: &str,
) -> AdminResult<T> {
    let path = format!("{}/{call}", topic_path(topic));
    let answer = service.call_broker(owner, method, &path, "").await?;
    if !answer.is_success() {
        return Err(answer.into());
    }
    serde_json::from_slice(&answer.body).map_err(AdminError::internal)
}

/// A call about one topic, as its caller would make it at the topic's owner.
pub(super) struct Call<'a> {
    pub(super) caller: &'a Caller,
    pub(super) topic: &'a TopicName,
    /// What follows the topic's name in the path.
    pub(super) rest: &'a str,
    /// With one it is a POST.
    pub(super) body: Option<Value>,
}

impl Call<'_> {
    /// The owner's answer, or `here` if this broker is the owner.
    pub(super) async fn or<T: DeserializeOwned>(
        self,
        service: &BrokerService,
        here: impl Future<Output = AdminResult<T>>,
    ) -> AdminResult<T> {
        let Some(owner) = service.remote_owner(self.topic).await? else { return here.await };
        let (method, body) =
            self.body.map_or((Method::GET, String::new()), |body| (Method::POST, body.to_string()));
        let path = format!("{}/{}", topic_path(self.topic), self.rest);
        let answer = service.call_broker_for(Some(self.caller), &owner, method, &path, body.into()).await?;
        if answer.is_success() { answer.json().map_err(AdminError::internal) } else { Err(answer.into()) }
    }
}

/// The topics of a namespace that are stored. A partition that was never used is not; working on it would create it.
pub(super) async fn stored(
    service: &BrokerService,
    namespace: &NamespaceName,
) -> AdminResult<Vec<TopicName>> {
    let mut stored = Vec::new();
    for topic in service.store.topics(namespace).await? {
        if service.store.topic_exists(&topic).await? {
            stored.push(topic);
        }
    }
    Ok(stored)
}

/// Closes the topics, as many as possible at a time; their clients come back.
pub(super) async fn unload(service: &BrokerService, topics: Vec<TopicName>) -> AdminResult<()> {
    let close = |topic: TopicName| async move { service.topics.unload(&topic).await };
    let mut outcomes = stream::iter(topics).map(close).buffer_unordered(TOPICS_AT_A_TIME);
    let mut failure = None;
    while let Some(outcome) = outcomes.next().await {
        failure = failure.or(outcome.err());
    }
    failure.map_or(Ok(()), |error| Err(error.into()))
}
