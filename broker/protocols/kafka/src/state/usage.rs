//! Counts the groups and members that read given topics, across all coordinators of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::try_join_all;
use magnetar_broker_cluster::groups::{GROUP_USAGE, GroupsError};
use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_topic::ConsumerUsage;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_kafka::Code;

use super::Kafka;
use super::coordination::groups_topic;
use crate::groups::{Coordinator, UsageByTopic};

impl Kafka {
    pub(crate) async fn usage(&self, topics: &BTreeSet<TopicName>) -> Result<UsageByTopic, GroupsError> {
        if topics.is_empty() || self.service.store.partitions(&groups_topic()).await?.is_none() {
            return Ok(UsageByTopic::new());
        }
        let (coordinators, brokers) = self.all_coordinators().await.map_err(unavailable)?;
        let here = usage_at(&coordinators, topics).await?;
        let elsewhere =
            try_join_all(brokers.iter().map(|broker| self.usage_at_broker(broker, topics))).await?;
        Ok(sum(elsewhere.into_iter().chain([here])))
    }

    /// Returns the usage of the named topics at this broker's coordinators, in response to another broker's
    /// request.
    pub(crate) async fn serve_usage(
        &self,
        names: Vec<String>,
    ) -> Result<BTreeMap<String, ConsumerUsage>, GroupsError> {
        let topics: Result<BTreeSet<TopicName>, _> = names.iter().map(|name| name.parse()).collect();
        let topics = topics.map_err(|error| StoreError::Invalid(error.to_string()))?;
        let (coordinators, _) = self.all_coordinators().await.map_err(unavailable)?;
        let usage = usage_at(&coordinators, &topics).await?;
        Ok(usage.into_iter().map(|(topic, usage)| (topic.to_string(), usage)).collect())
    }

    async fn usage_at_broker(
        &self,
        broker: &Owner,
        topics: &BTreeSet<TopicName>,
    ) -> Result<UsageByTopic, GroupsError> {
        let call = GROUP_USAGE.call(&topics.iter().map(TopicName::to_string).collect());
        let by_name = match self.service.calls.call(broker, &call).await.required() {
            Ok(by_name) => by_name,
            // Apache's brokers have no groups.
            Err(error) if error.may_lack_route() => return Ok(UsageByTopic::new()),
            Err(error) => return Err(GroupsError::CoordinatorUnavailable(error.to_string())),
        };
        Ok(topics.iter().filter_map(|topic| Some((topic.clone(), *by_name.get(topic.as_str())?))).collect())
    }
}

async fn usage_at(
    coordinators: &[Coordinator],
    topics: &BTreeSet<TopicName>,
) -> Result<UsageByTopic, GroupsError> {
    let counts = try_join_all(coordinators.iter().map(|coordinator| coordinator.usage(None, topics.clone())));
    Ok(sum(counts.await.map_err(unavailable)?))
}

fn sum(parts: impl IntoIterator<Item = UsageByTopic>) -> UsageByTopic {
    let mut total = UsageByTopic::new();
    for (topic, usage) in parts.into_iter().flatten() {
        *total.entry(topic).or_default() += usage;
    }
    total
}

fn unavailable(code: Code) -> GroupsError {
    GroupsError::CoordinatorUnavailable(format!("{code:?}"))
}
