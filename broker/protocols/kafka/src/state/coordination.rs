//! Manages the topic that stores Kafka groups, and finds the coordinators of its partitions.

use std::collections::BTreeSet;
use std::time::Duration;

use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_core::state_topic::StateTopic;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName};
use magnetar_proto_kafka::Code;

use super::Kafka;
use crate::error::KafkaError;
use crate::groups::{Coordinator, GroupName, Purge, STATE_TOPIC};

pub(crate) fn groups_namespace() -> NamespaceName {
    STATE_TOPIC.namespace_name()
}

pub(super) fn groups_topic() -> TopicName {
    STATE_TOPIC.topic_name()
}

pub(crate) fn shard_topic(shard: u32) -> TopicName {
    STATE_TOPIC.shard_topic(shard)
}

impl Kafka {
    /// Creates the topic that stores groups or transactions, unless it exists. The cached description keeps this working
    /// while the metadata store is unavailable.
    pub(crate) async fn prepare_state_topic(&self, state: StateTopic) -> Result<(), StoreError> {
        if self.describe(&state.topic_name(), Duration::from_secs(60)).await?.is_some() {
            return Ok(());
        }
        state.create(&self.service).await
    }

    /// Returns the shard of a group.
    #[magnetar_common::boxed]
    pub(crate) async fn shard_of(&self, group: &GroupName) -> Result<u32, Code> {
        self.state.coordinators.locate(&self.service.node, &group.to_string()).await
    }

    /// Returns the coordinator for requests about a group. Fails unless it runs on this broker.
    #[magnetar_common::boxed]
    pub(crate) async fn coordinator_of(&self, group: &GroupName) -> Result<Coordinator, Code> {
        self.state.coordinators.get_for(&self.service.node, vec![group.to_string()]).await
    }

    /// Works like [`Self::coordinator_of`], and counts the writes against the publish rate limit of the group's tenant.
    pub(crate) async fn charged_coordinator(&self, group: &GroupName) -> Result<Coordinator, KafkaError> {
        let coordinator = self.coordinator_of(group).await?;
        let quota = self.service.rates.publish_quota(&group.namespace).await;
        let quota = quota.map_err(|error| KafkaError::new(Code::CoordinatorLoadInProgress, error))?;
        Ok(coordinator.charged_to(quota))
    }

    /// Works like [`Self::charged_coordinator`], for a request that can create the group. Also checks that the namespace
    /// exists.
    pub(crate) async fn coordinator_for_write(&self, group: &GroupName) -> Result<Coordinator, KafkaError> {
        let coordinator = self.charged_coordinator(group).await?;
        let GroupName { namespace, local } = group;
        if self.known_share_group(namespace, local).is_ok_and(|known| known.topics.is_some()) {
            return Err(KafkaError::new(Code::GroupIdNotFound, format!("group {local} is a share group")));
        }
        match self.is_namespace_live(namespace, coordinator.purged_at()).await {
            Ok(true) => Ok(coordinator),
            Ok(false) => Err(KafkaError::new(
                Code::GroupAuthorizationFailed,
                format!("namespace {namespace} does not exist or is being deleted"),
            )),
            Err(error) => Err(KafkaError::new(Code::CoordinatorLoadInProgress, error)),
        }
    }

    /// Works like [`Self::coordinator_of`], for the full names of groups that belong to one shard.
    #[magnetar_common::boxed]
    pub(crate) async fn coordinator_of_all(&self, groups: BTreeSet<String>) -> Result<Coordinator, Code> {
        self.state.coordinators.get_for(&self.service.node, Vec::from_iter(groups)).await
    }

    /// Returns the coordinator for requests about all groups of a shard. Fails unless this broker serves the shard.
    pub(crate) async fn coordinator(&self, shard: u32) -> Result<Coordinator, Code> {
        self.state.coordinators.get(&self.service.node, shard).await
    }

    /// Durably deletes every group of the namespace, with or without members, and the offsets that other groups have on its topics.
    ///
    /// The caller marks the namespace as deleted first, so that clients cannot store anything new. Idempotent. Fails unless every
    /// coordinator of the cluster has confirmed.
    pub(crate) async fn forget_namespace(&self, namespace: &NamespaceName) -> Result<(), StoreError> {
        if *namespace == groups_namespace() {
            return Ok(());
        }
        self.purge_everywhere(&Purge::Namespace(namespace.clone())).await
    }

    /// Durably deletes every group's offsets on a topic, or on one partition of it.
    ///
    /// The caller deletes the topic or marks it as deleted first, so that clients cannot commit again. Idempotent. Fails unless
    /// every coordinator of the cluster has confirmed.
    pub(crate) async fn forget_topic(&self, topic: &TopicName) -> Result<(), StoreError> {
        if *topic.namespace() == groups_namespace() || topic.domain() != Domain::Persistent {
            return Ok(());
        }
        self.purge_everywhere(&Purge::Topic(topic.clone())).await
    }

    /// Returns this broker's coordinators, and the brokers that run the other coordinators. Shards that were
    /// never used are skipped.
    pub(crate) async fn all_coordinators(&self) -> Result<(Vec<Coordinator>, Vec<Owner>), Code> {
        let find = |shard| async move {
            let topic = shard_topic(shard);
            if !self.service.store.topic_exists(&topic).await.map_err(|_| Code::CoordinatorNotAvailable)? {
                return Ok(None);
            }
            match self.service.calls.serving(&topic).await.ok_or(Code::CoordinatorNotAvailable)? {
                owner if owner != self.service.advertised => Ok::<_, Code>(Some(Err(owner))),
                _ => Ok(Some(Ok(self.coordinator(shard).await?))),
            }
        };
        let count = STATE_TOPIC.read_count(&self.service).await.map_err(|_| Code::CoordinatorNotAvailable)?;
        let mut here = Vec::new();
        let mut others = Vec::new();
        for found in futures::future::try_join_all((0..count).map(find)).await?.into_iter().flatten() {
            match found {
                Ok(coordinator) => here.push(coordinator),
                Err(owner) if others.contains(&owner) => {}
                Err(owner) => others.push(owner),
            }
        }
        Ok((here, others))
    }
}
