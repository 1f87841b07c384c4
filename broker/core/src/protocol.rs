//! Defines the interface through which a wire protocol plugs into a broker.
//!
//! A protocol crate implements [`Protocol`], and the list of protocols in `magnetar-broker-server` names it. The
//! broker then binds the protocol's ports, terminates TLS, limits its connections and includes its state in
//! deletions. This module must never depend on a protocol's frames.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Request;
use axum::response::Response;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{self, BoxFuture};
use magnetar_broker_cluster::calls::{Endpoint, Route};
use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_metadata::access::Caller;
use magnetar_broker_metadata::config::BrokerConfig;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_metadata::records::RecordType;
use magnetar_broker_topic::GroupOffset;
use magnetar_broker_topic::retention::ReaderChange;
use magnetar_broker_topic::transactions::{Decision, TransactionError};
use magnetar_broker_topic::{ConsumerUsage, Why};
use magnetar_common::metadata::SharedMetadata;
use magnetar_common::net::{Link, Stream};
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::{NamespaceName, TopicName};

use crate::inspection::Inspection;
use crate::service::{BrokerService, Census};

/// One wire protocol of a broker.
///
/// Every broker has every protocol, including those that have no port: another broker may have stored state for them.
pub trait Protocol: Send + Sync {
    /// Returns a lowercase name that is unique among the protocols, such as `kafka`.
    fn name(&self) -> &'static str;

    /// Returns the ports to bind: at most one without TLS, followed by at most one with it.
    fn ports(&self, config: &BrokerConfig) -> Vec<Port>;

    /// Registers the protocol's bound ports. Runs once, before the broker joins its cluster, and only if the
    /// protocol has ports.
    fn register<'a>(
        &'a self,
        _config: &'a BrokerConfig,
        _metadata: &'a SharedMetadata,
        _bound: &'a [Port],
    ) -> BoxFuture<'a, Result<Registration, StoreError>> {
        future::ok(Registration::default()).boxed()
    }

    /// Returns the handler for the connections to the ports. Runs once, after [`Self::register`].
    fn listen(&self, service: &Arc<BrokerService>) -> Arc<dyn ConnectionHandler>;

    /// Runs the protocol's background work, such as its coordinators, until `stop` is signalled. Runs only if
    /// the protocol has ports.
    fn run<'a>(&'a self, _service: &'a Arc<BrokerService>, _stop: &'a Signal) -> BoxFuture<'a, ()> {
        future::ready(()).boxed()
    }

    /// Waits for the clients that need time to move to other brokers. Runs at shutdown, when the broker has handed over its
    /// bundles and still serves its connections.
    fn drain<'a>(&'a self, _service: &'a Arc<BrokerService>) -> BoxFuture<'a, ()> {
        future::ready(()).boxed()
    }

    /// Declares the types of the records that the protocol stores. Runs once, and only if the protocol has ports.
    fn records(&self) -> Vec<RecordType> {
        Vec::new()
    }

    /// Returns the readers that the protocol's records in a namespace declare, each with its topic.
    fn declared_readers(
        &self,
        _service: &Arc<BrokerService>,
        _namespace: &NamespaceName,
    ) -> Result<Vec<(TopicName, ReaderChange)>, StoreError> {
        Ok(Vec::new())
    }

    /// Checks the restore of one topic under its own name, without the rest of the backup's `records`. Returns warnings,
    /// or the reason why messages would be lost. Runs only if the protocol has ports.
    fn check_restore<'a>(
        &'a self,
        _service: &'a Arc<BrokerService>,
        _topic: &'a TopicName,
        _records: &'a BTreeMap<String, serde_json::Value>,
    ) -> BoxFuture<'a, Result<Vec<String>, String>> {
        future::ok(Vec::new()).boxed()
    }

    /// Returns the detector for this protocol's clients, which builds the error for a client that connects to
    /// the wrong port.
    fn greeting(&self) -> &dyn Greeting;

    /// Returns the protocol's consumer groups, if it stores them apart from the subscriptions of topics.
    fn groups(&self) -> Option<&dyn Groups> {
        None
    }

    /// Returns the protocol's services on the broker's HTTP ports, if it has any and is turned on.
    fn http(&self) -> Option<&dyn HttpServices> {
        None
    }

    /// Returns what the protocol adds to `topics why` and to the metrics, if it adds anything and is turned on.
    fn monitoring(&self) -> Option<&dyn Monitoring> {
        None
    }

    /// Returns the protocol's own descriptions of topics, readers and messages, if it has any.
    fn inspection(&self) -> Option<&dyn Inspection> {
        None
    }
}

