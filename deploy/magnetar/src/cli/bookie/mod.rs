//! Implements `magnetar bookie`, which runs a bookie or, with a subcommand, a maintenance tool.
//!
//! This module only dispatches. Each tool is a variant of [`Tool`] and declares its flags in its own file.

mod cluster;
mod serve;
mod tools;
mod tuning;

use std::process::ExitCode;

pub(super) use cluster::Connection;

/// Arguments of `magnetar bookie`: either the server's flags, or a tool's name and flags.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_value_name = "TOOL")]
pub(crate) struct Args {
    #[command(subcommand)]
    tool: Option<Tool>,
    #[command(flatten)]
    serve: serve::Args,
}

impl Args {
    pub(super) fn runtime(&self) -> &super::runtime::Args {
        &self.serve.runtime
    }
}

/// Maintenance tools for the directories of a stopped bookie and for a bookie's cluster membership. A tool's
/// flag takes its default from the server's setting of the same name.
#[derive(Debug, clap::Subcommand)]
enum Tool {
    /// Show the contents of a bookie's directories, of one ledger or of one file; read-only
    Inspect(tools::inspect::Args),
    /// Verify every checksum in the directories of a stopped bookie; read-only
    ///
    /// Exits with 0 if all data is intact, 1 if data is damaged, and 2 if the check could not be completed.
    Verify(tools::verify::Args),
    /// Repair damaged files in the directories of a stopped bookie; without --write, only show the planned
    /// steps
    ///
    /// Exits with 0 if nothing is left to repair, 1 if damage remains or a dry run found something to repair,
    /// and 2 if the tool failed.
    Repair(tools::repair::Args),
    /// Copy all ledgers of a running bookie to other bookies, and show the progress
    ///
    /// The bookie becomes read-only. Exits with 0 once no ledger needs the bookie. Interrupting this command
    /// does not stop the copying.
    Drain(cluster::drain::Args),
    /// Remove the identity of a stopped bookie that no ledger needs, so that its id can be reused
    Forget(cluster::forget::Args),
    /// Allow a bookie that lost its disk to rejoin with empty directories; its data is re-replicated from
    /// other bookies
    ///
    /// Run this after replacing any of the bookie's disks, then start it with its old id. That one start takes
    /// empty directories for new disks, and keeps the data in the others. The missing entries are restored from
    /// other bookies. A bookie that still has its data starts normally.
    Readmit(cluster::readmit::Args),
    /// Move closed ledgers from fuller to emptier bookies, and show the progress
    ///
    /// Each bookie's share is proportional to the size of its disks. The data passes through this process. It is safe
    /// to interrupt the command, and running it again resumes the work.
    Rebalance(cluster::rebalance::Args),
    /// List the under-replicated ledgers, the elected auditor and the bookies that are draining
    UnderReplicated(cluster::under_replicated::Args),
    /// Begin, show or end the restore mode, which follows a restore of etcd from a backup
    ///
    /// In this mode the bookies drop nothing, and compare their ledgers with the restored metadata to find those that
    /// have moved since the backup. The mode ends by itself when every bookie has done so.
    RestoreMode(cluster::restore_mode::Args),
    /// Check whether one bookie can be stopped now for a restart; read-only
    ///
    /// A stop is safe if every ledger has all its replicas, and no other bookie is needed to accept writes. Exits with 0
    /// if it is safe, and with 1 if it is not or the check could not be completed.
    SafeToStop(cluster::safe_to_stop::Args),
}

/// Runs the chosen tool or, without one, serves as a bookie until a stop signal or a fatal error.
pub(crate) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    match args.tool {
        Some(Tool::Inspect(args)) => Ok(tools::inspect::run(&args)),
        Some(Tool::Verify(args)) => Ok(tools::verify::run(&args)),
        Some(Tool::Repair(args)) => Ok(tools::repair::run(&args)),
        Some(Tool::Drain(args)) => cluster::drain::run(args).await,
        Some(Tool::Forget(args)) => cluster::forget::run(args).await,
        Some(Tool::Readmit(args)) => cluster::readmit::run(args).await,
        Some(Tool::Rebalance(args)) => cluster::rebalance::run(args).await,
        Some(Tool::UnderReplicated(args)) => cluster::under_replicated::run(args).await,
        Some(Tool::RestoreMode(args)) => cluster::restore_mode::run(args).await,
        Some(Tool::SafeToStop(args)) => cluster::safe_to_stop::run(args).await,
        None => serve::run(args.serve).await.map(|()| ExitCode::SUCCESS),
    }
}
