//! Declares the flags of `magnetar apply`, and asks for the approval of its plan.

use std::path::PathBuf;

use anyhow::{Context, Result};
use magnetar_tools::apply::{self, Changes};
use magnetar_tools::login::Login;
use magnetar_tools::output;
use magnetar_tools::plan::PlanFlags;
use tokio::task::block_in_place;

use super::admin::AdminUrl;

#[derive(Debug, clap::Args)]
#[group(id = "apply")]
#[command(
    after_help = "Examples:\n  magnetar apply --export shop > shop.toml\n  magnetar apply -f shop.toml --dry-run"
)]
pub(crate) struct Args {
    /// TOML file with tenants, namespaces, topics, queues, policies, quotas and rules
    #[arg(long, short, value_name = "FILE", required_unless_present = "export")]
    file: Option<PathBuf>,
    /// Also delete what an earlier run has created and the file lacks, inside the tenants and namespaces that it lists
    #[arg(long)]
    prune: bool,
    /// Print the cluster, or one tenant or namespace, as such a file, and change nothing
    #[arg(long, value_name = "NAME", conflicts_with_all = ["file", "prune"])]
    export: Option<Option<String>>,
    #[command(flatten)]
    plan: PlanFlags,
    #[command(flatten)]
    at: AdminUrl,
    #[command(flatten)]
    login: Login,
}

pub(crate) async fn run(args: Args) -> Result<()> {
    let rest = args.at.rest(&args.login)?.with_pool()?;
    let Some(file) = args.file else {
        return block_in_place(|| apply::export(&rest, args.export.flatten().as_deref()));
    };
    let asked = rest.clone();
    let planned = output::waiting(move || {
        let changes = Changes::find(&asked, &file, args.prune)?;
        Ok((changes.plan(&asked)?, changes))
    });
    let (plan, changes) = planned.await.context("nothing was changed")?;
    if changes.prunable > 0 {
        output::note(&format!(
            "The cluster has more than the file. --prune would remove that in {}.",
            apply::changes(changes.prunable)
        ));
    }
    if changes.is_empty() && !(args.plan.approval().dry_run && args.plan.approval().prints_json) {
        return output::print("The cluster has everything that the file defines, so nothing was changed.");
    }
    if args.plan.approval().review(&plan).await? {
        block_in_place(|| changes.apply(&rest))?;
    }
    Ok(())
}