/// Describes the state that a protocol keeps on top of this broker's topics. No method may load a topic.
pub trait Monitoring: Send + Sync {
    /// Corrects or completes a topic's own diagnosis of a subscription, or of publishing if `subscription` is `None`.
    fn explain<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        topic: &'a TopicName,
        subscription: Option<&'a str>,
        why: &'a mut Why,
    ) -> BoxFuture<'a, ()>;

    /// Returns the protocol's metrics. Those that describe single objects, such as queues, cover at most `objects_max`
    /// of them, and [`Metric::omitted`] counts the others.
    fn metrics<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        census: &'a Arc<Census>,
        objects_max: usize,
    ) -> BoxFuture<'a, Vec<Metric>>;
}

/// A metric with its current values. It is a counter if its name ends with `_total`, and otherwise a gauge.
#[derive(Clone, Debug)]
pub struct Metric {
    pub name: &'static str,
    pub help: &'static str,
    /// Each value with its labels.
    pub values: Vec<(Vec<(&'static str, String)>, u64)>,
}

impl Metric {
    /// Returns the gauge that counts the objects of one kind, such as `queues`, whose series a scrape lacks.
    pub fn omitted(kind: &str, count: usize) -> Metric {
        Metric {
            name: "magnetar_metrics_omitted",
            help: "Number of objects without series in this response, because of its size limit or because their values are unknown",
            values: vec![(vec![("kind", kind.to_owned())], count as u64)],
        }
    }

    /// Keeps the `most` objects that come first in an order, and returns the number of the others. The order should
    /// have no ties, so that consecutive scrapes keep the same objects.
    pub fn keep_first<T>(
        objects: &mut Vec<T>,
        most: usize,
        order: impl FnMut(&T, &T) -> std::cmp::Ordering,
    ) -> usize {
        let removed = objects.len().saturating_sub(most);
        if removed > 0 {
            objects.select_nth_unstable_by(most, order);
            objects.truncate(most);
        }
        removed
    }
}

/// The services that a protocol offers on the broker's HTTP ports.
pub trait HttpServices: Send + Sync {
    /// Serves a stream from [`BrokerService::open_tunnel`] until it ends. The other side is a superuser.
    fn serve_tunnel(&self, service: &Arc<BrokerService>, stream: Stream) -> BoxFuture<'static, ()>;

    /// Returns the protocol's own HTTP API, if it has one.
    fn api(&self) -> Option<&dyn HttpApi> {
        None
    }
}

pub trait HttpApi: Send + Sync {
    /// Returns the prefixes of the API's paths, such as `/api/`.
    fn prefixes(&self) -> &'static [&'static str];

    /// Serves a request below one of the prefixes. The caller has logged in, and the protocol checks its permissions.
    fn serve(
        &self,
        service: &Arc<BrokerService>,
        caller: Caller,
        request: Request<Bytes>,
    ) -> BoxFuture<'static, Response>;
}

/// A port that a protocol listens on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Port {
    /// The port number. In a request to bind, 0 selects any free port.
    pub number: u16,
    pub transport: Transport,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    Plain,
    Tls,
    /// TLS, and QUIC on the UDP port of the same number. Each QUIC stream is served like a TCP connection.
    TlsAndQuic,
    /// TLS that agrees on HTTP/2 with a client that asks for it, as gRPC clients do.
    TlsWithHttp2,
}

