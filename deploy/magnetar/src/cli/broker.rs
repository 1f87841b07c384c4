//! Declares the flags of `magnetar broker` and starts the broker.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use magnetar_common::address::{Host, ServiceUrl};
use magnetar_common::identity::CredentialsFrom;
use magnetar_common::pools::PoolName;
use magnetar_tools::signals::StopSignals;

use crate::broker::{Config, Role};

/// Maximum length of a rack, which every response with Kafka's metadata repeats.
const RACK_BYTES_MAX: usize = 255;

/// Flags of `magnetar broker`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// TOML config file with a [broker] table; flags and environment variables override it
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    metadata: super::metadata::Args,
    #[command(flatten)]
    wait: super::metadata::Wait,
    /// Name of the cluster; the cluster is created at the first start
    #[arg(long, default_value = "standalone", value_name = "NAME")]
    cluster: String,
    /// IP address to listen on
    #[arg(long, default_value = "0.0.0.0", value_name = "ADDRESS")]
    bind: IpAddr,
    /// Port for the Pulsar protocol; 0 picks a free port
    #[arg(long, default_value_t = 6650)]
    broker_port: u16,
    /// Port for the REST API, the web console and metrics; 0 picks a free port
    #[arg(long, default_value_t = 8080)]
    http_port: u16,
    /// Host name or IP address that clients and other brokers connect to [default: the --bind address; if
    /// that is a wildcard, the first name in --credentials, or else the local address that routes to the metadata store]
    #[arg(long, value_name = "HOST")]
    advertise: Option<Host>,
    /// Additional advertised addresses that clients select by listener name, comma-separated:
    /// name=pulsar://host:port or name=pulsar+ssl://host:port
    #[arg(long, value_delimiter = ',', value_parser = listener, value_name = "NAME=URL")]
    listeners: Vec<(String, String)>,
    /// Rack or zone of this broker, written like a bookie's; the broker reads from the bookies there first, and reports it
    /// to Kafka's clients
    #[arg(long, value_name = "RACK", value_parser = rack)]
    rack: Option<String>,
    /// Pool of this broker, which serves only the tenants and namespaces of that pool
    #[arg(long, default_value = "default", value_name = "NAME")]
    pool: PoolName,
    /// Duration of this broker's lease in the metadata store, in seconds, from 2 (etcd's minimum) to 300;
    /// other brokers take over its bundles if the lease is not renewed in time
    #[arg(long, default_value_t = 3, value_parser = magnetar_tools::units::seconds_in(2..=300), value_name = "SECONDS")]
    lease: u64,
    /// Ensemble size: the number of bookies that each ledger is spread over
    #[arg(long, default_value_t = 3)]
    ensemble: u32,
    /// Write quorum (replication factor): the number of bookies that store each entry
    #[arg(long, default_value_t = 3)]
    write_quorum: u32,
    /// Ack quorum: the number of bookies that must store an entry durably before it is acknowledged
    #[arg(long, default_value_t = 2)]
    ack_quorum: u32,
    /// Number of entries after which a topic rolls over to a new ledger; consumed data is deleted a whole
    /// ledger at a time [default: 50000, and more for a topic with many ledgers]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..), value_name = "COUNT")]
    ledger_entries_max: Option<u64>,
    /// Ledger age after which a topic rolls over to a new ledger (ms, s, m, h) [default: 4h, and more for a small ledger]
    #[arg(long, value_parser = magnetar_tools::units::positive_duration, value_name = "TIME")]
    ledger_age_max: Option<Duration>,
    /// Approximate time after which a topic without clients is unloaded from memory (ms, s, m, h)
    #[arg(long, default_value = "5m", value_parser = magnetar_tools::units::positive_duration, value_name = "TIME")]
    idle_topics: Duration,
    /// File with a superuser token that this broker uses to authenticate to other brokers [default:
    /// authenticate with --tls-cert]
    #[arg(long, value_name = "FILE")]
    auth_own_token: Option<PathBuf>,
    #[command(flatten)]
    memory: super::memory::Args,
    #[command(flatten)]
    buffers: super::memory::Buffers,
    #[command(flatten)]
    pub(super) runtime: super::runtime::Args,
    #[command(flatten)]
    log: super::telemetry::Log,
    #[command(flatten)]
    metrics: super::telemetry::Metrics,
    #[command(flatten)]
    traces: super::telemetry::Traces,
    #[command(flatten)]
    tls_ports: super::security::Ports,
    #[command(flatten)]
    security: super::security::Args,
    #[command(flatten)]
    logins: super::security::LoginArgs,
    #[command(flatten)]
    kafka: super::kafka::Args,
    #[command(flatten)]
    amqp: super::amqp::Args,
    #[command(flatten)]
    openwire: super::openwire::Args,
    #[command(flatten)]
    rocketmq: super::rocketmq::Args,
    #[command(flatten)]
    object_stores: super::object_stores::Args,
}

