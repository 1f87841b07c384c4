//! Handles CreateTopics, DeleteTopics and CreatePartitions, and creates topics automatically on first use.

use std::collections::BTreeMap;
use std::time::Duration;

use magnetar_broker_cluster::node::{Node, partitions};
use magnetar_broker_metadata::access::{Object, Otherwise, Permission, Scope};
use magnetar_broker_metadata::namespace::{LoadError, StoreError};
use magnetar_broker_topic::policies::RequestedReplicas;
use magnetar_broker_topic::policies::cleanup::OWN_PROPERTY;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_kafka::frame::Header;
use magnetar_proto_kafka::messages::create_partitions_request::{
    CreatePartitionsRequestData, CreatePartitionsTopic,
};
use magnetar_proto_kafka::messages::create_partitions_response::{
    CreatePartitionsResponseData, CreatePartitionsTopicResult,
};
use magnetar_proto_kafka::messages::create_topics_request::{CreatableTopic, CreateTopicsRequestData};
use magnetar_proto_kafka::messages::create_topics_response::{
    CreatableTopicConfigs, CreatableTopicResult, CreateTopicsResponseData,
};
use magnetar_proto_kafka::messages::delete_topics_request::DeleteTopicsRequestData;
use magnetar_proto_kafka::messages::delete_topics_response::{
    DeletableTopicResult, DeleteTopicsResponseData,
};
use magnetar_proto_kafka::{Code, id_of, text, uuid};
use serde_json::{Map, Value, json};

use super::configs::rows;
use super::context::{Context, Operation};
use super::error::{KafkaError, error_fields};
use super::replicas::check_factor;
use super::settings::{self, Configs};
use super::state::TopicDescription;

