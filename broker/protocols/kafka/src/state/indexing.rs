//! Registers a group in the topics that it begins to read, and indexes their partitions.
//!
//! Only an indexed partition has offsets, reports a lag and keeps its messages for groups. A group can join or commit before
//! any Kafka client has used the partition. A commit indexes a topic with a retention too, because that can be removed.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_cluster::jobs::within;
use magnetar_broker_cluster::node::indexing::index_at_owner;
use magnetar_broker_maintenance::readers::groups;
use magnetar_broker_topic::retention::groups_hold;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_kafka::Code;

use super::Kafka;
use crate::context::DESCRIPTION_AGE_MAX;
use crate::groups::{GroupName, Partition};
use crate::offsets_view::is_view;

/// Maximum time for which a commit waits. Indexing that has begun continues while the client retries.
const TIMEOUT: Duration = Duration::from_secs(5);
const CONCURRENCY: usize = 16;

const RETRY: Code = Code::CoordinatorLoadInProgress;

struct Target {
    partition: TopicName,
    /// Whether the commit fails without this partition's index.
    is_required: bool,
}

impl Kafka {
    /// Registers a group in these topics, and indexes their partitions. `committed` has the partitions of its first commit.
    ///
    /// The group goes on while the metadata store is unavailable. A partition asks the coordinators before it deletes a message,
    /// and then registers the groups that its record lacks.
    pub(crate) async fn begin_reading(
        &self,
        group: &GroupName,
        topics: &BTreeSet<TopicName>,
        committed: &BTreeSet<Partition>,
    ) -> Result<(), Code> {
        let service = &self.service;
        let topics = &BTreeSet::from_iter(topics.iter().filter(|topic| !is_view(topic)).cloned());
        let register = |topic: TopicName| async move {
            let outcome = service
                .reads
                .unless_silent(groups::register(&service.readers, &topic, group.to_string()))
                .await;
            if let Err(error) | Ok(Err(error)) = outcome {
                tracing::warn!(%topic, %group, %error, "could not register a Kafka group; its topic does so before it deletes a message");
            }
        };
        let registering = stream::iter(topics.clone()).for_each_concurrent(CONCURRENCY, register);
        within(&service.clock, TIMEOUT, registering).await;
        self.index(topics, committed).await
    }

    /// Indexes the partitions of `topics`. Returns a retriable code if a partition in `committed` would not keep its messages.
    /// The failure of another partition is only logged, so that it does not stop the group in the healthy ones.
    async fn index(&self, topics: &BTreeSet<TopicName>, committed: &BTreeSet<Partition>) -> Result<(), Code> {
        let mut targets = Vec::new();
        for topic in topics {
            let described = self.describe(topic, DESCRIPTION_AGE_MAX).await.map_err(|_| RETRY)?;
            let Some(described) = described else { continue };
            let is_held = groups_hold(&self.service.policies.of(topic).await.map_err(|_| RETRY)?);
            if !is_held && committed.is_empty() {
                continue;
            }
            for number in 0..described.partitions() {
                let Some(partition) = described.partition(number) else { continue };
                let is_required = is_held && committed.contains(&(topic.clone(), number));
                targets.push(Target { partition, is_required });
            }
        }
        targets.sort_by_key(|target| !target.is_required);

        let mut required = targets.iter().filter(|target| target.is_required).count();
        let mut failure = None;
        let index_all = async {
            let mut outcomes = stream::iter(targets)
                .map(|target: Target| async move {
                    let outcome = index_at_owner(&self.service, &target.partition).await;
                    (target, outcome)
                })
                .buffer_unordered(CONCURRENCY);
            while let Some((target, outcome)) = outcomes.next().await {
                match outcome {
                    Ok(()) => required -= usize::from(target.is_required),
                    Err(error) => failure = Some(format!("{}: {error}", target.partition)),
                }
            }
        };
        if within(&self.service.clock, TIMEOUT, index_all).await.is_none() {
            failure = Some(format!("not finished within {TIMEOUT:?}"));
        }
        if let Some(reason) = failure {
            tracing::warn!(%reason, "could not index every partition for a Kafka group; the next fetch from each indexes it");
        }
        if required == 0 { Ok(()) } else { Err(RETRY) }
    }
}
