//! Implements `magnetar bookie drain`, which moves all ledgers off a bookie.

use std::process::ExitCode;
use std::time::Duration;

use magnetar_ledger::replication::drain::{self, Progress};
use magnetar_ledger::replication::names;
use magnetar_proto_bookkeeper::BookieId;

use super::{connect, print_line};
use crate::bookie::drain_plan::Facts;
use crate::cli::metadata;
use crate::plan::Approval;

/// Interval between progress checks.
const INTERVAL: Duration = Duration::from_secs(2);

/// Flags of `magnetar bookie drain`.
#[derive(Debug, clap::Args)]
pub(in crate::cli::bookie) struct Args {
    /// Id of the bookie
    bookie: BookieId,
    #[command(flatten)]
    metadata: metadata::Args,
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
    approval: Approval,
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
    if !args.approval.review(&facts.plan(&bookie)).await? {
        return Ok(ExitCode::SUCCESS);
    }
    drain::request(&store, &bookie).await?;
    if args.no_wait {
        print_line(&format!("bookie {bookie} is being drained"));
        return Ok(ExitCode::SUCCESS);
    }
    let mut last_line = String::new();
    loop {
        let progress = drain::progress(&store, &env.clock, &bookie).await?;
        let mut line = text(&bookie, &progress);
        if let Some(obstacle) = drain::obstacle(&store, &bookie, &progress).await? {
            line.push_str(&format!("\nblocked: {obstacle}"));
        }
        if line != last_line {
            print_line(&line);
            last_line = line;
        }
        if progress.is_done() {
            return Ok(ExitCode::SUCCESS);
        }
        env.clock.sleep(INTERVAL).await;
    }
}

fn text(bookie: &BookieId, progress: &Progress) -> String {
    if progress.is_done() {
        return format!("bookie {bookie} is empty; stop it, then run `magnetar bookie forget {bookie}`");
    }
    let mut line = format!("{} ledgers still need bookie {bookie}", progress.ledgers);
    if progress.open > 0 {
        line.push_str(&format!(
            "; {} of them are open and wait for their writers to replace the bookie, or for more bookies",
            progress.open
        ));
    }
    if progress.unreadable > 0 {
        line.push_str(&format!("; the metadata of {} ledgers cannot be parsed", progress.unreadable));
    }
    let examples: Vec<String> = progress.examples.iter().map(ToString::to_string).collect();
    if !examples.is_empty() {
        line.push_str(&format!("; ledgers {}", examples.join(", ")));
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;
    use magnetar_proto_base::ids::LedgerId;

    #[test]
    fn progress_reports_the_ledgers_that_block_the_drain() {
        let bookie = BookieId::new("b:1").unwrap();
        assert!(text(&bookie, &Progress::default()).contains("magnetar bookie forget b:1"));
        let progress =
            Progress { ledgers: 3, open: 1, unreadable: 0, examples: vec![LedgerId(4), LedgerId(9)] };
        let expected = "3 ledgers still need bookie b:1; 1 of them are open and wait for their writers to replace the \
             bookie, or for more bookies; ledgers 4, 9";
        assert_eq!(text(&bookie, &progress), expected);
    }
}
