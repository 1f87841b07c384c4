//! Registers the Kafka protocol with a broker: its ports, its connection handler and its consumer groups.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_core::inspection::Inspection;
use magnetar_broker_core::protocol::{
    ConnectionHandler, Deleted, Greeting, Group, Groups, GroupsError, HttpServices, Monitoring, Port,
    Protocol, Registration, TopicGroups, Transport,
};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::config::BrokerConfig;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_metadata::records::RecordType;
use magnetar_broker_topic::ConsumerUsage;
use magnetar_broker_topic::GroupOffset;
use magnetar_broker_topic::retention::{ReaderChange, ReaderKind};
use magnetar_broker_topic::transactions::{Decision, TransactionError};
use magnetar_common::metadata::SharedMetadata;
use magnetar_common::net::{Link, Stream};
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use magnetar_proto_kafka::Code;

use super::nodes::Node;
use super::quotas::Quotas;
use super::state::{Kafka, State, TopicDescription};
use super::{KafkaConfig, KafkaHandler, KafkaPort, connection};
use crate::groups::{
    CommittedOffset, Description, GroupName, HOLD_PARTITION, Partition, SHARDS, STATE_TOPIC,
};

/// The Kafka protocol implementation of one broker.
pub struct KafkaProtocol {
    pub(crate) config: Option<KafkaConfig>,
    pub(crate) state: Arc<State>,
    /// This broker's Kafka node id and addresses. Set by `register`.
    node: OnceLock<Node>,
    quotas: Arc<Quotas>,
}

impl KafkaProtocol {
    pub const NAME: &str = "kafka";

    /// Creates the protocol. Without a configuration it has no ports.
    pub fn new(config: Option<KafkaConfig>) -> Self {
        KafkaProtocol { config, state: Arc::default(), node: OnceLock::new(), quotas: Arc::default() }
    }

    pub(crate) fn on(&self, service: &Arc<BrokerService>) -> Kafka {
        Kafka { service: Arc::clone(service), state: Arc::clone(&self.state) }
    }

    pub(crate) fn is_on(&self) -> bool {
        self.node.get().is_some()
    }

    fn configured_port(&self, config: &BrokerConfig, transport: Transport) -> Option<&KafkaPort> {
        let kafka = self.config.as_ref()?;
        match transport {
            Transport::Plain => kafka.port.as_ref(),
            Transport::Tls | Transport::TlsAndQuic | Transport::TlsWithHttp2 => {
                config.tls.as_ref().and(kafka.tls_port.as_ref())
            }
        }
    }

    /// Returns the host and port that are advertised to clients for this transport.
    fn advertised(
        &self,
        config: &BrokerConfig,
        bound: &[Port],
        transport: Transport,
    ) -> Option<(String, u16)> {
        let bound = bound.iter().find(|port| port.transport == transport)?;
        let advertise = self.configured_port(config, transport)?.advertise.as_ref();
        let host =
            advertise.map_or_else(|| config.advertised_host(), |address| address.host.as_str().to_owned());
        let port = advertise.and_then(|address| address.port).unwrap_or(bound.number);
        Some((host.trim_matches(['[', ']']).to_owned(), port))
    }
}

impl Protocol for KafkaProtocol {
    fn name(&self) -> &'static str {
        Self::NAME
    }

    fn ports(&self, config: &BrokerConfig) -> Vec<Port> {
        let port =
            |transport| Some(Port { number: self.configured_port(config, transport)?.number, transport });
        [Transport::Plain, Transport::Tls].into_iter().filter_map(port).collect()
    }

    fn register<'a>(
        &'a self,
        config: &'a BrokerConfig,
        metadata: &'a SharedMetadata,
        bound: &'a [Port],
    ) -> BoxFuture<'a, Result<Registration, StoreError>> {
        async move {
            let addresses =
                [Transport::Plain, Transport::Tls].map(|transport| self.advertised(config, bound, transport));
            let node = Node::register(config, metadata, addresses).await?;
            let node = self.node.get_or_init(|| node);
            Ok(Registration {
                announced: BTreeMap::from([node.announcement()]),
                address: node.address(false),
                tls_address: node.address(true),
            })
        }
        .boxed()
    }

    fn listen(&self, service: &Arc<BrokerService>) -> Arc<dyn ConnectionHandler> {
        let config = self.config.clone().expect("the protocol has ports only if it is configured");
        let node = self.node.get().expect("a protocol is registered before it listens");
        KafkaHandler::new(self.on(service), config, node.clone(), Arc::clone(&self.quotas))
    }

    fn run<'a>(&'a self, service: &'a Arc<BrokerService>, stop: &'a Signal) -> BoxFuture<'a, ()> {
        let mirrors = crate::mirror::run(self.on(service), stop);
        futures::future::join(self.state.coordinators.keep_running(service, stop), mirrors).map(drop).boxed()
    }

    fn records(&self) -> Vec<RecordType> {
        vec![self.quotas.record_type(), crate::share::record_type()]
    }

    fn declared_readers(
        &self,
        service: &Arc<BrokerService>,
        namespace: &NamespaceName,
    ) -> Result<Vec<(TopicName, ReaderChange)>, StoreError> {
        let mut readers = Vec::new();
        for group in service.records.all::<crate::share::ShareGroup>(namespace)? {
            for topic in group
                .topics
                .iter()
                .flatten()
                .filter_map(|name| crate::groups::parse_topic(namespace, name).ok())
            {
                readers.push((topic, ReaderChange::Add(ReaderKind::ShareGroup, group.name.clone())));
            }
        }
        Ok(readers)
    }

    fn inspection(&self) -> Option<&dyn Inspection> {
        Some(self)
    }

    fn greeting(&self) -> &dyn Greeting {
        self
    }

    fn groups(&self) -> Option<&dyn Groups> {
        Some(self)
    }

    fn http(&self) -> Option<&dyn HttpServices> {
        Some(self)
    }

    fn monitoring(&self) -> Option<&dyn Monitoring> {
        Some(self)
    }
}

