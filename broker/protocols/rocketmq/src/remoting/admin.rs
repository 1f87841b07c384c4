//! Handles the requests with which `mqadmin` and the admin library change topics and groups.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use magnetar_broker_cluster::node::partitions::{self, TOPICS_AT_A_TIME};
use magnetar_broker_topic::is_internal_cursor;
use magnetar_common::topic_name::{Domain, Form, TopicName};
use magnetar_proto_rocketmq::frame::Command;
use serde::Deserialize;
use serde_json::{Value, json};

use super::request::{Request, success};
use super::routes::READ_AND_WRITE;
use super::statistics::by_queue;
use crate::calls::GroupWork;
use crate::clients::group_name;
use crate::failure::{Kind, Outcome};
use crate::groups::Settings;
use crate::names;

/// Maximum number of topics among which those of a group without members are searched.
pub(super) const SEARCHED_TOPICS_MAX: usize = 1_000;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct GroupConfig {
    group_name: String,
    retry_max_times: Option<u32>,
    #[serde(default)]
    consume_message_orderly: bool,
    consume_enable: Option<bool>,
    #[serde(default)]
    group_retry_policy: Value,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ConsumeMode {
    topic: String,
    consumer_group: String,
    mode: String,
}

impl Request<'_> {
    /// Creates a topic, or adds queues to it. Every topic takes every type of message.
    pub(super) async fn update_topic(&self) -> Outcome<Command> {
        let rocketmq = self.rocketmq;
        let topic = self.topic()?;
        self.client.check_administrator().await?;
        if self.optional::<u8>("perm")?.is_some_and(|bits| bits & READ_AND_WRITE != READ_AND_WRITE) {
            return Err(Kind::Invalid
                .because("a topic is always readable and writable; use Magnetar's permissions instead"));
        }
        let queues = self.required::<u32>("writeQueueNums")?.max(self.required("readQueueNums")?);
        let described = match rocketmq.describe_within(&topic, Duration::ZERO).await {
            Err(failure) if failure.kind == Kind::NoTopic => rocketmq.create(&topic, queues).await?,
            described => described?,
        };
        if queues == described.queues() || names::is_implicit(&topic) {
            return Ok(success());
        }
        if queues < described.queues() || described.partitions == 0 || queues > names::QUEUES_MAX {
            let rule =
                format!("a partitioned topic can grow to {} queues, and none can shrink", names::QUEUES_MAX);
            return Err(Kind::Invalid
                .because(format_args!("topic {topic} has {} queues; {rule}", described.queues())));
        }
        partitions::grow(&rocketmq.service, &topic, queues).await?;
        rocketmq.describe_within(&topic, Duration::ZERO).await.map(|_| success())
    }

    /// Serves the name server's only setting, which marks a topic as ordered. It needs no storage, because every queue is.
    pub(super) async fn order_setting(&self) -> Outcome<Command> {
        self.client.check_administrator().await?;
        if self.text("namespace")? != "ORDER_TOPIC_CONFIG" {
            return Err(Kind::Unsupported.because("the name server stores no settings"));
        }
        Ok(success().with("value", ""))
    }

    /// Returns the retry topics of the groups that are connected here, or have an offset in one of these topics. Tools
    /// find groups by them.
    pub(super) async fn retry_topics(&self, topics: &BTreeSet<TopicName>) -> Outcome<BTreeSet<TopicName>> {
        let store = &self.rocketmq.service.store;
        let namespace = &self.client.namespace;
        let mut stored = store.topics(namespace).await?;
        stored.retain(|partition| topics.contains(&partition.without_partition()));
        let cursors = |partition: TopicName| async move { store.cursors(&partition).await };
        let names: Vec<Vec<String>> =
            stream::iter(stored).map(cursors).buffered(TOPICS_AT_A_TIME).try_collect().await?;
        let connected = self.rocketmq.state.clients.consumer_groups(namespace);
        let groups = names.iter().flatten().filter(|name| !is_internal_cursor(name)).chain(&connected);
        Ok(groups.filter_map(|group| names::retries_of(namespace, group).ok()).collect())
    }

    /// Deletes a topic although clients use it. A tool also deletes topics that may not exist.
    pub(super) async fn delete_topic(&self) -> Outcome<Command> {
        let service = &self.rocketmq.service;
        let topic = self.topic()?;
        self.client.check_administrator().await?;
        if service.store.partitions(&topic).await?.is_some() {
            service.deletions.delete_partitioned(&topic, true).await?;
        } else if service.store.topic_exists(&topic).await? {
            service.deletions.delete_plain(&topic).await?;
        }
        drop(self.rocketmq.describe_within(&topic, Duration::ZERO).await);
        Ok(success())
    }

    pub(super) async fn update_group(&self) -> Outcome<Command> {
        let config: GroupConfig = self.json()?;
        self.client.check_administrator().await?;
        if config.consume_enable == Some(false) {
            return Err(
                Kind::Invalid.because("a group cannot be disabled; use Magnetar's permissions instead")
            );
        }
        let policy = &config.group_retry_policy;
        let exponential = &policy["exponentialRetryPolicy"];
        let delays: Vec<u64> =
            match [&exponential["initial"], &exponential["max"], &exponential["multiplier"]]
                .map(Value::as_u64)
            {
                [Some(first), Some(max), Some(factor)] if policy["type"] == "EXPONENTIAL" => {
                    (0..32).map(|retry| first.saturating_mul(factor.saturating_pow(retry)).min(max)).collect()
                }
                _ => policy["customizedRetryPolicy"]["next"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .filter_map(Value::as_u64)
                    .collect(),
            };
        let change = |mut settings: Settings| {
            settings.retries_max = config.retry_max_times.unwrap_or(settings.retries_max);
            settings.is_ordered = config.consume_message_orderly;
            settings.retry_delays_ms = delays.clone();
            Some(settings)
        };
        self.rocketmq
            .change_group(&self.client.namespace, names::check_group(&config.group_name)?, change)
            .await
            .map(|()| success())
    }

    pub(super) async fn set_consume_mode(&self) -> Outcome<Command> {
        let ConsumeMode { topic, consumer_group, mode } = self.json()?;
        self.client.check_administrator().await?;
        self.client.topic(&topic)?;
        let change = |mut settings: Settings| {
            settings.popped_topics.remove(&topic);
            settings.popped_topics.extend((mode == "POP").then(|| topic.clone()));
            Some(settings)
        };
        self.rocketmq
            .change_group(&self.client.namespace, names::check_group(&consumer_group)?, change)
            .await
            .map(|()| success())
    }

    /// Deletes a group's settings and its subscriptions, which would otherwise keep messages for ever.
    pub(super) async fn delete_group(&self) -> Outcome<Command> {
        let group = names::check_group(self.text("groupName")?)?;
        self.client.check_administrator().await?;
        for topic in self.topics_with(group).await? {
            for partition in self.rocketmq.describe(&topic).await?.all_partitions() {
                self.rocketmq.ask_for(&partition, group, GroupWork::Delete).await?;
            }
        }
        self.rocketmq.change_group(&self.client.namespace, group, |_| None).await.map(|()| success())
    }

    pub(super) async fn reset_offsets(&self) -> Outcome<Command> {
        let topic = self.topic()?;
        let group = self.text("group")?;
        self.client.check_consumer(&topic, group).await?;
        if self.unsigned("offset")?.is_some() {
            return Err(Kind::Unsupported.because("a group can be reset to a time, and not to an offset"));
        }
        let unix_ms = self.unsigned("timestamp")?;
        let only = self.unsigned("queueId")?;
        let partitions = self.rocketmq.describe(&topic).await?.all_partitions();
        // A mistyped name would get a subscription, which keeps messages for ever.
        let mut exists = self.rocketmq.stored_settings(&self.client.namespace, group).await?.is_some();
        for partition in &partitions {
            exists = exists || self.rocketmq.service.store.has_subscription(partition, group).await?;
        }
        if !exists && self.rocketmq.members(group_name(&self.client.namespace, group)).await?.is_empty() {
            return Err(Kind::NoGroup
                .because(format_args!("group {group:?} does not exist; create it with updateSubGroup")));
        }
        let mut offsets = Vec::new();
        for partition in partitions {
            if only.is_none_or(|only| only == u64::from(partition.partition().unwrap_or(0))) {
                let offset =
                    self.rocketmq.ask_for(&partition, group, GroupWork::Reset { unix_ms }).await?.offset()?;
                offsets.push((partition, json!(offset)));
            }
        }
        Ok(success().with_body(format!(r#"{{"offsetTable":{}}}"#, by_queue(&offsets))))
    }

    /// Returns the namespace's topics that RocketMQ's clients can name.
    pub(super) async fn all_topics(&self) -> Outcome<BTreeSet<TopicName>> {
        let store = &self.rocketmq.service.store;
        let namespace = &self.client.namespace;
        let stored = store
            .topics(namespace)
            .await?
            .into_iter()
            .filter(|topic| topic.domain() == Domain::Persistent && topic.form() == Form::Regular);
        let all = stored
            .map(|topic| topic.without_partition())
            .chain(store.partitioned_topics(Domain::Persistent, namespace).await?);
        Ok(all.filter(|topic| self.client.topic(topic.local()).is_ok()).collect())
    }

    /// Returns the topics in which a group has an offset.
    pub(super) async fn topics_with(&self, group: &str) -> Outcome<Vec<TopicName>> {
        let service = &self.rocketmq.service;
        let stored = service.store.topics(&self.client.namespace).await?.into_iter();
        let stored = Vec::from_iter(stored.filter(|topic| {
            self.client
                .topic(topic.without_partition().local())
                .is_ok_and(|whole| whole == topic.without_partition())
        }));
        let whole = BTreeSet::from_iter(stored.iter().map(TopicName::without_partition));
        if whole.len() > SEARCHED_TOPICS_MAX {
            return Err(Kind::Invalid.because(format_args!("the namespace has more than {SEARCHED_TOPICS_MAX} topics; name the topic, or use `magnetar admin topics`")));
        }
        let with_group = |partition: TopicName| async move {
            Outcome::Ok(
                service
                    .store
                    .has_subscription(&partition, group)
                    .await?
                    .then(|| partition.without_partition()),
            )
        };
        let found: BTreeSet<_> =
            stream::iter(stored).map(with_group).buffered(TOPICS_AT_A_TIME).try_collect().await?;
        Ok(found.into_iter().flatten().collect())
    }
}
