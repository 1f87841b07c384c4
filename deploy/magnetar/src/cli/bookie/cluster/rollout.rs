//! Implements `magnetar bookie rollout`, which restarts the outdated pods of a cluster on Kubernetes.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use magnetar_common::Environment;
use magnetar_tools::bookies::rollout::{Component, Rollout};
use magnetar_tools::kubernetes::{self, Api};
use magnetar_tools::signals::StopSignals;
use magnetar_tools::units;

use super::safe_to_stop;
use crate::cli::telemetry;

/// Flags of `magnetar bookie rollout`.
#[derive(Debug, clap::Args)]
pub(in crate::cli::bookie) struct Args {
    /// Name of etcd's StatefulSet [default: etcd is not managed]
    #[arg(long, value_name = "NAME")]
    etcd: Option<String>,
    /// Name of the bookies' StatefulSet
    #[arg(long, value_name = "NAME")]
    bookies: String,
    /// Name of the brokers' StatefulSet
    #[arg(long, value_name = "NAME")]
    brokers: String,
    /// Restart nothing, and exit with 0 once every pod is up to date and ready
    #[arg(long)]
    wait: bool,
    /// Interval between two checks of the pods (ms, s, m, h)
    #[arg(long, default_value = "5s", value_parser = units::positive_duration, value_name = "TIME")]
    interval: Duration,
    /// URL of the Kubernetes API server
    #[arg(long, default_value = kubernetes::API_SERVER, value_name = "URL")]
    api_server: String,
    /// Directory with the files token, ca.crt and namespace of a service account
    #[arg(long, default_value = kubernetes::SERVICE_ACCOUNT_DIR, value_name = "DIR")]
    service_account_dir: PathBuf,
    #[command(flatten)]
    check: safe_to_stop::Args,
    #[command(flatten)]
    log: telemetry::Log,
}

pub(in crate::cli::bookie) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    args.log.start();
    let mut signals = StopSignals::install()?;
    let mut stateful_sets = Vec::new();
    if let Some(name) = args.etcd {
        stateful_sets.push((Component::Etcd, name));
    }
    stateful_sets.push((Component::Bookies, args.bookies));
    stateful_sets.push((Component::Brokers, args.brokers));
    let rollout = Rollout {
        api: Api::new(&args.api_server, &args.service_account_dir)?,
        stateful_sets,
        interval: args.interval,
        only_waits: args.wait,
        clock: Environment::system().clock,
    };
    // Each check makes its own connection, because broken pods must also be replaced while etcd is down.
    let bookie_obstacle = || args.check.clone().obstacle();
    tokio::select! {
        () = rollout.run(bookie_obstacle) => {}
        () = signals.received() => anyhow::ensure!(!args.wait, "stopped before the rollout was complete"),
    }
    Ok(ExitCode::SUCCESS)
}