/// The result of [`Protocol::register`].
#[derive(Clone, Debug, Default)]
pub struct Registration {
    /// Entries for the `protocols` field of the broker's record, which the other brokers read.
    pub announced: BTreeMap<String, String>,
    /// The `host:port` that is advertised to clients for connections without TLS.
    pub address: Option<String>,
    /// The `host:port` that is advertised to clients for connections with TLS.
    pub tls_address: Option<String>,
}

/// Serves the connections of one protocol.
pub trait ConnectionHandler: Send + Sync {
    /// Serves one connection until it ends. The client must have logged in by `login_deadline`, a time on the broker's clock.
    fn serve(self: Arc<Self>, stream: Stream, link: Link, login_deadline: Duration)
    -> BoxFuture<'static, ()>;
}

/// Recognizes a protocol's clients by their first bytes, and builds the error that directs a client at the
/// wrong port to the right one.
pub trait Greeting: Send + Sync {
    /// Returns whether a connection that starts with these bytes comes from a client of this protocol. The first
    /// 12 bytes must be enough to decide.
    fn matches(&self, first_bytes: &[u8]) -> bool;

    /// Returns whether the protocol also serves a client that begins a TLS handshake on its port without TLS.
    fn accepts_tls(&self) -> bool {
        false
    }

    /// Returns a description of the protocol's clients that completes the sentence "this port is for …".
    fn clients(&self, is_tls: bool) -> &'static str;

    /// Returns a sentence that names the protocol, and its port for a client with or without TLS. It must not name the
    /// host, because the client is not authenticated.
    fn right_port(&self, broker: &Owner, is_tls: bool) -> String;

    /// Encodes the protocol's refusal of a client that has sent `first_bytes`, with the reason if a frame can carry it.
    /// The result is empty if those bytes cannot be answered.
    fn encode_error(&self, first_bytes: &[u8], reason: String) -> Vec<u8>;
}

/// Returns the port of a URL that ends with one, for [`Greeting::right_port`].
pub fn port_of(url: &str) -> &str {
    url.rsplit(':').next().unwrap_or_default()
}

/// The call that [`Groups::serve_purge`] serves.
pub const PURGE_GROUPS: Endpoint<serde_json::Value, ()> = Endpoint::new(Route::KafkaPurge);
/// The call that [`Groups::serve_usage`] serves.
pub const GROUP_USAGE: Endpoint<Vec<String>, BTreeMap<String, ConsumerUsage>> =
    Endpoint::new(Route::KafkaUsage);

