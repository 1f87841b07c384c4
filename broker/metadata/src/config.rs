//! Defines the broker's configuration. Its defaults are written here and nowhere else.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use magnetar_broker_log::cursor::ChainLimits;
use magnetar_broker_log::managed_ledger::{LedgerGrowth, MlConfig, Quorums};
use magnetar_broker_topic::dispatch::Limits as DispatchLimits;
use magnetar_common::identity::sign_on::SignOnConfig;
use magnetar_common::identity::{AuthConfig, CredentialsFrom};
use magnetar_common::memory::{self, growing};
use magnetar_common::net::AllowedHosts;
use magnetar_common::net::tls::{TlsClientConfig, TlsConfig};
use magnetar_common::pools::PoolName;
use magnetar_common::sizes::MESSAGE_BYTES_MAX;
use magnetar_proto_pulsar::frame::{MAX_FRAME_SIZE, MAX_MESSAGE_SIZE};

use crate::principals::PrincipalRules;
use crate::secret_keys::SecretKeys;

/// Memory allowance per connection, from which the default connection limit is derived. An idle connection
/// uses 12 KB in the broker and as much in the kernel. A slow reader uses at least 16 KiB more.
const CONNECTION_BYTES: u64 = 64 << 10;

/// The default maximum size of an AMQP message's body, which is RabbitMQ's.
const AMQP_MESSAGE_BYTES: usize = 16 << 20;

/// The memory divided by this number is the highest message size limit. A standalone holds a message several times on its way
/// to the disk, and the request memory of all tenants is a quarter of the memory.
pub const MESSAGE_MEMORY_DIVISOR: usize = 8;

/// Returns the highest message size limit that the process has the memory for.
pub fn servable_message_bytes() -> usize {
    let memory = usize::try_from(memory::limit()).unwrap_or(usize::MAX);
    (memory / MESSAGE_MEMORY_DIVISOR).clamp(MAX_MESSAGE_SIZE, MESSAGE_BYTES_MAX)
}

// Every bookie must accept an entry of the default maximum size.
const _: () = assert!(magnetar_proto_bookkeeper::frame::MAX_FRAME_SIZE >= MAX_FRAME_SIZE);

/// Whether other brokers share the metadata store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Membership {
    /// This broker is the only one and serves every topic.
    Alone,
    /// Each broker serves some of the bundles. A broker that does not renew its lease for `lease` loses its
    /// bundles. Values below 2 s are raised to 2 s.
    Cluster { lease: Duration },
}

/// The broker's TLS ports and certificate files. Port 0 selects any free port.
#[derive(Clone, Debug)]
pub struct TlsPorts {
    pub files: TlsConfig,
    pub broker_port: u16,
    pub https_port: u16,
    /// Whether QUIC is also served, on the UDP port with the same number as `broker_port`.
    pub quic: bool,
    /// Whether TLS is mandatory. If so, the plaintext ports serve only health probes and reject other
    /// requests with an error that asks for TLS.
    pub required: bool,
}

/// The configuration of a broker. Sizes are in bytes. The defaults suit one broker with three bookies, and
/// the default buffer sizes follow the memory limit.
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
    /// The authentication and authorization settings. With `None`, every client has all permissions.
    pub auth: Option<AuthConfig>,
    /// The host names that the HTTP ports accept without `auth`, beside IP addresses, `localhost` and the advertised hosts.
    pub allowed_hosts: AllowedHosts,
    /// The claim of a token that lists further roles of its holder.
    pub groups_claim: Option<String>,
    /// The rack or zone of this broker, written like a bookie's without the first slash.
    pub rack: Option<String>,
    /// The pool whose tenants this broker serves.
    pub pool: PoolName,
    /// The rules that derive a role from a client certificate.
    pub principal_rules: PrincipalRules,
    /// The keys that encrypt the stored secrets.
    pub secret_keys: SecretKeys,
    /// The console's client of an identity provider, if visitors can sign in there.
    pub sign_on: Option<SignOnConfig>,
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
    /// Maximum message size for all protocols but AMQP. The broker announces it to clients, which can split larger messages
    /// into chunks.
    pub max_message_bytes: usize,
    /// Maximum size of an AMQP message's body.
    pub amqp_max_message_bytes: usize,
    /// The memory that the broker divides among its tenants' accounts.
    pub memory_bytes: usize,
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
    /// Maximum number of objects of each kind, such as topics or subscriptions, that a scrape of the metrics names.
    pub metrics_objects_max: usize,
    /// Maximum number of entries in a ledger before the topic rolls over to a new ledger.
    pub ledger_entries_max: u64,
    /// Maximum size of a ledger before the topic rolls over to a new ledger.
    pub ledger_bytes_max: u64,
    /// Maximum age of a ledger before the topic rolls over to a new ledger.
    pub ledger_age_max: Duration,
    /// The limits of a ledger that grow with its topic's history, because the operator has not set them.
    pub ledger_growth: LedgerGrowth,
    /// The limits of every subscription's dispatcher, where no policy overrides them. Only tests change them.
    pub dispatch_limits: DispatchLimits,
    /// The thresholds from which cursors write only their changes. Only tests change them.
    pub cursor_chains: ChainLimits,
    /// Maximum memory for the keys of one compaction. By default only its tenant's share limits it. Only tests change it.
    pub compaction_bytes: usize,
    /// Maximum number of topics for whose deletion a request waits. The default takes about a second. Only tests change it.
    pub awaited_topics_max: u64,
}

