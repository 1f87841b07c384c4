//! Gives the rest of the broker access to Kafka's consumer groups.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use magnetar_broker_cluster::groups::{Deleted, Group, Groups, GroupsError, TopicGroups};
use magnetar_broker_core::service::{self, BrokerService};
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_topic::transactions::{Decision, TransactionError};
use magnetar_broker_topic::{ConsumerUsage, GroupOffset};
use magnetar_common::topic_name::{NamespaceName, TopicName};
use magnetar_proto_kafka::Code;

use super::state::{Kafka, State, TopicDescription, shard_topic};
use crate::groups::{CommittedOffset, Description, GroupName, HOLD_PARTITION, Partition, STATE_TOPIC};

pub(crate) struct StoredGroups {
    pub(crate) service: Weak<BrokerService>,
    pub(crate) state: Arc<State>,
}

impl StoredGroups {
    fn kafka(&self) -> Result<Kafka, StoreError> {
        Ok(Kafka { service: service::upgrade(&self.service)?, state: Arc::clone(&self.state) })
    }
}

impl Groups for StoredGroups {
    fn forget<'a>(&'a self, deleted: Deleted<'a>) -> BoxFuture<'a, Result<(), StoreError>> {
        async move {
            match deleted {
                Deleted::Namespace(namespace) => self.kafka()?.forget_namespace(namespace).await,
                Deleted::Topic(topic) => self.kafka()?.forget_topic(topic).await,
            }
        }
        .boxed()
    }

    fn serve_purge(&self, request: serde_json::Value) -> BoxFuture<'_, Result<(), StoreError>> {
        async move { self.kafka()?.serve_purge(request).await }.boxed()
    }

    fn of_topic<'a>(
        &'a self,
        topic: &'a TopicName,
    ) -> BoxFuture<'a, Result<Option<TopicGroups>, GroupsError>> {
        async move { groups_of_topic(self.kafka()?, topic).await }.boxed()
    }

    fn readers<'a>(
        &'a self,
        shards: Vec<u32>,
        topic: &'a TopicName,
    ) -> BoxFuture<'a, Result<Vec<GroupOffset>, GroupsError>> {
        async move { readers(self.kafka()?, shards, topic).await }.boxed()
    }

    fn usage<'a>(&'a self, topic: &'a TopicName) -> BoxFuture<'a, Result<ConsumerUsage, GroupsError>> {
        async move { Ok(self.kafka()?.usage(&[topic.clone()].into()).await?.remove(topic).unwrap_or_default()) }.boxed()
    }

    fn serve_usage(
        &self,
        topics: Vec<String>,
    ) -> BoxFuture<'_, Result<BTreeMap<String, ConsumerUsage>, GroupsError>> {
        async move { self.kafka()?.serve_usage(topics).await }.boxed()
    }

    fn state_topic_of<'a>(&'a self, group: &'a str) -> BoxFuture<'a, Result<TopicName, GroupsError>> {
        async move {
            let kafka = self.kafka()?;
            let shard = self.state.coordinators.locate(&kafka.service.node, group).await;
            shard.map(shard_topic).map_err(unavailable)
        }
        .boxed()
    }

    fn serves(&self, shard: u32, group: String) -> BoxFuture<'_, Result<bool, GroupsError>> {
        async move {
            let kafka = self.kafka()?;
            self.state.coordinators.serves(&kafka.service.node, shard, group).await.map_err(unavailable)
        }
        .boxed()
    }

    fn end_transaction<'a>(
        &'a self,
        group: &'a str,
        decision: Decision,
    ) -> BoxFuture<'a, Result<(), TransactionError>> {
        let end = async move {
            let name = GroupName::parse(group).ok_or(Code::InvalidGroupId)?;
            let kafka = self.kafka().map_err(|_| Code::NotCoordinator)?;
            kafka.coordinator_of(&name).await?.end_transaction(name, decision).await
        };
        end.map(move |ended| {
            ended.map_err(|code| {
                TransactionError::Unavailable(format!("group {group:?} is unavailable: {code:?}"))
            })
        })
        .boxed()
    }

    fn shards(&self) -> BoxFuture<'_, Result<Vec<TopicName>, StoreError>> {
        async move {
            let kafka = self.kafka()?;
            let count = STATE_TOPIC.read_count(&kafka.service).await?;
            Ok(Vec::from_iter((0..count).map(shard_topic)))
        }
        .boxed()
    }

    fn export(
        &self,
        shard: u32,
        namespace: Option<NamespaceName>,
    ) -> BoxFuture<'_, Result<Vec<serde_json::Value>, GroupsError>> {
        async move { self.kafka()?.export_offsets(shard, namespace).await.map_err(unavailable) }.boxed()
    }

    fn import(&self, offsets: Vec<serde_json::Value>) -> BoxFuture<'_, Result<(), GroupsError>> {
        async move { self.kafka()?.import_offsets(offsets).await.map_err(unavailable) }.boxed()
    }

    fn create_shards(&self) -> BoxFuture<'_, Result<(), StoreError>> {
        async move { STATE_TOPIC.create(&self.kafka()?.service).await }.boxed()
    }

    fn in_memory(&self, timeout: Duration) -> BoxFuture<'_, Vec<Group>> {
        let groups = self.state.coordinators.running().into_iter().map(move |coordinator| async move {
            let all = coordinator
                .each(|_| true, |name, description, offsets| group(name, &description, offsets.iter()));
            tokio::time::timeout(timeout, all).await.ok()?.ok()
        });
        join_all(groups)
            .map(|answers| answers.into_iter().flat_map(Option::unwrap_or_default).collect())
            .boxed()
    }
}

