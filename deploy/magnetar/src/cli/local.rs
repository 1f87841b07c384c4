//! Declares the commands of `magnetar local`, which runs a cluster on this machine.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use magnetar_common::pools::PoolName;
use magnetar_common::telemetry;
use magnetar_controller::Limits;
use magnetar_tools::local::{Cluster, Role};
use magnetar_tools::plan::PlanFlags;
use magnetar_tools::units;

use super::PARTIAL_EXIT_CODE;

/// Flags of `magnetar local`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    verb: Verb,
    /// Directory for the cluster's data and logs
    #[arg(long, global = true, default_value = "./cluster", env = "MAGNETAR_LOCAL_DIR", value_name = "DIR")]
    dir: PathBuf,
    /// First of the consecutive ports that a new cluster uses; 28 are needed at first [default: the usual port of each
    /// protocol]
    #[arg(long, global = true, env = "MAGNETAR_PORT_BASE", value_name = "PORT",
          value_parser = clap::value_parser!(u16).range(1..))]
    port_base: Option<u16>,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Start etcd, four bookies and two brokers in the background, or restart the stopped processes with their data
    Start {
        /// The etcd program [default: that of the last start, or etcd in PATH]
        #[arg(long, env = "MAGNETAR_ETCD", value_name = "PROGRAM")]
        etcd: Option<PathBuf>,
        /// In a new cluster, open no ports for Kafka, AMQP, RocketMQ and OpenWire
        #[arg(long)]
        pulsar_only: bool,
        /// Secure etcd, the bookies and the brokers with the credentials in this directory, which is created if it is
        /// missing; later starts keep them
        #[arg(long, value_name = "DIR")]
        credentials: Option<PathBuf>,
        /// Disk space of each bookie (KiB, MiB, GiB); later starts keep it [default: they share the whole disk]
        #[arg(long, value_parser = units::bytes, value_name = "SIZE")]
        bookie_capacity: Option<u64>,
    },
    /// Show the processes, and the broker of each topic; exits with 3 unless every process is running
    Status,
    /// Show the status, and then each topic that moves and each process that changes, until interrupted
    Watch,
    /// Start one more broker or bookie
    Add {
        /// Kind of process to add
        role: Role,
        /// Pool of the new server [default: the default pool]
        #[arg(long, value_name = "NAME")]
        pool: Option<PoolName>,
    },
    /// Remove a broker after it has handed over its topics, or a bookie after its ledgers were copied to others
    Remove {
        /// Kind of process to remove
        role: Role,
        /// Number of the process, such as 2 for broker-2 [default: the highest]
        number: Option<u16>,
        #[command(flatten)]
        plan: PlanFlags,
    },
    /// Let a controller add and remove a pool's brokers or bookies as they are needed
    Autoscale(Autoscale),
    /// Run the controller in the foreground; `autoscale` and `start` run it in the background
    #[command(hide = true)]
    Control,
    /// Stop all processes, and keep the data
    Stop,
}

/// Flags of `magnetar local autoscale`. The default times are short, so that a trial shows a result soon.
#[derive(Debug, clap::Args)]
struct Autoscale {
    /// Kind of process to size
    role: Role,
    /// Pool to size
    #[arg(long, default_value = "default", value_name = "NAME")]
    pool: PoolName,
    /// Smallest number of servers
    #[arg(long, value_name = "COUNT")]
    min: usize,
    /// Largest number of servers
    #[arg(long, value_name = "COUNT")]
    max: usize,
    /// Mean load above which brokers are added; 1,000 messages or 1 MiB per second count as 1, and a busy core as 50
    #[arg(long, default_value_t = Limits::default().load, value_name = "LOAD")]
    load: f64,
    /// Use of the disks above which bookies are added
    #[arg(long, default_value_t = Limits::default().disk_percent, value_name = "PERCENT")]
    disk_percent: u8,
    /// Write latency above which a bookie is added (ms, s, m, h)
    #[arg(long, default_value = "100ms", value_parser = units::positive_duration, value_name = "TIME")]
    latency: Duration,
    /// How far the growth of the stored data is projected (s, m, h)
    #[arg(long, default_value = "30s", value_parser = units::duration, value_name = "TIME")]
    forecast: Duration,
    /// How long a shortage must last before servers are added (s, m, h)
    #[arg(long, default_value = "10s", value_parser = units::duration, value_name = "TIME")]
    grow_after: Duration,
    /// How long a server must be superfluous before it is removed (s, m, h)
    #[arg(long, default_value = "30s", value_parser = units::duration, value_name = "TIME")]
    shrink_after: Duration,
}

impl Autoscale {
    fn limits(&self) -> Limits {
        Limits {
            min: self.min,
            max: self.max,
            load: self.load,
            disk_percent: self.disk_percent,
            latency_ms: self.latency.as_millis() as u64,
            forecast_seconds: self.forecast.as_secs(),
            grow_after_seconds: self.grow_after.as_secs(),
            shrink_after_seconds: self.shrink_after.as_secs(),
        }
    }
}

pub(crate) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    let cluster = Cluster::at(&args.dir, args.port_base)?;
    match args.verb {
        Verb::Start { etcd, pulsar_only, credentials, bookie_capacity } => {
            cluster.start(etcd, pulsar_only, credentials, bookie_capacity).await?
        }
        Verb::Status => {
            if !cluster.status().await? {
                return Ok(ExitCode::from(PARTIAL_EXIT_CODE));
            }
        }
        Verb::Watch => cluster.watch().await?,
        Verb::Add { role, pool } => cluster.add(role, pool).await?,
        Verb::Remove { role, number, plan } => cluster.remove(role, number, plan.approval()).await?,
        Verb::Autoscale(flags) => cluster.autoscale(flags.role, flags.pool.clone(), flags.limits()).await?,
        Verb::Control => {
            telemetry::init();
            cluster.control().await?
        }
        Verb::Stop => cluster.stop().await?,
    }
    Ok(ExitCode::SUCCESS)
}
