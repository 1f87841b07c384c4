//! Runs one broker as its own process, using the metadata store and bookies that it shares with the cluster.
//!
//! `magnetar broker` calls this module. It connects the broker to the cluster, waits, and stops it, without
//! depending on the broker's internals.

pub(crate) mod first_user;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::Context;
use magnetar_broker_log::managed_ledger::LedgerGrowth;
use magnetar_broker_metadata::config::{BrokerConfig, Membership, TlsPorts};
use magnetar_broker_server::{Broker, Protocols, Stores};
use magnetar_common::Environment;
use magnetar_common::identity::CredentialsFrom;
use magnetar_common::pools::PoolName;
use magnetar_tools::metadata;
use magnetar_tools::signals::StopSignals;

use crate::bookie::address;
use crate::security::{Logins, Security};

/// Timeout for a graceful shutdown, including the handover of bundles. It is below the 30 s after which
/// service managers kill a process.
const STOP_MAX: Duration = Duration::from_secs(20);

/// The user-configurable settings of a broker process.
#[derive(Clone, Debug)]
pub(crate) struct Config {
    pub(crate) metadata: metadata::Settings,
    pub(crate) waits_for_metadata: bool,
    pub(crate) cluster: String,
    pub(crate) bind: IpAddr,
    pub(crate) broker_port: u16,
    pub(crate) http_port: u16,
    pub(crate) advertise: Option<String>,
    pub(crate) listeners: BTreeMap<String, String>,
    pub(crate) rack: Option<String>,
    pub(crate) pool: PoolName,
    pub(crate) lease: Duration,
    pub(crate) ensemble: u32,
    pub(crate) write_quorum: u32,
    pub(crate) ack_quorum: u32,
    pub(crate) ledger_entries_max: Option<u64>,
    pub(crate) ledger_age_max: Option<Duration>,
    pub(crate) idle_topics: Duration,
    pub(crate) buffers: BufferSizes,
    pub(crate) tls: Option<TlsPorts>,
    pub(crate) protocols: Protocols,
    pub(crate) metrics_objects_max: usize,
    pub(crate) otlp_endpoint: Option<crate::traces::Endpoint>,
    pub(crate) object_stores: crate::object_stores::Settings,
    pub(crate) security: Security,
    pub(crate) logins: Logins,
    pub(crate) own_credentials: CredentialsFrom,
}

/// The sizes of a broker's buffers, caches and largest messages, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BufferSizes {
    pub(crate) tail_cache: usize,
    pub(crate) publish_buffer: usize,
    pub(crate) read_ahead: usize,
    pub(crate) message: usize,
    pub(crate) amqp_message: usize,
}

impl Default for BufferSizes {
    fn default() -> Self {
        let config = BrokerConfig::default();
        BufferSizes {
            tail_cache: config.tail_cache_bytes,
            publish_buffer: config.publish_buffer_bytes,
            read_ahead: config.read_ahead_bytes,
            message: config.max_message_bytes,
            amqp_message: config.amqp_max_message_bytes,
        }
    }
}

impl BufferSizes {
    /// Returns the default configuration with these sizes.
    pub(crate) fn broker_config(self) -> BrokerConfig {
        BrokerConfig {
            tail_cache_bytes: self.tail_cache,
            publish_buffer_bytes: self.publish_buffer,
            read_ahead_bytes: self.read_ahead,
            max_message_bytes: self.message,
            amqp_max_message_bytes: self.amqp_message,
            ..BrokerConfig::default()
        }
    }
}

/// A running broker.
pub(crate) struct Role {
    broker: Broker,
    ready_text: String,
    /// The time for which the broker may also wait for RocketMQ's producers when it shuts down.
    drain_timeout: Duration,
}