impl Default for BrokerConfig {
    fn default() -> Self {
        BrokerConfig {
            cluster: "standalone".into(),
            membership: Membership::Alone,
            listeners: BTreeMap::new(),
            bind: IpAddr::V4(Ipv4Addr::LOCALHOST),
            broker_port: 6650,
            http_port: 8080,
            tls: None,
            auth: None,
            allowed_hosts: AllowedHosts::default(),
            groups_claim: None,
            rack: None,
            pool: PoolName::default(),
            principal_rules: PrincipalRules::default(),
            secret_keys: SecretKeys::default(),
            sign_on: None,
            peer_tls: None,
            peer_credentials: CredentialsFrom::Nowhere,
            advertise: None,
            ensemble: 3,
            write_quorum: 3,
            ack_quorum: 2,
            max_message_bytes: MAX_MESSAGE_SIZE,
            amqp_max_message_bytes: AMQP_MESSAGE_BYTES.min(servable_message_bytes()),
            memory_bytes: usize::try_from(memory::limit()).unwrap_or(usize::MAX),
            publish_buffer_bytes: growing(128 * 1024 * 1024),
            tail_cache_bytes: growing(256 * 1024 * 1024),
            read_ahead_bytes: growing(128 * 1024 * 1024),
            keep_alive: Duration::from_secs(30),
            liveness_check: Duration::from_secs(5),
            auto_create_topics: true,
            auto_create_subscriptions: true,
            default_bundles: 4,
            max_partitions: 1024,
            idle_topics: Some(Duration::from_secs(5 * 60)),
            max_connections: usize::try_from(memory::limit() / CONNECTION_BYTES).unwrap_or(usize::MAX),
            metrics_objects_max: 5_000,
            ledger_entries_max: 50_000,
            ledger_bytes_max: 2 * 1024 * 1024 * 1024,
            ledger_age_max: Duration::from_secs(4 * 60 * 60),
            ledger_growth: LedgerGrowth::ALL,
            dispatch_limits: DispatchLimits::default(),
            cursor_chains: ChainLimits::default(),
            compaction_bytes: usize::MAX,
            awaited_topics_max: 5_000,
        }
    }
}

impl BrokerConfig {
    /// Returns the quorums and rollover limits for the managed ledger of every topic.
    pub fn managed_ledgers(&self) -> MlConfig {
        MlConfig {
            quorums: Quorums { ensemble: self.ensemble, write: self.write_quorum, ack: self.ack_quorum },
            max_entries_per_ledger: self.ledger_entries_max,
            max_bytes_per_ledger: self.ledger_bytes_max,
            max_ledger_age: self.ledger_age_max,
            growth: self.ledger_growth,
            cursor_chains: self.cursor_chains,
            ..MlConfig::default()
        }
    }

    /// Returns the size of the largest message of any protocol. Copies of stored messages may have this size.
    pub fn largest_message_bytes(&self) -> usize {
        self.max_message_bytes.max(self.amqp_max_message_bytes)
    }

    /// Returns the host for the URLs that are advertised to clients.
    pub fn advertised_host(&self) -> String {
        match &self.advertise {
            Some(host) => host.clone(),
            None if self.bind.is_unspecified() => Ipv4Addr::LOCALHOST.to_string(),
            None => match self.bind {
                IpAddr::V4(address) => address.to_string(),
                IpAddr::V6(address) => format!("[{address}]"),
            },
        }
    }

    /// Returns whether the advertised host is a loopback address. Clients on other machines or outside a
    /// container cannot reach such an address, so they keep using the address that they first connected to.
    pub fn advertises_loopback(&self) -> bool {
        let host = self.advertised_host();
        let bare = host.trim_start_matches('[').trim_end_matches(']');
        host == "localhost" || bare.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bound_to(bind: &str, advertise: Option<&str>) -> BrokerConfig {
        let bind = bind.parse().expect("an address");
        BrokerConfig { bind, advertise: advertise.map(Into::into), ..BrokerConfig::default() }
    }

    #[test]
    fn the_unspecified_address_is_never_advertised() {
        assert_eq!(bound_to("0.0.0.0", None).advertised_host(), "127.0.0.1");
        assert_eq!(bound_to("0.0.0.0", Some("broker-1")).advertised_host(), "broker-1");
        assert_eq!(bound_to("::1", None).advertised_host(), "[::1]");
    }

    #[test]
    fn loopback_is_recognised_in_each_of_its_forms() {
        assert!(bound_to("0.0.0.0", None).advertises_loopback());
        assert!(bound_to("::1", None).advertises_loopback());
        assert!(bound_to("10.0.0.1", Some("localhost")).advertises_loopback());
        assert!(!bound_to("10.0.0.1", None).advertises_loopback());
        assert!(!bound_to("0.0.0.0", Some("broker-1")).advertises_loopback());
    }
}
