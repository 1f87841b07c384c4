//! Handles Metadata, DescribeCluster and FindCoordinator, which report the brokers, the partition leaders and
//! the group coordinators.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_cluster::node::partitions::TOPICS_AT_A_TIME;
use magnetar_broker_core::transactions;
use magnetar_broker_metadata::access::Object;
use magnetar_broker_metadata::namespace::topic_list::is_system;
use magnetar_broker_topic::policies::cleanup::OWN_PROPERTY;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_kafka::frame::Header;
use magnetar_proto_kafka::messages::describe_cluster_request::DescribeClusterRequestData;
use magnetar_proto_kafka::messages::describe_cluster_response::{
    DescribeClusterBroker, DescribeClusterResponseData,
};
use magnetar_proto_kafka::messages::find_coordinator_request::FindCoordinatorRequestData;
use magnetar_proto_kafka::messages::find_coordinator_response::{Coordinator, FindCoordinatorResponseData};
use magnetar_proto_kafka::messages::metadata_request::{MetadataRequestData, MetadataRequestTopic};
use magnetar_proto_kafka::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponseData, MetadataResponsePartition, MetadataResponseTopic,
};
use magnetar_proto_kafka::{Code, Text, id_of, text, uuid};

use super::access::OPERATIONS_OMITTED;
use super::context::{Context, DESCRIPTION_AGE_MAX, Operation};
use super::error::{KafkaError, error_fields};
use super::nodes::{Endpoint, distinct};
use super::offsets_view::is_view;
use super::state::{TopicDescription, shard_topic};

const KEY_TYPE_GROUP: i8 = 0;
const KEY_TYPE_TRANSACTION: i8 = 1;

/// Time after which FindCoordinator makes no further attempt. It is longer than the default lease of a broker.
const COORDINATOR_WAIT_MAX: Duration = Duration::from_secs(5);
const COORDINATOR_RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The lookup result for one requested topic: the name for the response, the topic id, and the description or
/// error.
type TopicLookup = (Option<Text>, u128, Result<TopicDescription, KafkaError>);

pub(crate) fn has_lease(node: &Node) -> bool {
    node.cluster.as_ref().is_none_or(|cluster| cluster.is_in_session())
}

impl Context {
    pub(super) async fn metadata(
        &self,
        request: MetadataRequestData,
        header: &Header,
    ) -> MetadataResponseData {
        // A broker without a lease knows no leader. Its clients ignore an empty response, and go on with those they know.
        if !has_lease(&self.service) {
            return MetadataResponseData::default();
        }
        let found = match request.topics.filter(|topics| header.version > 0 || !topics.is_empty()) {
            Some(mut requested) => {
                let mut seen = HashSet::new();
                requested.retain(|topic| seen.insert((topic.name.clone(), topic.topic_id)));
                let find = |requested| self.find(requested, request.allow_auto_topic_creation);
                stream::iter(requested).map(find).buffered(TOPICS_AT_A_TIME).collect().await
            }
            None => match self.all_topics().await {
                Ok(all) => all
                    .into_iter()
                    .map(|topic| (Some(text(self.short_name(&topic.name))), topic.id, Ok(topic)))
                    .collect(),
                // Clients ignore a response without brokers and keep their cached metadata. A normal response
                // with no topics would mean that all topics were deleted.
                Err(_) => return MetadataResponseData::default(),
            },
        };
        let found: Vec<TopicLookup> = found;
        let described = found.iter().filter_map(|(.., described)| described.as_ref().ok());
        let partitions = Vec::from_iter(
            described.flat_map(|topic| (0..topic.partitions()).filter_map(|number| topic.source_of(number))),
        );
        let mut owners = self.owners(partitions).await.into_iter();
        let nodes = self.nodes();
        let mut operations = Vec::new();
        for (name, _, described) in &found {
            let topic = match (described, name) {
                (Ok(topic), _) => Some(topic.name.clone()),
                (Err(error), Some(name)) if error.code == Code::UnknownTopicOrPartition => {
                    self.topic(name.as_str()).ok()
                }
                _ => None,
            };
            operations.push(match topic {
                Some(topic) => {
                    self.authorized_operations(
                        Object::Topic(topic),
                        request.include_topic_authorized_operations,
                    )
                    .await
                }
                None => OPERATIONS_OMITTED,
            });
        }
        let cluster_authorized_operations =
            self.authorized_operations(self.cluster(), request.include_cluster_authorized_operations).await;
        let live = Vec::from_iter(distinct(nodes.values()).map(|node| node.id));
        let mut by_rack = HashMap::<&str, Vec<i32>>::new();
        for node in distinct(nodes.values()) {
            if let Some(rack) = &node.rack {
                by_rack.entry(rack).or_default().push(node.id);
            }
        }
        let topic = |((name, id, described), topic_authorized_operations): (TopicLookup, i32)| {
            let mut partition = |topic: &TopicDescription, partition_index| {
                let owner = owners.next().flatten().and_then(|owner| nodes.get(&*owner));
                let leader = owner.map(|owner| owner.id);
                // Rack-aware assignors count every replica as near, but only the leader serves fetches.
                let near = owner.and_then(|owner| by_rack.get(owner.rack.as_deref()?));
                let candidates = near.filter(|_| !topic.replicas.assigned.contains_key(&partition_index));
                let replicas = topic.replicas.reported(partition_index, leader, candidates.unwrap_or(&live));
                MetadataResponsePartition {
                    error_code: leader.map_or(Code::LeaderNotAvailable, |_| Code::None).code(),
                    partition_index,
                    leader_id: leader.unwrap_or(-1),
                    isr_nodes: if leader.is_some() { replicas.clone() } else { Vec::new() },
                    replica_nodes: replicas,
                    ..Default::default()
                }
            };
            let described = described.map_err(|error| error.with_retriable_code(Code::LeaderNotAvailable));
            if let Some(error) = described.as_ref().err() {
                self.count_error(error.code);
            }
            MetadataResponseTopic {
                error_code: error_fields(&described).0,
                // The topic name may be null only from version 12 on.
                name: name.or((header.version < 12).then(Text::default)),
                is_internal: described.as_ref().is_ok_and(|topic| is_view(&topic.name)),
                topic_id: uuid(described.as_ref().map_or(id, |topic| topic.id)),
                partitions: match &described {
                    Ok(topic) => (0..topic.partitions()).map(|number| partition(topic, number)).collect(),
                    Err(_) => Vec::new(),
                },
                topic_authorized_operations,
                ..Default::default()
            }
        };
        let broker = |node: &Endpoint| MetadataResponseBroker {
            node_id: node.id,
            host: text(&node.host),
            port: node.port,
            rack: node.rack.as_ref().filter(|_| header.version >= 1).map(text),
            ..Default::default()
        };
        MetadataResponseData {
            topics: found.into_iter().zip(operations).map(topic).collect(),
            cluster_authorized_operations,
            brokers: distinct(nodes.values()).map(broker).collect(),
            cluster_id: Some(text(&self.service.config.cluster)),
            // Every broker accepts the requests that Kafka sends to its controller.
            controller_id: self.handler.node.id,
            ..Default::default()
        }
    }