impl ConnectionHandler for KafkaHandler {
    fn serve(
        self: Arc<Self>,
        stream: Stream,
        link: Link,
        login_deadline: Duration,
    ) -> BoxFuture<'static, ()> {
        connection::serve(self, stream, link, login_deadline).boxed()
    }
}

impl Greeting for KafkaProtocol {
    /// Returns whether the bytes start an ApiVersions request of any version, which Kafka clients send first.
    fn matches(&self, first_bytes: &[u8]) -> bool {
        matches!(first_bytes, [0, 0, _, _, 0, 18, 0, _, ..])
    }

    fn clients(&self, is_tls: bool) -> &'static str {
        if is_tls { "Kafka clients with TLS" } else { "Kafka clients" }
    }

    fn right_port(&self, _broker: &Owner, is_tls: bool) -> String {
        let flag = if is_tls { "--kafka-tls-port" } else { "--kafka-port" };
        format!("Kafka clients must use the port set by {flag}")
    }

    /// Encodes an ApiVersions response with an error code. Kafka has no frame that could carry the reason.
    fn encode_error(&self, first_bytes: &[u8], _reason: String) -> Vec<u8> {
        const LISTENER_NOT_FOUND: i16 = 72;
        let Some(correlation_id) = first_bytes.get(8..12) else { return Vec::new() };
        // The list of APIs is empty. The throttle time follows it from version 1, and the tagged fields from version 3.
        let rest: &[u8] = match first_bytes[7] {
            0 => &[0; 4],
            1 | 2 => &[0; 8],
            _ => &[1, 0, 0, 0, 0, 0],
        };
        let response = [correlation_id, &LISTENER_NOT_FOUND.to_be_bytes(), rest].concat();
        [&(response.len() as u32).to_be_bytes()[..], &response].concat()
    }
}

impl Groups for KafkaProtocol {
    fn forget<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        deleted: Deleted<'a>,
    ) -> BoxFuture<'a, Result<(), StoreError>> {
        async move {
            match deleted {
                Deleted::Namespace(namespace) => self.on(service).forget_namespace(namespace).await,
                Deleted::Topic(topic) => self.on(service).forget_topic(topic).await,
            }
        }
        .boxed()
    }

    fn serve_purge<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        request: serde_json::Value,
    ) -> BoxFuture<'a, Result<(), StoreError>> {
        async move { self.on(service).serve_purge(request).await }.boxed()
    }

    fn of_topic<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        topic: &'a TopicName,
    ) -> BoxFuture<'a, Result<Option<TopicGroups>, GroupsError>> {
        groups_of_topic(self.on(service), topic).boxed()
    }

    fn readers<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        shards: Vec<u32>,
        topic: &'a TopicName,
    ) -> BoxFuture<'a, Result<Vec<GroupOffset>, GroupsError>> {
        readers(self.on(service), shards, topic).boxed()
    }

    fn usage<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        topic: &'a TopicName,
    ) -> BoxFuture<'a, Result<ConsumerUsage, GroupsError>> {
        async move { Ok(self.on(service).usage(&[topic.clone()].into()).await?.remove(topic).unwrap_or_default()) }.boxed()
    }

    fn serve_usage<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        topics: Vec<String>,
    ) -> BoxFuture<'a, Result<BTreeMap<String, ConsumerUsage>, GroupsError>> {
        async move { self.on(service).serve_usage(topics).await }.boxed()
    }

    fn state_topic_of(&self, group: &str) -> TopicName {
        crate::state::shard_topic(STATE_TOPIC.shard_of(group))
    }

    fn end_transaction<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        group: &'a str,
        decision: Decision,
    ) -> BoxFuture<'a, Result<(), TransactionError>> {
        let end = async move {
            let name = GroupName::parse(group).ok_or(Code::InvalidGroupId)?;
            self.on(service).coordinator(name.shard()).await?.end_transaction(name, decision).await
        };
        end.map(move |ended| {
            ended.map_err(|code| {
                TransactionError::Unavailable(format!("group {group:?} is unavailable: {code:?}"))
            })
        })
        .boxed()
    }

    fn shards(&self) -> Vec<TopicName> {
        (0..SHARDS).map(crate::state::shard_topic).collect()
    }

    fn export<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        shard: u32,
        namespace: Option<NamespaceName>,
    ) -> BoxFuture<'a, Result<Vec<serde_json::Value>, GroupsError>> {
        async move { self.on(service).export_offsets(shard, namespace).await.map_err(unavailable) }.boxed()
    }

    fn import<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        shard: u32,
        offsets: Vec<serde_json::Value>,
    ) -> BoxFuture<'a, Result<(), GroupsError>> {
        async move { self.on(service).import_offsets(shard, offsets).await.map_err(unavailable) }.boxed()
    }

    fn create_shards<'a>(&'a self, service: &'a Arc<BrokerService>) -> BoxFuture<'a, Result<(), StoreError>> {
        async move { STATE_TOPIC.create(service).await }.boxed()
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