impl Role {
    /// Connects to the metadata store, initializes the metadata of a new cluster, and starts the broker. When
    /// this returns, the broker is serving and registered. After an error the process should exit.
    pub(crate) async fn start(config: Config) -> anyhow::Result<Self> {
        anyhow::ensure!(
            config.ack_quorum >= 1
                && config.ack_quorum <= config.write_quorum
                && config.write_quorum <= config.ensemble,
            "--ensemble {} --write-quorum {} --ack-quorum {} is invalid: the values must satisfy ensemble \
             >= write quorum >= ack quorum >= 1",
            config.ensemble,
            config.write_quorum,
            config.ack_quorum
        );
        let env = Environment::system();
        let object_stores = config.object_stores.connect(&env.clock)?;
        anyhow::ensure!(
            !config.security.tls_required || config.security.peer_tls.is_some(),
            "--tls-required needs --tls-ca, because brokers connect to each other"
        );
        config.security.check_own_role(&config.own_credentials, &config.logins.principal_rules, &env).await?;
        let endpoints = config.metadata.config("broker")?.endpoints;
        config.security.check_exposure(config.bind)?;
        let advertise = config.security.advertised(config.advertise, config.bind)?;
        let joining = metadata::Joining {
            waits: config.waits_for_metadata,
            refuses_open_etcd: config.security.refuses_open_etcd(),
        };
        let store = metadata::join(&config.metadata, "broker", joining, &env).await?;
        let advertise = match advertise {
            Some(advertise) => advertise,
            None if config.bind.is_unspecified() => address::routing_to(endpoints).await?.to_string(),
            None => config.bind.to_string(),
        };
        let defaults = config.buffers.broker_config();
        let broker = BrokerConfig {
            cluster: config.cluster,
            membership: Membership::Cluster { lease: config.lease },
            listeners: config.listeners,
            rack: config.rack,
            pool: config.pool,
            bind: config.bind,
            broker_port: config.broker_port,
            http_port: config.http_port,
            advertise: Some(address::bracketed(&advertise)),
            ensemble: config.ensemble,
            write_quorum: config.write_quorum,
            ack_quorum: config.ack_quorum,
            ledger_entries_max: config.ledger_entries_max.unwrap_or(defaults.ledger_entries_max),
            ledger_age_max: config.ledger_age_max.unwrap_or(defaults.ledger_age_max),
            ledger_growth: LedgerGrowth {
                entries: config.ledger_entries_max.is_none(),
                age: config.ledger_age_max.is_none(),
            },
            idle_topics: Some(config.idle_topics),
            tls: config.tls,
            auth: config.security.auth,
            allowed_hosts: config.security.allowed_hosts,
            groups_claim: config.logins.groups_claim,
            principal_rules: config.logins.principal_rules,
            secret_keys: config.logins.secret_keys,
            sign_on: config.logins.sign_on,
            peer_tls: config.security.peer_tls.clone(),
            peer_credentials: config.own_credentials,
            metrics_objects_max: config.metrics_objects_max,
            ..defaults
        };
        let client = magnetar_ledger::ClientConfig { tls: config.security.peer_tls, ..Default::default() };
        let ledgers = magnetar_ledger::Client::new(store.clone(), env.clone(), client);
        let ledgers = ledgers.await.context("cannot start the ledger client")?;
        let tier = object_stores.register(&store).await?;
        let stores = Stores { metadata: store, ledgers, tier };
        let rocketmq = &config.protocols.rocketmq;
        let drain_timeout =
            rocketmq.port.or(rocketmq.tls_port).map_or(Duration::ZERO, |_| rocketmq.timing.drain_timeout);
        let broker =
            Broker::start(broker, config.protocols, stores, env).await.context("cannot start the broker")?;
        if let Some(endpoint) = config.otlp_endpoint {
            crate::traces::export(&broker, endpoint);
        }
        let ready_text = get_ready(&broker, "broker", config.logins.first_user).await?;
        Ok(Self { broker, ready_text, drain_timeout })
    }

    /// Returns the text of [`get_ready`].
    pub(crate) fn ready_text(&self) -> &str {
        &self.ready_text
    }

    /// Serves until a stop signal arrives, then hands over the broker's bundles and shuts down.
    pub(crate) async fn serve(self, mut signals: StopSignals) -> anyhow::Result<()> {
        signals.received().await;
        signals.exit_on_second_signal();
        tracing::info!("stopping; handing over bundles to other brokers");
        if tokio::time::timeout(STOP_MAX + self.drain_timeout, self.broker.shutdown()).await.is_err() {
            tracing::warn!(
                "the broker did not shut down in time; its topics are recovered when they are next loaded"
            );
        }
        Ok(())
    }
}

/// Creates the first administrator if it is configured and missing, and returns the text to print. Its first line is the
/// ready line, from which scripts read the addresses to connect to.
pub(crate) async fn get_ready(
    broker: &Broker,
    role: &str,
    first_user: Option<first_user::Settings>,
) -> anyhow::Result<String> {
    broker.service().records.loaded().await;
    let mut text = format!("magnetar {role} ready {}", addresses(broker));
    if let Some(settings) = first_user {
        let logins =
            first_user::create(broker, &settings).await.context("cannot create the first administrator")?;
        text.push_str(&logins);
    }
    Ok(text)
}

/// Formats a broker's advertised addresses for the ready line.
fn addresses(running: &Broker) -> String {
    let broker = running.service();
    let advertised = &broker.advertised;
    let mut line = format!("broker={} http={}", advertised.broker_url, advertised.http_url);
    if let (Some(binary), Some(https)) = (&advertised.broker_url_tls, &advertised.http_url_tls) {
        line.push_str(&format!(" broker-tls={binary} https={https}"));
        if broker.config.tls.as_ref().is_some_and(|tls| tls.quic) {
            line.push_str(&format!(" quic={}", binary.replacen("+ssl", "+quic", 1)));
        }
    }
    let others = running
        .kafka_addresses()
        .into_iter()
        .chain(running.amqp_addresses())
        .chain(running.rocketmq_addresses())
        .chain(running.openwire_addresses());
    for (name, address) in
        ["kafka", "kafka-tls", "amqp", "amqp-tls", "rocketmq", "rocketmq-tls", "openwire", "openwire-tls"]
            .into_iter()
            .zip(others)
    {
        line.extend(address.map(|address| format!(" {name}={address}")));
    }
    line
}