fn unavailable(code: Code) -> GroupsError {
    GroupsError::CoordinatorUnavailable(format!("{code:?}"))
}

async fn groups_of_topic(kafka: Kafka, topic: &TopicName) -> Result<Option<TopicGroups>, GroupsError> {
    let Some(described) = kafka.describe(&topic.without_partition(), Duration::ZERO).await? else {
        return Ok(None);
    };

    let (coordinators, other_brokers) = kafka.all_coordinators().await.map_err(unavailable)?;
    let mut local = Vec::new();
    for coordinator in coordinators {
        let described = described.clone();
        let only = topic.partition();
        let in_topic = move |name: &GroupName, description, offsets: &BTreeMap<_, _>| {
            let found = group(name, &description, offsets_in(offsets, &described, only));
            (!found.offsets.is_empty()).then_some(found)
        };
        local.extend(coordinator.each(|_| true, in_topic).await.map_err(unavailable)?.into_iter().flatten());
    }
    let partitions = (0..described.partitions()).filter_map(|number| described.partition(number)).collect();
    Ok(Some(TopicGroups { local, other_brokers, partitions }))
}

async fn readers(kafka: Kafka, shards: Vec<u32>, topic: &TopicName) -> Result<Vec<GroupOffset>, GroupsError> {
    let mut found = Vec::new();
    let Some(described) = kafka.describe(&topic.without_partition(), Duration::ZERO).await? else {
        return Ok(found);
    };
    for shard in shards {
        let coordinator = kafka.coordinator(shard).await.map_err(unavailable)?;
        let readers = coordinator.readers(described.name.clone(), described.id, topic.partition()).await;
        found.extend(readers.map_err(unavailable)?);
    }
    Ok(found)
}

/// Returns the committed offsets on a topic, or on its partition `only`. Omits offsets that were committed
/// for an earlier topic of the same name.
fn offsets_in<'a>(
    offsets: &'a BTreeMap<Partition, CommittedOffset>,
    topic: &'a TopicDescription,
    only: Option<u32>,
) -> impl Iterator<Item = (&'a Partition, &'a CommittedOffset)> {
    let of_name = offsets.range((topic.name.clone(), 0)..=(topic.name.clone(), i32::MAX));
    of_name.filter(move |((_, number), committed)| {
        committed.topic_id == topic.id && only.is_none_or(|only| only == number.unsigned_abs())
    })
}

fn group<'a>(
    name: &GroupName,
    description: &Description,
    offsets: impl Iterator<Item = (&'a Partition, &'a CommittedOffset)>,
) -> Group {
    let offsets = offsets.filter(|(partition, _)| partition.1 != HOLD_PARTITION);
    Group {
        namespace: name.namespace.clone(),
        name: name.local.clone(),
        state: description.state,
        members: description.members.len(),
        reads_whole_topics: !description.is_classic || description.protocol_type == "consumer",
        offsets: offsets.map(|(partition, committed)| (partition.clone(), committed.offset)).collect(),
    }
}