    async fn find(&self, requested: MetadataRequestTopic, creates: bool) -> TopicLookup {
        let id = id_of(requested.topic_id);
        let Some(name) = requested.name.filter(|name| id == 0 || !name.as_str().is_empty()) else {
            let described = self.by_id(id).await;
            return (described.as_ref().ok().map(|topic| text(self.short_name(&topic.name))), id, described);
        };
        let described = match self.described(name.as_str(), Operation::Describe, Duration::ZERO).await {
            Err(error) if creates && error.code == Code::UnknownTopicOrPartition => {
                self.auto_create(name.as_str()).await
            }
            described => described,
        };
        (Some(name), id, described)
    }

    /// Finds a topic by id. Searches the connection's namespace, and the topics that any client has named on
    /// this broker.
    pub(super) async fn by_id(&self, id: u128) -> Result<TopicDescription, KafkaError> {
        if self.handler.kafka.topic_of_id(id).is_none() {
            self.all_topics().await?;
        }
        let topic = self.handler.kafka.topic_of_id(id).ok_or(Code::UnknownTopicId)?;
        match self.described(topic.as_str(), Operation::Describe, Duration::ZERO).await {
            Ok(described) if described.id == id => Ok(described),
            Err(error) if error.code != Code::UnknownTopicOrPartition => Err(error),
            _ => Err(Code::UnknownTopicId.into()),
        }
    }

    /// Returns the topics in the connection's namespace that the client may describe.
    pub(super) async fn all_topics(&self) -> Result<Vec<TopicDescription>, KafkaError> {
        if !self.may_enter().await? {
            return Ok(Vec::new());
        }
        let names = |all: &[TopicName]| {
            let topics = all.iter().filter(|topic| topic.partition().unwrap_or(0) == 0);
            Vec::from_iter(topics.map(|topic| topic.without_partition().to_string())).join("\n").into_bytes()
        };
        let names = self.service.listings.list_topics(&self.namespace, names).await?;
        let mut names = Vec::from_iter(
            String::from_utf8_lossy(&names).lines().filter_map(|name| name.parse::<TopicName>().ok()),
        );
        // As in Kafka, the view of commits is listed once some group has been used.
        let view = self.topic(crate::groups::STATE_TOPIC.name)?;
        if !names.contains(&view) {
            names.push(view);
        }
        let describe = |topic: TopicName| async move {
            if !self.allows(Object::Topic(topic.clone()), Operation::Describe).await? {
                return Ok(None);
            }
            // Pulsar's system topics are hidden, but a Kafka client may create a topic with such a name. Such
            // a topic has `configs`, which only Kafka requests store.
            if is_system(&topic) && !is_view(&topic) {
                let own = self.service.policies.own(&topic).await?;
                if own.get(OWN_PROPERTY).is_none_or(|own| own.get("configs").is_none()) {
                    return Ok(None);
                }
            }
            Ok::<_, KafkaError>(self.handler.kafka.describe(&topic, DESCRIPTION_AGE_MAX).await?)
        };
        let all: Vec<_> = stream::iter(names).map(describe).buffered(TOPICS_AT_A_TIME).collect().await;
        all.into_iter().filter_map(Result::transpose).collect()
    }

