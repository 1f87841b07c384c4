//! `magnetar broker`: the flags of a broker process.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use magnetar_broker::config::BrokerConfig;
use magnetar_common::address::{Host, ServiceUrl};
use magnetar_common::identity::CredentialsFrom;

use crate::broker::{Config, Role};
use crate::standalone::StopSignals;

/// Flags of `magnetar broker`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// TOML file with a table [broker]; flags and environment win over it
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    metadata: super::metadata::Args,
    /// Name of the cluster; the first start creates it
    #[arg(long, default_value = "standalone", value_name = "NAME")]
    cluster: String,
    /// Address to listen on
    #[arg(long, default_value = "0.0.0.0", value_name = "ADDRESS")]
    bind: IpAddr,
    /// Port of the Pulsar protocol; 0 takes any free one
    #[arg(long, default_value_t = 6650)]
    broker_port: u16,
    /// Port of the REST API and metrics; 0 takes any free one
    #[arg(long, default_value_t = 8080)]
    http_port: u16,
    /// Host that clients and other brokers dial, where it differs from the address listened on
    #[arg(long, value_name = "HOST")]
    advertise: Option<Host>,
    /// Further addresses for clients that ask for them by name: name=pulsar://host:port, name=pulsar+ssl://host:port
    #[arg(long, value_delimiter = ',', value_parser = listener, value_name = "NAME=URL")]
    listeners: Vec<(String, String)>,
    /// Seconds of silence after which other brokers take this one's bundles (etcd takes 2 at least)
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(2..=300), value_name = "SECONDS")]
    lease: u64,
    /// Bookies that a ledger is spread over
    #[arg(long, default_value_t = 3)]
    ensemble: u32,
    /// Bookies that store each entry
    #[arg(long, default_value_t = 3)]
    write_quorum: u32,
    /// Bookies that must have made an entry durable before it is acknowledged
    #[arg(long, default_value_t = 2)]
    ack_quorum: u32,
    /// Entries after which a topic begins its next ledger: what is consumed goes by whole ledgers
    #[arg(long, default_value_t = BrokerConfig::default().ledger_entries_max,
          value_parser = clap::value_parser!(u64).range(1..), value_name = "COUNT")]
    ledger_entries_max: u64,
    /// Age at which a topic begins its next ledger (ms, s, m, h)
    #[arg(long, default_value = "4h", value_parser = super::units::some_time, value_name = "TIME")]
    ledger_age_max: Duration,
    /// Topics without clients leave memory after about this time (ms, s, m, h)
    #[arg(long, default_value = "5m", value_parser = super::units::some_time, value_name = "TIME")]
    idle_topics: Duration,
    /// File with the token of a superuser, which this broker shows to others instead of its certificate
    #[arg(long, value_name = "FILE")]
    auth_own_token: Option<PathBuf>,
    #[command(flatten)]
    memory: super::memory::Args,
    #[command(flatten)]
    pub(super) runtime: super::runtime::Args,
    #[command(flatten)]
    tls_ports: super::security::Ports,
    #[command(flatten)]
    security: super::security::Args,
    #[command(flatten)]
    kafka: super::kafka::Args,
}

fn listener(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, url))
            if !name.is_empty() && (url.starts_with("pulsar://") || url.starts_with("pulsar+ssl://")) =>
        {
            let url = url.parse::<ServiceUrl>().map_err(|error| error.to_string())?;
            Ok((name.into(), url.to_string()))
        }
        _ => Err("write name=pulsar://host:port".into()),
    }
}

/// A name may have an address with TLS and one without. Of two of a kind the later one counts.
fn by_name(listeners: Vec<(String, String)>) -> BTreeMap<String, String> {
    let mut named = BTreeMap::new();
    for (name, url) in listeners {
        named.entry(name).and_modify(|urls| *urls = format!("{url},{urls}")).or_insert(url);
    }
    named
}

/// Starts the broker, prints the ready line, and serves until a signal.
pub(crate) async fn run(args: Args) -> anyhow::Result<()> {
    magnetar_common::telemetry::init();
    let mut signals = StopSignals::install()?;
    args.memory.apply();
    let security = args.security.checked()?;
    security.warn_if_open(args.bind);
    let tls = args.tls_ports.with(&security)?;
    let config = Config {
        kafka: args.kafka.checked(tls.is_some())?,
        tls,
        security,
        own_credentials: args.auth_own_token.map(CredentialsFrom::TokenFile).unwrap_or_default(),
        metadata: args.metadata.into(),
        cluster: args.cluster,
        bind: args.bind,
        broker_port: args.broker_port,
        http_port: args.http_port,
        advertise: args.advertise.map(|host| host.to_string()),
        listeners: by_name(args.listeners),
        lease: Duration::from_secs(args.lease),
        ensemble: args.ensemble,
        write_quorum: args.write_quorum,
        ack_quorum: args.ack_quorum,
        ledger_entries_max: args.ledger_entries_max,
        ledger_age_max: args.ledger_age_max,
        idle_topics: args.idle_topics,
    };
    let role = tokio::select! {
        started = Role::start(config) => started?,
        // Nothing was promised to anybody yet, so there is nothing to hand over.
        () = signals.received() => return Ok(()),
    };
    crate::output::ready(&role.ready_line());
    role.serve(signals).await
}
