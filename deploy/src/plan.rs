//! Shows the plan of a change, and decides whether the command goes on.
//!
//! Every command that plans a change calls this module between the plan and the change. It does not know what a change does.

use std::io::{self, IsTerminal, Write};

use anyhow::{Result, bail, ensure};
pub(crate) use magnetar_broker_admin::plan::Plan;
use magnetar_common::text::printable;

use crate::output;

/// The flags of a command that plans its change.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(crate) struct Approval {
    /// Print what the command would change, and change nothing
    #[arg(long, global = true)]
    pub(crate) dry_run: bool,
    /// Apply a change that deletes messages or stops producers without asking; a script needs this if that is a side effect
    #[arg(long, global = true)]
    pub(crate) yes: bool,
}

impl Approval {
    /// Returns whether a person answers for a harmful plan.
    pub(crate) fn asks(self) -> bool {
        !self.yes && io::stdin().is_terminal() && io::stderr().is_terminal()
    }

    /// Shows the plan, and returns whether to apply it. Fails if the user declines it, or if a script lacks consent.
    pub(crate) async fn review(self, plan: &Plan) -> Result<bool> {
        if self.dry_run {
            let mut lines = lines(plan);
            if !plan.is_harmful() {
                lines.push(
                    "The change deletes no unread message, and does not keep the cluster from writing."
                        .to_owned(),
                );
            }
            lines.push("This was a dry run, so nothing was changed.".to_owned());
            output::print(&lines.join("\n"))?;
            return Ok(false);
        }
        if !plan.is_harmful() {
            return Ok(true);
        }
        output::note(&lines(plan).join("\n"));
        if self.asks() {
            ensure!(
                tokio::task::spawn_blocking(ask).await??,
                "the change was not confirmed, so nothing was changed"
            );
        } else if plan.needs_consent && !self.yes {
            bail!("nothing was changed because of the warnings above; add --yes to accept them");
        }
        Ok(true)
    }
}

fn lines(plan: &Plan) -> Vec<String> {
    let effects = plan.effects.iter().map(|effect| printable(effect));
    effects.chain(plan.warnings.iter().map(|warning| format!("Warning: {}", printable(warning)))).collect()
}

fn ask() -> io::Result<bool> {
    write!(io::stderr(), "Apply the change? [y/N] ")?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(["y", "yes"].contains(&answer.trim().to_lowercase().as_str()))
}
