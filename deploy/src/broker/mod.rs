//! One broker as a process of its own, over metadata and bookies that it shares with the rest of a cluster.
//!
//! Called by: `magnetar broker`.
//! Must never know: how a broker does its work; this connects it to the cluster, waits, and stops it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::Context;
use magnetar_broker::config::{BrokerConfig, KafkaConfig, Membership, TlsPorts};
use magnetar_broker::service::Broker;
use magnetar_common::identity::CredentialsFrom;
use magnetar_common::{Environment, cluster};

use crate::bookie::address;
use crate::metadata;
use crate::security::Security;
use crate::standalone::StopSignals;

/// For a stop in order, bundles handed over: below the 30 s after which service managers kill.
const STOP_MAX: Duration = Duration::from_secs(20);

/// What a user may set.
#[derive(Clone, Debug)]
pub(crate) struct Config {
    pub(crate) metadata: metadata::Settings,
    pub(crate) cluster: String,
    pub(crate) bind: IpAddr,
    pub(crate) broker_port: u16,
    pub(crate) http_port: u16,
    pub(crate) advertise: Option<String>,
    pub(crate) listeners: BTreeMap<String, String>,
    pub(crate) lease: Duration,
    pub(crate) ensemble: u32,
    pub(crate) write_quorum: u32,
    pub(crate) ack_quorum: u32,
    pub(crate) ledger_entries_max: u64,
    pub(crate) ledger_age_max: Duration,
    pub(crate) idle_topics: Duration,
    pub(crate) tls: Option<TlsPorts>,
    pub(crate) kafka: Option<KafkaConfig>,
    pub(crate) security: Security,
    pub(crate) own_credentials: CredentialsFrom,
}

/// A running broker.
pub(crate) struct Role {
    broker: Broker,
}

impl Role {
    /// Connects to the metadata store, writes what a new cluster lacks, and starts the broker. When this returns clients are
    /// served and the other brokers know of this one. After an error the process should end.
    pub(crate) async fn start(config: Config) -> anyhow::Result<Self> {
        anyhow::ensure!(
            config.ack_quorum >= 1
                && config.ack_quorum <= config.write_quorum
                && config.write_quorum <= config.ensemble,
            "--ensemble {} --write-quorum {} --ack-quorum {}: each must be at least the next, and the last at least 1",
            config.ensemble,
            config.write_quorum,
            config.ack_quorum
        );
        let env = Environment::system();
        anyhow::ensure!(
            !config.security.tls_required || config.security.peer_tls.is_some(),
            "--tls-required needs --tls-ca: brokers call each other"
        );
        config.security.check_own_role(&config.own_credentials, &env).await?;
        let store = metadata::connect(&config.metadata, "broker", &env).await?;
        cluster::initialize(&store, &*env.random).await.context("metadata store")?;
        let advertise = match config.advertise {
            Some(advertise) => advertise,
            None if config.bind.is_unspecified() => {
                address::towards(config.metadata.config("broker")?.endpoints).await?.to_string()
            }
            None => config.bind.to_string(),
        };
        let broker = BrokerConfig {
            cluster: config.cluster,
            membership: Membership::Cluster { lease: config.lease },
            listeners: config.listeners,
            bind: config.bind,
            broker_port: config.broker_port,
            http_port: config.http_port,
            advertise: Some(address::bracketed(&advertise)),
            ensemble: config.ensemble,
            write_quorum: config.write_quorum,
            ack_quorum: config.ack_quorum,
            ledger_entries_max: config.ledger_entries_max,
            ledger_age_max: config.ledger_age_max,
            idle_topics: Some(config.idle_topics),
            tls: config.tls,
            kafka: config.kafka,
            auth: config.security.auth,
            peer_tls: config.security.peer_tls.clone(),
            peer_credentials: config.own_credentials,
            ..BrokerConfig::default()
        };
        let client = magnetar_ledger::ClientConfig { tls: config.security.peer_tls, ..Default::default() };
        let ledgers = magnetar_ledger::Client::new(store.clone(), env.clone(), client);
        let ledgers = ledgers.await.context("ledger client")?;
        let broker = Broker::start(broker, store, ledgers, env).await.context("broker")?;
        Ok(Self { broker })
    }

    /// The line that tells scripts where to connect.
    pub(crate) fn ready_line(&self) -> String {
        format!("magnetar broker ready {}", addresses(&self.broker))
    }

    /// Serves until SIGTERM or SIGINT, then hands its bundles over and stops.
    pub(crate) async fn serve(self, mut signals: StopSignals) -> anyhow::Result<()> {
        signals.received().await;
        signals.end_at_the_next();
        tracing::info!("handing over");
        if tokio::time::timeout(STOP_MAX, self.broker.shutdown()).await.is_err() {
            tracing::warn!(
                "the broker did not drain in time; its topics are recovered when they are loaded again"
            );
        }
        Ok(())
    }
}

/// The addresses in the ready line of a broker.
pub(crate) fn addresses(running: &Broker) -> String {
    let broker = running.service();
    let told = &broker.advertised;
    let mut line = format!("broker={} http={}", told.broker_url, told.http_url);
    if let (Some(binary), Some(https)) = (&told.broker_url_tls, &told.http_url_tls) {
        line.push_str(&format!(" broker-tls={binary} https={https}"));
        if broker.config.tls.as_ref().is_some_and(|tls| tls.quic) {
            line.push_str(&format!(" quic={}", binary.replacen("+ssl", "+quic", 1)));
        }
    }
    for (name, address) in ["kafka", "kafka-tls"].into_iter().zip(running.kafka_addresses()) {
        line.extend(address.map(|address| format!(" {name}={address}")));
    }
    line
}
