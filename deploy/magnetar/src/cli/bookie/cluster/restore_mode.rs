//! Implements `magnetar bookie restore-mode`, which begins, shows and ends the mode that follows a restore of etcd.

use std::collections::BTreeSet;
use std::process::ExitCode;

use magnetar_common::bookies::Bookies;
use magnetar_common::clock::SharedClock;
use magnetar_common::metadata::SharedMetadata;
use magnetar_common::restore_mode;
use magnetar_proto_bookkeeper::BookieId;

use super::{connect, print_line};

/// Flags of `magnetar bookie restore-mode`.
#[derive(Debug, clap::Args)]
pub(in crate::cli::bookie) struct Args {
    /// The action on the restore mode
    action: Action,
    #[command(flatten)]
    metadata: super::Store,
    /// End the mode although bookies are pending, and give up the entries that only they have
    #[arg(long)]
    force: bool,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Action {
    /// Begin the mode; run this after a restore of etcd, before the servers start
    Begin,
    /// Show whether the mode is on, and which bookies it waits for
    Status,
    /// End the mode without waiting for the pending bookies; needs --force
    End,
}

pub(in crate::cli::bookie) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    let (store, env) = connect(args.metadata).await?;
    match args.action {
        Action::Begin => restore_mode::begin(&store, &env.clock, &BTreeSet::new()).await?,
        Action::Status => {}
        Action::End if args.force => restore_mode::end(&store).await?,
        Action::End => {
            if let Some(mode) = restore_mode::read(&store, &env.clock).await? {
                anyhow::bail!(
                    "the restore mode ends by itself, and {}; start any that is not running, or use --force to give \
                     up the entries that only they have",
                    restore_mode::describe_pending(&mode.pending(&store).await?)
                );
            }
        }
    }
    print_status(&store, &env.clock).await?;
    Ok(ExitCode::SUCCESS)
}

async fn print_status(store: &SharedMetadata, clock: &SharedClock) -> anyhow::Result<()> {
    let Some(mode) = restore_mode::read(store, clock).await? else {
        print_line("restore mode: off");
        return Ok(());
    };
    let pending = mode.pending(store).await?;
    let running = Bookies::read(store).await?;
    print_line("restore mode: on");
    for bookie in pending {
        let is_running = BookieId::new(&bookie).is_ok_and(|id| running.is_registered(&id));
        let state = if is_running { "is registered, and has not finished" } else { "is not running" };
        print_line(&format!("waiting for bookie {bookie}, which {state}"));
    }
    Ok(())
}
