//! Keeps the released configuration of a broker, which includes that of Kafka's listeners.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use magnetar_broker_core::config::{Membership, TlsPorts};
use magnetar_broker_log::managed_ledger::MlConfig;
use magnetar_broker_server::KafkaConfig;
use magnetar_common::identity::{AuthConfig, CredentialsFrom};
use magnetar_common::net::tls::TlsClientConfig;

use super::inner;

/// The configuration of a broker. Sizes are in bytes. The defaults suit one broker with three bookies, and
/// the default buffer sizes shrink on machines with little memory.
#[derive(Clone, Debug)]
pub struct BrokerConfig {
    /// The name of the cluster. The first broker to start writes it to the metadata store.
    pub cluster: String,
    /// Whether other brokers share the metadata store.
    pub membership: Membership,
    /// Additional advertised listeners, by name. Each value is `pulsar://host:port`,
    /// `pulsar+ssl://host:port`, or both separated by a comma.
    pub listeners: BTreeMap<String, String>,
    /// The IP address that the listeners bind to.
    pub bind: IpAddr,
    /// The port of Pulsar's binary protocol. 0 selects any free port.
    pub broker_port: u16,
    /// The port of the admin REST API. 0 selects any free port.
    pub http_port: u16,
    /// The TLS ports, or `None` if TLS is disabled.
    pub tls: Option<TlsPorts>,
    /// The Kafka listeners, or `None` if the Kafka protocol is disabled.
    pub kafka: Option<KafkaConfig>,
    /// The authentication and authorization settings. With `None`, every client has all permissions.
    pub auth: Option<AuthConfig>,
    /// The TLS settings for connections to other brokers. If set, this broker never connects to them without
    /// TLS.
    pub peer_tls: Option<TlsClientConfig>,
    /// The credentials that this broker presents to other brokers, in addition to its client certificate.
    pub peer_credentials: CredentialsFrom,
    /// The host that is advertised to clients. `None` means the bind address, or loopback if the bind address
    /// is unspecified.
    pub advertise: Option<String>,
    /// The ensemble size: the number of bookies that a ledger is striped across.
    pub ensemble: u32,
    /// Number of bookies that each entry is written to.
    pub write_quorum: u32,
    /// Number of bookies that must store an entry durably before it is acknowledged.
    pub ack_quorum: u32,
    /// Maximum message size. The broker announces it to clients, which can split larger messages into chunks.
    pub max_message_bytes: usize,
    /// Maximum total size of messages that were received but are not yet durable, across all connections. At
    /// this limit, publishing connections are paused.
    pub publish_buffer_bytes: usize,
    /// Size of the cache that holds the newest entries of all topics for tailing consumers. Each topic may
    /// use 64 KiB in addition.
    pub tail_cache_bytes: usize,
    /// Maximum total size of the entries that subscriptions have read ahead from bookies. Above this limit,
    /// each subscription reads in small batches.
    pub read_ahead_bytes: usize,
    /// Interval between PINGs. A peer that sends nothing for two intervals is disconnected.
    pub keep_alive: Duration,
    /// Timeout for the PING that checks whether an existing connection is still alive when its producer or
    /// consumer blocks a new one.
    pub liveness_check: Duration,
    /// Whether a topic that does not exist is created on first use.
    pub auto_create_topics: bool,
    /// Whether a durable subscription that does not exist is created on first use.
    pub auto_create_subscriptions: bool,
    /// Default number of bundles for a namespace that is created without a bundle count.
    pub default_bundles: u32,
    /// Maximum number of partitions of a partitioned topic. Each partition is a topic with its own ledgers.
    pub max_partitions: u32,
    /// Approximate time after which a topic without producers and consumers is unloaded. `None` keeps idle
    /// topics loaded.
    pub idle_topics: Option<Duration>,
    /// Maximum number of concurrent connections. Further connections are closed immediately. The default is
    /// derived from the available memory. A low open-file limit of the process can cap connections earlier.
    pub max_connections: usize,
    /// Maximum number of entries in a ledger before the topic rolls over to a new ledger.
    pub ledger_entries_max: u64,
    /// Maximum size of a ledger before the topic rolls over to a new ledger.
    pub ledger_bytes_max: u64,
    /// Maximum age of a ledger before the topic rolls over to a new ledger.
    pub ledger_age_max: Duration,
}

