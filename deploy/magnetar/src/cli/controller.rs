//! Implements `magnetar controller`, which restarts and sizes the servers of a cluster on Kubernetes.

use std::path::PathBuf;
use std::time::Duration;

use magnetar_common::Environment;
use magnetar_tools::kubernetes::{self, Api, ControlLoop, TakeOver};
use magnetar_tools::signals::StopSignals;
use magnetar_tools::units;

use super::bookie::Connection;
use super::telemetry;

/// Flags of `magnetar controller`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Label selector of the StatefulSets to manage, such as app.kubernetes.io/instance=magnetar; each also needs the
    /// annotation magnetar.io/role
    #[arg(long, value_name = "LABELS", required_unless_present = "take_over")]
    selector: Option<String>,
    /// Change nothing, and exit with 0 once every pod is up to date and ready, and every pool is within its limits
    #[arg(long)]
    wait: bool,
    /// Only become an owner of this StatefulSet's spec.replicas, so that a manifest can drop the field, and exit; with
    /// =MAX, fail if it has more pods; can be repeated
    #[arg(long, value_name = "NAME[=MAX]", conflicts_with_all = ["selector", "wait"])]
    take_over: Vec<TakeOver>,
    /// Interval between two checks of the cluster (ms, s, m, h)
    #[arg(long, default_value = "5s", value_parser = units::positive_duration, value_name = "TIME")]
    interval: Duration,
    /// URL of the Kubernetes API server
    #[arg(long, default_value = kubernetes::API_SERVER, value_name = "URL")]
    api_server: String,
    /// Directory with the files token, ca.crt and namespace of a service account
    #[arg(long, default_value = kubernetes::SERVICE_ACCOUNT_DIR, value_name = "DIR")]
    service_account_dir: PathBuf,
    #[command(flatten)]
    connection: Connection,
    #[command(flatten)]
    log: telemetry::Log,
}

pub(super) async fn run(args: Args) -> anyhow::Result<()> {
    args.log.start();
    let api = Api::new(&args.api_server, &args.service_account_dir)?;
    let Some(selector) = args.selector else {
        for set in &args.take_over {
            set.run(&api).await?;
        }
        return Ok(());
    };
    let mut signals = StopSignals::install()?;
    let control = ControlLoop { api, selector, interval: args.interval, clock: Environment::system().clock };
    let connect = || args.connection.clone().connect();
    tokio::select! {
        () = control.wait(), if args.wait => {}
        () = control.run(connect), if !args.wait => {}
        () = signals.received() => anyhow::ensure!(!args.wait, "stopped before the cluster was up to date"),
    }
    Ok(())
}