    pub(super) async fn describe_cluster(
        &self,
        request: DescribeClusterRequestData,
        _: &Header,
    ) -> DescribeClusterResponseData {
        const ENDPOINT_TYPE_BROKERS: i8 = 1;
        let broker = |node: Endpoint| DescribeClusterBroker {
            broker_id: node.id,
            host: text(node.host),
            port: node.port,
            rack: node.rack.map(text),
            ..Default::default()
        };
        DescribeClusterResponseData {
            error_code: if request.endpoint_type == ENDPOINT_TYPE_BROKERS {
                Code::None
            } else {
                Code::MismatchedEndpointType
            }
            .code(),
            cluster_id: text(&self.service.config.cluster),
            controller_id: self.handler.node.id,
            cluster_authorized_operations: self
                .authorized_operations(self.cluster(), request.include_cluster_authorized_operations)
                .await,
            brokers: distinct(self.nodes().values()).cloned().map(broker).collect(),
            ..Default::default()
        }
    }

    pub(super) async fn find_coordinator(
        &self,
        request: FindCoordinatorRequestData,
        header: &Header,
    ) -> FindCoordinatorResponseData {
        let mut coordinators = Vec::new();
        let deadline = self.service.clock.now() + COORDINATOR_WAIT_MAX;
        for key in if header.version >= 4 { request.coordinator_keys } else { vec![request.key] } {
            let found = self.await_coordinator(key.as_str(), request.key_type, deadline).await;
            let (error_code, error_message) = error_fields(&found);
            let Endpoint { id, host, port, .. } =
                found.unwrap_or(Endpoint { id: -1, host: String::new(), port: -1, rack: None });
            coordinators.push(Coordinator {
                key,
                node_id: id,
                host: text(host),
                port,
                error_code,
                error_message,
                ..Default::default()
            });
        }
        match coordinators.pop_if(|_| header.version < 4) {
            Some(Coordinator { node_id, host, port, error_code, error_message, .. }) => {
                FindCoordinatorResponseData {
                    node_id,
                    host,
                    port,
                    error_code,
                    error_message,
                    ..Default::default()
                }
            }
            None => FindCoordinatorResponseData { coordinators, ..Default::default() },
        }
    }

    /// Finds a coordinator, and waits until `deadline` for that of a group. When librdkafka's producer looks for a group's
    /// coordinator, it stops asking after three errors, and `send_offsets_to_transaction` then never returns.
    async fn await_coordinator(
        &self,
        key: &str,
        kind: i8,
        deadline: Duration,
    ) -> Result<Endpoint, KafkaError> {
        loop {
            let found = self.coordinating(key, kind).await;
            let found = found.map_err(|error| error.with_retriable_code(Code::CoordinatorNotAvailable));
            let is_unavailable = matches!(found, Err(KafkaError { code: Code::CoordinatorNotAvailable, .. }));
            // A wait during an outage of the metadata store would only delay the connection's other requests.
            let may_wait = kind == KEY_TYPE_GROUP && has_lease(&self.service);
            if !is_unavailable || !may_wait || self.service.clock.now() >= deadline {
                return found;
            }
            self.service.clock.sleep(COORDINATOR_RETRY_INTERVAL).await;
        }
    }

    async fn coordinating(&self, key: &str, kind: i8) -> Result<Endpoint, KafkaError> {
        let (topic, prepared) = match kind {
            KEY_TYPE_GROUP => {
                let group = self.group(key, Operation::Describe).await?;
                let shard =
                    self.handler.kafka.shard_of(&group).await.map_err(|_| Code::CoordinatorNotAvailable)?;
                (shard_topic(shard), self.handler.kafka.prepare_state_topic(crate::groups::STATE_TOPIC).await)
            }
            KEY_TYPE_TRANSACTION => {
                let state = transactions::STATE_TOPIC;
                let name = self.transactional_name(key, Operation::Describe).await?;
                // This is the only response of a starting producer that can carry the reason.
                transactions::check_cluster(&self.service)?;
                let shard = self.service.transactions.locate(&name).await;
                let shard = shard.map_err(|error| KafkaError::new(Code::CoordinatorNotAvailable, error))?;
                (state.shard_topic(shard), self.handler.kafka.prepare_state_topic(state).await)
            }
            _ => {
                return Err(KafkaError::new(
                    Code::InvalidRequest,
                    "Magnetar has coordinators only for groups and transactions",
                ));
            }
        };
        prepared.map_err(|error| KafkaError::new(Code::CoordinatorNotAvailable, error))?;
        // The groups of a running coordinator go on during an outage of the metadata store.
        let owner = if kind == KEY_TYPE_GROUP && self.service.ownership.is_held(&topic) {
            Some(self.service.advertised.http_url.as_str().into())
        } else {
            self.owners(vec![topic]).await.pop().flatten()
        };
        Ok(owner.and_then(|owner| self.nodes().remove(&*owner)).ok_or(Code::CoordinatorNotAvailable)?)
    }
}
