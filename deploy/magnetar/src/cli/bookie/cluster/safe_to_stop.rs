//! Implements `magnetar bookie safe-to-stop`, which checks whether one bookie can be restarted now.

use std::process::ExitCode;

use magnetar_controller::safe_to_stop;

use super::{BookieTls, print_line};

/// Flags of `magnetar bookie safe-to-stop`.
#[derive(Clone, Debug, clap::Args)]
#[group(id = "safe-to-stop")]
pub(in crate::cli::bookie) struct Args {
    #[command(flatten)]
    metadata: super::Store,
    #[command(flatten)]
    tls: BookieTls,
}

impl Args {
    /// Connects to the cluster, and returns the reason why no bookie should be stopped now, if there is one.
    pub(super) async fn obstacle(self) -> anyhow::Result<Option<String>> {
        let client = self.tls.connect(self.metadata).await?;
        Ok(safe_to_stop::obstacle(&client).await?)
    }
}

pub(in crate::cli::bookie) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    if let Some(reason) = args.obstacle().await? {
        print_line(&format!("it is not safe to stop a bookie: {reason}"));
        return Ok(ExitCode::FAILURE);
    }
    print_line("it is safe to stop one bookie");
    Ok(ExitCode::SUCCESS)
}
