//! The topic in which Kafka's groups are stored, and the coordinators on those of its partitions that this broker owns.

use std::time::Duration;

use magnetar_broker_core::namespace::{Owner, Policies, Purpose, StoreError, TenantInfo};
use magnetar_broker_topic::InProcess;
use magnetar_common::bundles::Bundles;
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName};
use magnetar_proto::kafka::Code;
use serde_json::{Map, json};

use super::Kafka;
use crate::groups::{Coordinator, Purge, SHARDS};

/// A request waits this long for a coordinator to read its groups.
const LOAD_TIMEOUT: Duration = Duration::from_secs(5);

/// What the next coordinator reads beside the compacted groups and the ledger in use.
const COMPACTED_AFTER_BYTES: u64 = 4 << 20;

/// Of the system's own tenant.
pub(crate) fn groups_namespace() -> NamespaceName {
    NamespaceName::new("pulsar", "kafka").expect("a valid name")
}

pub(super) fn groups_topic() -> TopicName {
    TopicName::new(Domain::Persistent, groups_namespace(), "__consumer_offsets").expect("a valid name")
}

pub(crate) fn shard_topic(shard: u32) -> TopicName {
    groups_topic().with_partition(shard)
}

impl Kafka {
    /// Creates the groups' topic unless it is there.
    pub(crate) async fn prepare_groups(&self) -> Result<(), StoreError> {
        let (namespace, topic) = (groups_namespace(), groups_topic());
        if self.describe(&topic, Duration::from_secs(60)).await?.is_some() {
            return Ok(());
        }
        let made = |outcome| match outcome {
            Err(StoreError::Exists(_)) => Ok(()),
            outcome => outcome,
        };
        let clusters = vec![self.service.config.cluster.clone()];
        let tenant = TenantInfo { allowed_clusters: clusters.clone(), ..TenantInfo::default() };
        made(self.service.store.create_tenant(namespace.tenant(), &tenant).await)?;
        let policies = Policies {
            replication_clusters: clusters,
            bundles: Bundles::even(SHARDS),
            ..Policies::default()
        };
        made(self.service.store.create_namespace(&namespace, &policies).await)?;
        // Whatever the brokers' settings say of other topics.
        let own = Map::from_iter([
            ("compaction_threshold".into(), json!(COMPACTED_AFTER_BYTES)),
            ("retention_policies".into(), json!({"retentionTimeInMinutes": 0, "retentionSizeInMB": 0})),
            ("inactive_topic_policies".into(), json!({"deleteWhileInactive": false})),
        ]);
        made(self.service.store.create_with_policies(&topic, SHARDS, &own, SHARDS).await)
    }

    /// The coordinator of a shard, if that is this broker.
    pub(crate) async fn coordinator(&self, shard: u32) -> Result<Coordinator, Code> {
        let topic = shard_topic(shard);
        if !self.service.ownership.is_owned(&topic) {
            return Err(Code::NotCoordinator);
        }
        let kafka = self.clone();
        let open = || async move {
            let service = &kafka.service;
            kafka.prepare_groups().await.map_err(|error| error.to_string())?;
            let loaded = service.topics.get_or_load_for(&topic, false, Purpose::Publish).await;
            Ok(InProcess::new(loaded.map_err(|error| error.to_string())?, service.connections.next_id()))
        };
        let coordinator = self.state.coordinators.get_or_start(shard, &self.service.clock, open);
        let loaded = tokio::time::timeout(LOAD_TIMEOUT, coordinator.loaded()).await;
        loaded.map(|()| coordinator).map_err(|_| Code::CoordinatorLoadInProgress)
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

    /// This broker's coordinators that may have groups, and the brokers with the others.
    pub(crate) async fn all_coordinators(&self) -> Result<(Vec<Coordinator>, Vec<Owner>), Code> {
        let find = |shard| async move {
            let topic = shard_topic(shard);
            if !self.service.store.topic_exists(&topic).await.map_err(|_| Code::CoordinatorNotAvailable)? {
                return Ok(None);
            }
            match self.service.serving(&topic).await.ok_or(Code::CoordinatorNotAvailable)? {
                owner if owner != self.service.advertised => Ok::<_, Code>(Some(Err(owner))),
                _ => Ok(Some(Ok(self.coordinator(shard).await?))),
            }
        };
        let (mut here, mut others) = (Vec::new(), Vec::new());
        for found in futures::future::try_join_all((0..SHARDS).map(find)).await?.into_iter().flatten() {
            match found {
                Ok(coordinator) => here.push(coordinator),
                Err(owner) if others.contains(&owner) => {}
                Err(owner) => others.push(owner),
            }
        }
        Ok((here, others))
    }
}
