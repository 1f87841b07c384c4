//! Implements `magnetar bookie safe-to-stop`, which checks whether one bookie can be restarted now.

use std::process::ExitCode;

use magnetar_controller::safe_to_stop;

use super::{Connection, print_line};

/// Flags of `magnetar bookie safe-to-stop`.
#[derive(Debug, clap::Args)]
#[group(id = "safe-to-stop")]
pub(in crate::cli::bookie) struct Args {
    #[command(flatten)]
    connection: Connection,
}

pub(in crate::cli::bookie) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    let client = args.connection.connect().await?;
    if let Some(reason) = safe_to_stop::obstacle(&client).await? {
        print_line(&format!("it is not safe to stop a bookie: {reason}"));
        return Ok(ExitCode::FAILURE);
    }
    print_line("it is safe to stop one bookie");
    Ok(ExitCode::SUCCESS)
}
