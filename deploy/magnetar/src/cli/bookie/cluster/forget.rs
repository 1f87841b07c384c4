//! Implements `magnetar bookie forget`, which removes the identity of a permanently removed bookie.

use std::process::ExitCode;

use magnetar_broker_maintenance::losses::{self, Scope};
use magnetar_ledger::Client;
use magnetar_ledger::replication::drain::{self, ForgetError};
use magnetar_proto_bookkeeper::BookieId;
use magnetar_tools::admin::replicas;

use super::{BookieTls, check_tls, connect, print_line};

/// Flags of `magnetar bookie forget`.
#[derive(Debug, clap::Args)]
pub(in crate::cli::bookie) struct Args {
    /// Id of the bookie
    bookie: BookieId,
    #[command(flatten)]
    metadata: super::Store,
    /// Forget the bookie although ledgers still use it. If entries would be lost, only show them
    #[arg(long)]
    force: bool,
    /// With --force, give up the entries that were shown; the value is the code that was shown with them
    #[arg(long, value_name = "CODE", requires = "force")]
    confirm: Option<String>,
    #[command(flatten)]
    tls: BookieTls,
}

pub(in crate::cli::bookie) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    let bookie = args.bookie;
    if args.force {
        return forget_by_force(&args.tls.connect(args.metadata).await?, &bookie, args.confirm.as_deref())
            .await;
    }
    let (store, env) = connect(args.metadata).await?;
    match drain::forget(&store, &env.clock, &bookie).await {
        Ok(()) => print_line(&format!("bookie {bookie} is forgotten")),
        Err(error @ ForgetError::Needed { .. }) => anyhow::bail!(
            "{error}; if no other bookie can take its replicas, start another bookie or restart this one. \
             If its disk is lost, run `magnetar bookie readmit {bookie}` and start it with empty \
             directories, or use --force"
        ),
        Err(error) => return Err(error.into()),
    }
    Ok(ExitCode::SUCCESS)
}

async fn forget_by_force(client: &Client, bookie: &BookieId, code: Option<&str>) -> anyhow::Result<ExitCode> {
    drain::check_stopped(client.metadata_store(), bookie).await?;
    check_tls(client).await?;
    let loss = match code {
        Some(code) => {
            // This command writes to the cluster as a server does.
            magnetar_common::migration::run(client.metadata_store()).await?;
            losses::accept(client, None, Scope::Bookie(bookie), code).await?
        }
        None => losses::preview(client, Scope::Bookie(bookie)).await?,
    };
    print_line(&replicas::loss(&loss));
    anyhow::ensure!(
        loss.ledgers == 0 || loss.is_accepted,
        "bookie {bookie} is not forgotten, because entries would be lost"
    );
    drain::mark_ledgers(client, bookie).await?;
    drain::forget_by_force(client.metadata_store(), bookie).await?;
    print_line(&format!(
        "bookie {bookie} is forgotten; its ledgers are re-replicated once enough other bookies run"
    ));
    Ok(ExitCode::SUCCESS)
}
