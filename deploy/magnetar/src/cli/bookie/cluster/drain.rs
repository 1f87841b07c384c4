//! Implements `magnetar bookie drain`, which moves all ledgers off a bookie.

use std::process::ExitCode;

use magnetar_controller::drain_facts::Facts;
use magnetar_ledger::replication::drain;
use magnetar_ledger::replication::names;
use magnetar_proto_bookkeeper::BookieId;
use magnetar_tools::bookies::{drain_plan, drain_progress};
use magnetar_tools::plan::PlanFlags;

use super::{connect, print_line};

/// Flags of `magnetar bookie drain`.
#[derive(Debug, clap::Args)]
pub(in crate::cli::bookie) struct Args {
    /// Id of the bookie
    bookie: BookieId,
    #[command(flatten)]
    metadata: super::Store,
    /// Request the drain and exit without waiting for it to finish
    #[arg(long, conflicts_with = "cancel")]
    no_wait: bool,
    /// Cancel the drain; data that was already copied stays on the other bookies
    #[arg(long, conflicts_with = "dry_run")]
    cancel: bool,
    /// Drain the bookie although too few writable bookies remain; producers stop until you add one
    #[arg(long, conflicts_with = "cancel")]
    force: bool,
    #[command(flatten)]
    plan: PlanFlags,
}

pub(in crate::cli::bookie) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    let (store, env) = connect(args.metadata).await?;
    let bookie = args.bookie;
    let is_draining = drain::draining(&store).await?.contains(&bookie);
    if args.cancel && is_draining {
        drain::cancel(&store, &bookie).await?;
        print_line(&format!("cancelled the drain of bookie {bookie}"));
        return Ok(ExitCode::SUCCESS);
    }
    // Check that the bookie exists. With a mistyped id the command would wait forever, or --cancel would
    // leave the intended bookie draining.
    names::cookie(&store, &bookie).await?;
    if args.cancel {
        print_line(&format!("bookie {bookie} was not being drained"));
        return Ok(ExitCode::SUCCESS);
    }
    let facts = Facts::read(&store, &env.clock, &bookie).await?;
    if let Some(reason) = facts.refusal(&bookie).filter(|_| !args.force) {
        anyhow::bail!(reason);
    }
    if !args.plan.approval().review(&drain_plan::of(&facts, &bookie)).await? {
        return Ok(ExitCode::SUCCESS);
    }
    drain::request(&store, &bookie).await?;
    if args.no_wait {
        print_line(&format!("bookie {bookie} is being drained"));
        return Ok(ExitCode::SUCCESS);
    }
    drain_progress::follow(&store, &env.clock, &bookie).await?;
    print_line(&format!("bookie {bookie} is empty; stop it, then run `magnetar bookie forget {bookie}`"));
    Ok(ExitCode::SUCCESS)
}