/// Returns a rack without the slashes around it. It is empty for a pod that lacks the label of its zone.
fn rack(text: &str) -> Result<String, String> {
    let rack = text.trim().trim_matches('/');
    if rack.len() > RACK_BYTES_MAX {
        return Err(format!("a rack has at most {RACK_BYTES_MAX} bytes"));
    }
    Ok(rack.to_owned())
}

fn listener(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, url))
            if !name.is_empty() && (url.starts_with("pulsar://") || url.starts_with("pulsar+ssl://")) =>
        {
            let url = url.parse::<ServiceUrl>().map_err(|error| error.to_string())?;
            Ok((name.into(), url.to_string()))
        }
        _ => Err("expected name=pulsar://host:port or name=pulsar+ssl://host:port".into()),
    }
}

/// Groups listener URLs by name. A name may have one TLS URL and one plaintext URL; if it has two of the same
/// kind, the later one is used.
fn by_name(listeners: Vec<(String, String)>) -> BTreeMap<String, String> {
    let mut named = BTreeMap::new();
    for (name, url) in listeners {
        named.entry(name).and_modify(|urls| *urls = format!("{url},{urls}")).or_insert(url);
    }
    named
}

/// Starts the broker, prints the ready line, and serves until a stop signal arrives.
pub(crate) async fn run(mut args: Args) -> anyhow::Result<()> {
    args.log.start();
    let mut signals = StopSignals::install()?;
    args.memory.apply();
    let folder = args.security.folder()?;
    let metadata = magnetar_tools::metadata::Settings::from(args.metadata).with_credentials(folder.as_ref());
    let (security, logins) = args.security.checked_with(args.logins, folder)?;
    if security.tls_required {
        args.kafka.add_tls_port();
        args.amqp.add_tls_port();
        args.openwire.add_tls_port();
        args.rocketmq.add_tls_port();
    }
    let tls = args.tls_ports.with(&security)?;
    let config = Config {
        metrics_objects_max: args.metrics.metrics_objects_max,
        otlp_endpoint: args.traces.otlp_endpoint,
        object_stores: args.object_stores.into(),
        protocols: magnetar_broker_server::Protocols {
            kafka: args.kafka.checked(tls.is_some())?,
            amqp: args.amqp.checked(tls.is_some())?,
            openwire: args.openwire.checked(tls.is_some())?,
            rocketmq: args.rocketmq.checked(tls.is_some(), security.auth.is_some())?,
        },
        tls,
        logins,
        security,
        own_credentials: args.auth_own_token.map(CredentialsFrom::TokenFile).unwrap_or_default(),
        metadata,
        waits_for_metadata: args.wait.wait_for_metadata,
        cluster: args.cluster,
        rack: args.rack.filter(|rack| !rack.is_empty()),
        pool: args.pool,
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
        buffers: args.buffers.checked()?,
    };
    let role = tokio::select! {
        started = Role::start(config) => started?,
        // The broker has not reported that it is ready, so there are no bundles to hand over.
        () = signals.received() => return Ok(()),
    };
    magnetar_tools::output::ready(role.ready_text());
    role.serve(signals).await
}