/// Consumer groups that a protocol stores itself. Deletions, the admin API and the metrics reach them through this trait.
pub trait Groups: Send + Sync {
    /// Durably deletes, in the whole cluster, the groups and offsets that belong to a deleted namespace or
    /// topic.
    ///
    /// The caller has already marked the namespace or topic as deleted, so clients cannot store anything new.
    /// The call is idempotent.
    fn forget<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        deleted: Deleted<'a>,
    ) -> BoxFuture<'a, Result<(), StoreError>>;

    /// Serves the request that [`Self::forget`] sends to the other brokers.
    fn serve_purge<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        request: serde_json::Value,
    ) -> BoxFuture<'a, Result<(), StoreError>>;

    /// Returns the groups that have offsets in a topic or in one partition, or `None` if the topic does not exist.
    fn of_topic<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        topic: &'a TopicName,
    ) -> BoxFuture<'a, Result<Option<TopicGroups>, GroupsError>>;

    /// Returns the groups of these shards that read a partition, or a topic without partitions. Fails unless this broker
    /// coordinates all the shards.
    fn readers<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        shards: Vec<u32>,
        topic: &'a TopicName,
    ) -> BoxFuture<'a, Result<Vec<GroupOffset>, GroupsError>>;

    /// Counts, across the cluster, the groups and members that count against a topic's subscription and
    /// consumer limits. `topic` is a whole topic, not a partition.
    fn usage<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        topic: &'a TopicName,
    ) -> BoxFuture<'a, Result<ConsumerUsage, GroupsError>>;

    /// Serves the request that [`Self::usage`] sends to the other brokers. Topics are given by their full names.
    fn serve_usage<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        topics: Vec<String>,
    ) -> BoxFuture<'a, Result<BTreeMap<String, ConsumerUsage>, GroupsError>>;

    /// Returns the topic whose owner coordinates the group with this full name.
    fn state_topic_of(&self, group: &str) -> TopicName;

    /// Durably applies or drops the offsets that a transaction has committed for a group of this broker. Afterwards
    /// the group can store nothing more for the transaction. Idempotent.
    fn end_transaction<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        group: &'a str,
        decision: Decision,
    ) -> BoxFuture<'a, Result<(), TransactionError>>;

    /// Returns the topics that store the groups. The owner of each one serves it for [`Self::export`] and [`Self::import`].
    fn shards(&self) -> Vec<TopicName>;

    /// Returns the committed offsets in one shard for a backup: all of them, or those on the topics of one namespace. Each
    /// value holds some offsets of one group.
    fn export<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        shard: u32,
        namespace: Option<NamespaceName>,
    ) -> BoxFuture<'a, Result<Vec<serde_json::Value>, GroupsError>>;

    /// Durably stores offsets that [`Self::export`] has returned for this shard. Offsets that exist already are kept.
    fn import<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        shard: u32,
        offsets: Vec<serde_json::Value>,
    ) -> BoxFuture<'a, Result<(), GroupsError>>;

    /// Creates the topics of [`Self::shards`], unless they exist.
    fn create_shards<'a>(&'a self, service: &'a Arc<BrokerService>) -> BoxFuture<'a, Result<(), StoreError>>;

    /// Returns the groups that this broker has in memory. Groups whose coordinator does not respond within
    /// `timeout` are omitted.
    fn in_memory(&self, timeout: Duration) -> BoxFuture<'_, Vec<Group>>;
}

#[derive(Clone, Copy, Debug)]
pub enum Deleted<'a> {
    Namespace(&'a NamespaceName),
    /// A whole topic, or one partition of it.
    Topic(&'a TopicName),
}

/// A consumer group and its committed offsets.
#[derive(Clone, Debug)]
pub struct Group {
    pub namespace: NamespaceName,
    pub name: String,
    /// The state as the protocol's own tools name it.
    pub state: &'static str,
    pub members: usize,
    /// Whether the group subscribes to topics, so that a partition without an offset is still to be read.
    pub reads_whole_topics: bool,
    /// The offset that is committed for each topic and partition number.
    pub offsets: BTreeMap<(TopicName, i32), i64>,
}

/// The result of [`Groups::of_topic`].
#[derive(Clone, Debug)]
pub struct TopicGroups {
    /// The groups that this broker coordinates, with their offsets in the topic only.
    pub local: Vec<Group>,
    /// The brokers that coordinate the other groups.
    pub other_brokers: Vec<Owner>,
    /// The topic that stores each partition, in the order of their numbers.
    pub partitions: Vec<TopicName>,
}

#[derive(Debug, thiserror::Error)]
pub enum GroupsError {
    #[error("the groups cannot be read now ({0}); try again")]
    CoordinatorUnavailable(String),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl BrokerService {
    /// Returns the groups of the protocol with this name, if it has any.
    pub fn groups_of(&self, protocol: &str) -> Option<&dyn Groups> {
        self.protocols.iter().find(|known| known.name() == protocol)?.groups()
    }

    /// Calls [`Groups::forget`] for every protocol, and forgets a deleted namespace's transactional ids.
    pub(crate) async fn forget_groups(self: &Arc<Self>, deleted: Deleted<'_>) -> Result<(), StoreError> {
        if let Deleted::Namespace(namespace) = deleted {
            crate::transactions::forget_namespace(self, namespace).await?;
        }
        for protocol in &self.protocols {
            if let Some(groups) = protocol.groups() {
                groups.forget(self, deleted).await?;
            }
        }
        Ok(())
    }
}