impl BrokerConfig {
    /// Returns the quorums and rollover limits for the managed ledger of every topic.
    pub fn managed_ledgers(&self) -> MlConfig {
        inner::BrokerConfig::from(self.clone()).managed_ledgers()
    }

    /// Returns the host for the URLs that are advertised to clients.
    pub fn advertised_host(&self) -> String {
        inner::BrokerConfig::from(self.clone()).advertised_host()
    }

    /// Returns whether the advertised host is a loopback address. Clients on other machines or outside a
    /// container cannot reach such an address, so they keep using the address that they first connected to.
    pub fn advertises_loopback(&self) -> bool {
        inner::BrokerConfig::from(self.clone()).advertises_loopback()
    }
}

impl From<BrokerConfig> for inner::BrokerConfig {
    fn from(released: BrokerConfig) -> Self {
        Self {
            cluster: released.cluster,
            membership: released.membership,
            listeners: released.listeners,
            bind: released.bind,
            broker_port: released.broker_port,
            http_port: released.http_port,
            tls: released.tls,
            auth: released.auth,
            groups_claim: None,
            rack: None,
            allowed_hosts: Default::default(),
            principal_rules: Default::default(),
            secret_keys: Default::default(),
            sign_on: None,
            peer_tls: released.peer_tls,
            peer_credentials: released.peer_credentials,
            advertise: released.advertise,
            ensemble: released.ensemble,
            write_quorum: released.write_quorum,
            ack_quorum: released.ack_quorum,
            max_message_bytes: released.max_message_bytes,
            amqp_max_message_bytes: released.max_message_bytes,
            publish_buffer_bytes: released.publish_buffer_bytes,
            tail_cache_bytes: released.tail_cache_bytes,
            read_ahead_bytes: released.read_ahead_bytes,
            keep_alive: released.keep_alive,
            liveness_check: released.liveness_check,
            auto_create_topics: released.auto_create_topics,
            auto_create_subscriptions: released.auto_create_subscriptions,
            default_bundles: released.default_bundles,
            max_partitions: released.max_partitions,
            idle_topics: released.idle_topics,
            max_connections: released.max_connections,
            memory_bytes: Self::default().memory_bytes,
            ledger_entries_max: released.ledger_entries_max,
            ledger_bytes_max: released.ledger_bytes_max,
            ledger_age_max: released.ledger_age_max,
        }
    }
}

impl From<inner::BrokerConfig> for BrokerConfig {
    fn from(current: inner::BrokerConfig) -> Self {
        Self {
            cluster: current.cluster,
            membership: current.membership,
            listeners: current.listeners,
            bind: current.bind,
            broker_port: current.broker_port,
            http_port: current.http_port,
            tls: current.tls,
            auth: current.auth,
            peer_tls: current.peer_tls,
            peer_credentials: current.peer_credentials,
            advertise: current.advertise,
            ensemble: current.ensemble,
            write_quorum: current.write_quorum,
            ack_quorum: current.ack_quorum,
            max_message_bytes: current.max_message_bytes,
            publish_buffer_bytes: current.publish_buffer_bytes,
            tail_cache_bytes: current.tail_cache_bytes,
            read_ahead_bytes: current.read_ahead_bytes,
            keep_alive: current.keep_alive,
            liveness_check: current.liveness_check,
            auto_create_topics: current.auto_create_topics,
            auto_create_subscriptions: current.auto_create_subscriptions,
            default_bundles: current.default_bundles,
            max_partitions: current.max_partitions,
            idle_topics: current.idle_topics,
            max_connections: current.max_connections,
            ledger_entries_max: current.ledger_entries_max,
            ledger_bytes_max: current.ledger_bytes_max,
            ledger_age_max: current.ledger_age_max,
            kafka: None,
        }
    }
}

impl Default for BrokerConfig {
    fn default() -> Self {
        inner::BrokerConfig::default().into()
    }
}
