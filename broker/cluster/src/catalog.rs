//! Describes topics to the protocols whose clients see a topic's partitions and its identity.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_metadata::cache::Cache;
use magnetar_broker_metadata::config::BrokerConfig;
use magnetar_broker_metadata::namespace::{LoadError, StoreError};
use magnetar_broker_metadata::outages::Reads;
use magnetar_broker_metadata::policies::PolicyCache;
use magnetar_broker_topic::policies::RequestedReplicas;
use magnetar_broker_topic::policies::cleanup::{self, OWN_PROPERTY};
use magnetar_common::topic_name::TopicName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::loading::TopicRegistry;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    /// The number of partitions, or 0 for a topic without partitions.
    pub partitions: u32,
    /// Distinguishes the topic from earlier ones of its name.
    pub incarnation: u64,
    /// The random id of a topic that a Kafka client has created.
    pub random_id: Option<u128>,
    pub replicas: Arc<RequestedReplicas>,
}

/// The copies that a topic's new entries really get, and those that Kafka's tools have asked for.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Durability {
    pub ensemble: u32,
    pub write_quorum: u32,
    pub ack_quorum: u32,
    pub kafka_replication_factor: u32,
    pub kafka_min_insync_replicas: u32,
    /// The reason why the topic is less durable than a Kafka client believes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

pub struct Catalog {
    policies: Arc<PolicyCache>,
    topics: Arc<TopicRegistry>,
    reads: Reads,
    descriptions: Cache<TopicName, Description>,
}

impl Catalog {
    pub fn new(policies: Arc<PolicyCache>, topics: Arc<TopicRegistry>, reads: Reads) -> Self {
        Catalog { policies, topics, reads, descriptions: Cache::default() }
    }

    /// Returns a topic's description, or `None` if the topic does not exist. The description is at most `age_max` old,
    /// unless the metadata store is unavailable.
    pub async fn describe(
        &self,
        topic: &TopicName,
        age_max: Duration,
    ) -> Result<Option<Description>, StoreError> {
        self.reads
            .read_through(&self.descriptions, topic, age_max, async { self.read_description(topic).await })
            .await
    }

    #[magnetar_common::boxed]
    async fn read_description(&self, topic: &TopicName) -> Result<Option<Description>, StoreError> {
        let partitions = match self.topics.partitions_for_use(topic, false).await {
            Ok(partitions) => partitions,
            Err(LoadError::Store(error)) => return Err(error),
            Err(_) => return Ok(None),
        };
        // The policy cache is bypassed, because another broker may have just created the topic and a topic's
        // id must never change.
        let own = self.policies.store().topic_policies(topic).await?.unwrap_or_default();
        let random_id =
            own.get(OWN_PROPERTY).and_then(|own| u128::from_str_radix(own["id"].as_str()?, 16).ok());
        let incarnation = self.policies.store().incarnation(topic).await?;
        let replicas = Arc::new(RequestedReplicas::stored(&own));
        Ok(incarnation.map(|incarnation| Description { partitions, incarnation, random_id, replicas }))
    }

    #[magnetar_common::boxed]
    pub async fn durability(
        &self,
        topic: &TopicName,
        config: &BrokerConfig,
    ) -> Result<Durability, StoreError> {
        let own = self.policies.store().topic_policies(&topic.whole()).await?.unwrap_or_default();
        let quorums = self.policies.of(topic).await?.quorums.unwrap_or(config.managed_ledgers().quorums);
        let factor = RequestedReplicas::stored(&own).highest_factor() as u32;
        let in_sync =
            cleanup::stored(&own).get("min.insync.replicas").and_then(|text| text.trim().parse().ok());
        let in_sync = in_sync.unwrap_or(1);
        let warning = (quorums.write < factor || quorums.ack < in_sync).then(|| {
            format!(
                "a Kafka client asked for {factor} replicas with {in_sync} in sync, but the write quorum is {} and the \
                 ack quorum {}; raise them with `magnetar admin namespaces set-persistence`, which needs that many bookies",
                quorums.write, quorums.ack
            )
        });
        Ok(Durability {
            ensemble: quorums.ensemble,
            write_quorum: quorums.write,
            ack_quorum: quorums.ack,
            kafka_replication_factor: factor,
            kafka_min_insync_replicas: in_sync,
            warning,
        })
    }
}
