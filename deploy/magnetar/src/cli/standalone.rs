//! Declares the flags of `magnetar standalone`, which runs the whole system in one process.

use std::net::IpAddr;
use std::path::PathBuf;

use magnetar_broker_server::Broker;
use magnetar_common::Environment;
use magnetar_common::address::Host;
use magnetar_tools::credentials::{self, certificate_name};
use magnetar_tools::signals::StopSignals;

use crate::standalone::{Config, Standalone};

/// Flags of `magnetar standalone`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// TOML config file with a [standalone] table; flags and environment variables override it
    #[arg(long, value_name = "FILE")]
    pub(super) config: Option<PathBuf>,
    /// Directory for metadata, journals and ledgers; created if it does not exist
    #[arg(long, default_value = "./data", value_name = "DIR")]
    pub(super) data_dir: PathBuf,
    /// IP address to listen on
    #[arg(long, default_value = "127.0.0.1", value_name = "ADDRESS")]
    pub(super) bind: IpAddr,
    /// Port for the Pulsar protocol; 0 picks a free port
    #[arg(long, default_value_t = 6650)]
    pub(super) broker_port: u16,
    /// Port for the REST API, the web console and metrics; 0 picks a free port
    #[arg(long, default_value_t = 8080)]
    pub(super) http_port: u16,
    /// Also serve Kafka on port 9092, AMQP on 5672, RocketMQ on 9876 and OpenWire on 61616, unless their own flags name other ports, and
    /// print how to connect with each protocol; if TLS is required, the ports are 9093, 5671, 9877 and 61617
    #[arg(long)]
    all_protocols: bool,
    /// Number of bookies, 1 to 64. With 1, each message is stored once and synced to disk before it is
    /// acknowledged. With 3, each new message has three replicas, which triples the writes but survives a
    /// damaged file, and a lost disk if each bookie-N directory is on its own disk [default: 1 for a new data
    /// directory, otherwise the number that it already has]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub(super) bookies: Option<u32>,
    /// Take empty or missing bookie directories for replaced disks. Use it for one start after a disk was lost,
    /// because it would also take an unmounted disk for a new one
    #[arg(long)]
    pub(super) readmit: bool,
    /// Metadata store; standalone supports only "embedded"
    #[arg(long, default_value = "embedded", value_name = "STORE")]
    pub(super) metadata: String,
    /// Host name or IP address that clients connect to [default: the --bind address, or loopback if that is a
    /// wildcard]
    #[arg(long, value_name = "HOST")]
    pub(super) advertise: Option<Host>,
    /// Name of the cluster; used only at the first start, which creates the cluster
    #[arg(long, default_value = "standalone", value_name = "NAME")]
    pub(super) cluster: String,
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

/// Starts the standalone, prints the ready line, and serves until a stop signal or a fatal error.
pub(crate) async fn run(mut args: Args) -> anyhow::Result<()> {
    if args.metadata != "embedded" {
        anyhow::bail!(
            "--metadata {} is not supported: standalone keeps its metadata in its data directory and \
             cannot share it; use --metadata embedded, or run `magnetar bookie` and `magnetar broker` with \
             etcd",
            args.metadata
        );
    }
    args.log.start();
    let mut signals = StopSignals::install()?;
    args.memory.apply();
    let own = |path| credentials::self_managed(path, own_hosts(&args), Environment::system());
    let folder = args.security.credentials().map(own).transpose()?;
    let (security, logins) = args.security.checked_with(args.logins, folder)?;
    security.check_exposure(args.bind)?;
    let advertise = security.advertised(args.advertise.map(|host| host.to_string()), args.bind)?;
    if args.all_protocols {
        args.kafka.open_usual_port(security.tls_required);
        args.amqp.open_usual_port(security.tls_required);
        args.openwire.open_usual_port(security.tls_required);
        args.rocketmq.open_usual_port(security.tls_required);
    }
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
        auth: security.auth,
        allowed_hosts: security.allowed_hosts,
        data_dir: args.data_dir,
        bind: args.bind,
        broker_port: args.broker_port,
        http_port: args.http_port,
        bookies: args.bookies,
        readmits: args.readmit,
        buffers: args.buffers.checked()?,
        advertise,
        cluster: args.cluster,
    };
    let standalone = tokio::select! {
        started = Standalone::start(config) => started?,
        // The process has not reported that it is ready, so there are no requests to drain.
        () = signals.received() => return Ok(()),
    };
    let mut text = standalone.ready_text().to_owned();
    // The start that creates the first administrator has such lines already, with the logins.
    if args.all_protocols && !text.contains('\n') {
        text.push_str(&connection_lines(standalone.broker()));
    }
    magnetar_tools::output::ready(&text);
    standalone.serve(signals).await
}

/// Returns the hosts for a certificate that the standalone creates itself.
fn own_hosts(args: &Args) -> Vec<String> {
    let bound = if args.bind.is_unspecified() { "localhost".to_owned() } else { args.bind.to_string() };
    let mut hosts = vec![bound];
    hosts.extend(args.advertise.iter().map(certificate_name));
    hosts.dedup();
    hosts
}

/// Returns one line for each protocol, with its address as its clients write it.
fn connection_lines(broker: &Broker) -> String {
    let service = broker.service();
    let advertised = &service.advertised;
    let has_tls = service.config.tls.as_ref().is_some_and(|tls| tls.required);
    let pick = |[plain, with_tls]: [Option<String>; 2]| if has_tls { with_tls } else { plain };
    let http = pick([Some(advertised.http_url.clone()), advertised.http_url_tls.clone()]);
    let pulsar = pick([Some(advertised.broker_url.clone()), advertised.broker_url_tls.clone()]);
    let (amqp, openwire) = if has_tls { ("amqps", "ssl") } else { ("amqp", "tcp") };
    let lines = [
        ("Console", http.map(|url| format!("{url}/console/"))),
        ("Pulsar", pulsar),
        ("Kafka", pick(broker.kafka_addresses()).map(|address| format!("bootstrap.servers={address}"))),
        ("AMQP", pick(broker.amqp_addresses()).map(|address| format!("{amqp}://{address}"))),
        (
            "RocketMQ",
            pick(broker.rocketmq_addresses())
                .map(|address| format!("{address} as the name server or the gRPC endpoint")),
        ),
        ("ActiveMQ", pick(broker.openwire_addresses()).map(|address| format!("{openwire}://{address}"))),
    ];
    let mut text = String::new();
    for (protocol, address) in lines {
        if let Some(address) = address {
            text.push_str(&format!("\n  {protocol:<10}{address}"));
        }
    }
    text
}
