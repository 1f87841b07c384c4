//! Implements `magnetar bookie forget`, which removes the identity of a permanently removed bookie.

use std::process::ExitCode;

use magnetar_ledger::replication::drain::{self, ForgetError};
use magnetar_proto::bookkeeper::BookieId;

use super::{connect, print_line};
use crate::cli::metadata;

/// Flags of `magnetar bookie forget`.
#[derive(Debug, clap::Args)]
pub(in crate::cli::bookie) struct Args {
    /// Id of the bookie
    bookie: BookieId,
    #[command(flatten)]
    metadata: metadata::Args,
}

pub(in crate::cli::bookie) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    let (store, env) = connect(args.metadata).await?;
    let bookie = args.bookie;
    match drain::forget(&store, &env.clock, &bookie).await {
        Ok(()) => print_line(&format!("bookie {bookie} is forgotten")),
        Err(error @ ForgetError::Needed { .. }) => anyhow::bail!(
            "{error}; if no other bookie can take its replicas, start another bookie or restart this one. \
             If its disk is lost, run `magnetar bookie readmit {bookie}` and start it with empty \
             directories"
        ),
        Err(error) => return Err(error.into()),
    }
    Ok(ExitCode::SUCCESS)
}