/// Creates a topic. It is always partitioned, so that partitions can be added later. `own` is the object of its
/// [`OWN_PROPERTY`], without the id and the settings. Returns the topic's id, or `None` if it already exists.
pub(crate) async fn create_topic(
    node: &Node,
    topic: &TopicName,
    partitions: u32,
    configs: &Configs,
    mut own: Value,
) -> Result<Option<u128>, KafkaError> {
    // The top bits are fixed because Kafka reserves small ids, and its tools mistake an id whose base64
    // form starts with a dash for a flag.
    let id = u128::from(node.random.next_u64() >> 2 | 1 << 61) << 64 | u128::from(node.random.next_u64());
    own["id"] = json!(format!("{id:032x}"));
    let mut policies = Map::from_iter([(OWN_PROPERTY.into(), own)]);
    settings::create(&mut policies, node.policies.of(topic).await?.retention, configs)?;
    match node.store.create_with_policies(topic, partitions, &policies, node.config.max_partitions).await {
        Ok(()) => Ok(Some(id)),
        Err(StoreError::Exists(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

impl Context {
    async fn create(
        &self,
        topic: &TopicName,
        partitions: u32,
        configs: &Configs,
        replicas: &RequestedReplicas,
    ) -> Result<Option<u128>, KafkaError> {
        let mut own = json!({});
        replicas.store(&mut own);
        create_topic(&self.service, topic, partitions, configs, own).await
    }

    /// Creates a topic on first use, if its namespace allows automatic creation. Any of Pulsar's grants on the topic
    /// permits that, and a rule must allow the creation itself.
    pub(super) async fn auto_create(&self, name: &str) -> Result<TopicDescription, KafkaError> {
        let topic = self.topic(name)?;
        let partitions =
            match self.service.topics.first_use(&topic).await?.ok_or(Code::UnknownTopicOrPartition)? {
                0 => self.handler.config.partitions,
                partitions => partitions,
            };
        if !self.allows(Object::Namespace(topic.namespace().clone()), Operation::Create).await? {
            let otherwise = Otherwise::granted(Permission::Lookup(Scope::Topic(topic.clone())));
            let permission = Object::Topic(topic.clone()).needs(Operation::Create, otherwise);
            self.check(permission, Code::TopicAuthorizationFailed).await?;
        }
        self.create(&topic, partitions, &Configs::new(), &RequestedReplicas::with_factor(1)).await?;
        self.described(name, Operation::Describe, Duration::ZERO).await
    }

    pub(super) async fn create_topics(
        &self,
        request: CreateTopicsRequestData,
        _: &Header,
    ) -> CreateTopicsResponseData {
        let mut topics = Vec::new();
        for requested in request.topics {
            let created = self
                .audited(
                    "CreateTopics",
                    requested.name.as_str(),
                    self.create_requested(&requested, request.validate_only),
                )
                .await;
            let (error_code, error_message) = error_fields(&created);
            topics.push(CreatableTopicResult {
                name: requested.name,
                error_code,
                error_message,
                ..created.unwrap_or_default()
            });
        }
        CreateTopicsResponseData { topics, ..Default::default() }
    }

    /// Creates one topic of a CreateTopics request. Its replicas are only stored to be reported, so they may
    /// outnumber the brokers.
    async fn create_requested(
        &self,
        requested: &CreatableTopic,
        validate_only: bool,
    ) -> Result<CreatableTopicResult, KafkaError> {
        let topic = self.topic(requested.name.as_str())?;
        if !self.allows_for_all(&topic, Operation::Create).await? {
            self.check_topic(&topic, Operation::Create).await?;
        }
        let partitions = match requested.num_partitions {
            -1 if requested.assignments.is_empty() => self.handler.config.partitions,
            -1 => self.check_count(requested.assignments.len() as i32)?,
            count => self.check_count(count)?,
        };
        let factor = if requested.replication_factor == -1 { 1 } else { requested.replication_factor };
        let mut replicas = RequestedReplicas::with_factor(check_factor(factor.into())?);
        let mut assignments = BTreeMap::new();
        for assignment in &requested.assignments {
            if (0..partitions.cast_signed()).contains(&assignment.partition_index)
                && !assignment.broker_ids.is_empty()
            {
                check_factor(assignment.broker_ids.len() as i64)?;
                assignments.insert(assignment.partition_index, assignment.broker_ids.clone());
            }
        }
        replicas.assign(&assignments, partitions.cast_signed());
        let mut configs = Configs::new();
        for config in &requested.configs {
            let value = config.value.as_ref().map_or("", |value| value.as_str());
            settings::check(config.name.as_str(), value)?;
            configs.insert(config.name.to_string(), value.into());
        }
        settings::check_together(&configs)?;
        settings::check_remote_storage(&configs, self.service.tier.as_deref())?;
        let exists = || {
            KafkaError::new(Code::TopicAlreadyExists, format!("Topic '{}' already exists.", requested.name))
        };
        let id = match self.service.topics.partitions_for_use(&topic, false).await {
            Ok(_) => return Err(exists()),
            Err(LoadError::NotFound(_)) => {
                self.check_copies(&topic, replicas.highest_factor()).await?;
                for (name, value) in &configs {
                    self.check_in_sync(&topic, name, value).await?;
                }
                if validate_only {
                    0
                } else {
                    self.create(&topic, partitions, &configs, &replicas).await?.ok_or_else(exists)?
                }
            }
            // The error is not UNKNOWN_TOPIC_OR_PARTITION, because clients would retry on that code.
            Err(error @ LoadError::UnknownNamespace(_)) => {
                return Err(KafkaError::new(Code::InvalidTopicException, error));
            }
            Err(error) => return Err(error.into()),
        };
        let configs = rows(&configs).into_iter().map(|row| CreatableTopicConfigs {
            name: row.name,
            value: row.value,
            config_source: row.config_source,
            ..Default::default()
        });
        Ok(CreatableTopicResult {
            topic_id: uuid(id),
            num_partitions: partitions.cast_signed(),
            replication_factor: replicas.factor as i16,
            configs: Some(configs.collect()),
            ..Default::default()
        })
    }

    fn check_count(&self, count: i32) -> Result<u32, KafkaError> {
        let max = self.service.config.max_partitions;
        let allowed = u32::try_from(count).ok().filter(|count| (1..=max).contains(count));
        allowed.ok_or_else(|| {
            KafkaError::new(
                Code::InvalidPartitions,
                format!("the partition count must be between 1 and {max}, not {count}"),
            )
        })
    }

    /// Returns a topic that the client may delete. A client that may only describe it learns whether it exists.
    async fn deletable(&self, name: &str) -> Result<TopicDescription, KafkaError> {
        let topic = self.topic(name)?;
        if self.allows_for_all(&topic, Operation::Delete).await? {
            return self.existing(&topic, Duration::ZERO).await;
        }
        let described = self.described(name, Operation::Describe, Duration::ZERO).await?;
        self.check_topic(&topic, Operation::Delete).await?;
        Ok(described)
    }

    /// Handles DeleteTopics. As in Kafka, a topic is deleted even if clients are connected to it.
    pub(super) async fn delete_topics(
        &self,
        request: DeleteTopicsRequestData,
        _: &Header,
    ) -> DeleteTopicsResponseData {
        let named = request.topic_names.into_iter().map(|name| (Some(name), 0));
        let mut responses = Vec::new();
        for (name, id) in Vec::from_iter(
            named.chain(request.topics.into_iter().map(|topic| (topic.name, id_of(topic.topic_id)))),
        ) {
            let delete = async {
                let topic = match &name {
                    Some(name) => self.deletable(name.as_str()).await?,
                    None => self.deletable(self.by_id(id).await?.name.as_str()).await?,
                };
                match topic.partitioned {
                    0 => self.service.deletions.delete_plain(&topic.name).await?,
                    _ => self.service.deletions.delete_partitioned(&topic.name, true).await?,
                }
                Ok(topic)
            };
            let called = name.as_ref().map_or_else(|| uuid(id).to_string(), ToString::to_string);
            let deleted = self.audited("DeleteTopics", &called, delete).await;
            let (error_code, error_message) = error_fields(&deleted);
            let topic = deleted.ok();
            let topic_id = uuid(topic.as_ref().map_or(id, |topic| topic.id));
            let name = name.or(topic.map(|topic| text(self.short_name(&topic.name))));
            responses.push(DeletableTopicResult {
                name,
                topic_id,
                error_code,
                error_message,
                ..Default::default()
            });
        }
        DeleteTopicsResponseData { responses, ..Default::default() }
    }

    pub(super) async fn create_partitions(
        &self,
        request: CreatePartitionsRequestData,
        _: &Header,
    ) -> CreatePartitionsResponseData {
        let mut results = Vec::new();
        for requested in request.topics {
            let grown = self
                .audited(
                    "CreatePartitions",
                    requested.name.as_str(),
                    self.grow(&requested, request.validate_only),
                )
                .await;
            let (error_code, error_message) = error_fields(&grown);
            results.push(CreatePartitionsTopicResult {
                name: requested.name,
                error_code,
                error_message,
                ..Default::default()
            });
        }
        CreatePartitionsResponseData { results, ..Default::default() }
    }

    async fn grow(&self, requested: &CreatePartitionsTopic, validate_only: bool) -> Result<(), KafkaError> {
        let topic = self.described(requested.name.as_str(), Operation::Alter, Duration::ZERO).await?;
        let invalid = |reason| Err(KafkaError::new(Code::InvalidPartitions, reason));
        match (topic.partitioned, self.check_count(requested.count)?) {
            (0, _) => invalid("cannot add partitions to a non-partitioned topic".into()),
            (has, count) if count <= has => {
                invalid(format!("the topic already has {has} partitions; the new count must be greater"))
            }
            _ if validate_only => Ok(()),
            (_, count) => Ok(partitions::grow(&self.service, &topic.name, count).await?),
        }
    }
}
