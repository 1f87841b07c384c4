//! Shows the plan of a change, and decides whether the command goes on.
//!
//! Every command that plans a change calls this module between the plan and the change. It does not know what a change does.

use std::io::{self, IsTerminal, Write};

use anyhow::{Result, bail, ensure};
pub use magnetar_broker_admin::plan::Plan;
use magnetar_common::text::printable;

use crate::admin::Output;
use crate::output;

/// The flags of a command that plans its change.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct Approval {
    /// Print what the command would change, and change nothing
    #[arg(long, global = true)]
    pub dry_run: bool,
    /// Apply a change that deletes messages or stops producers without asking; a script needs this if that is a side effect
    #[arg(long, global = true)]
    pub yes: bool,
    /// With --dry-run, exit with 0 if nothing would change, with 4 for a change, and with 5 for a change with a warning
    #[arg(long, global = true)]
    pub(crate) detailed_exit_code: bool,
    #[arg(skip)]
    pub prints_json: bool,
}

/// The flags of a command that plans its change, and has no `--output` for anything else.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct PlanFlags {
    #[command(flatten)]
    approval: Approval,
    /// Output format of --dry-run
    #[arg(long, default_value = "table")]
    output: Output,
}

impl PlanFlags {
    pub fn approval(self) -> Approval {
        self.approval.printing(self.output)
    }
}

/// The end of a dry run whose exit code is not 0. It is passed on as an error, but nothing is printed for it.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum Foreseen {
    #[error("the command would change something")]
    Change = 4,
    #[error("the command would do harm")]
    Harm = 5,
}

impl Approval {
    /// Returns whether a person answers for a harmful plan.
    pub fn asks(self) -> bool {
        !self.yes && io::stdin().is_terminal() && io::stderr().is_terminal()
    }

    /// Returns these flags for a command with this output format.
    pub fn printing(self, output: Output) -> Approval {
        Approval { prints_json: matches!(output, Output::Json), ..self }
    }

    /// Fails with [`Foreseen`] if a dry run with this plan must not exit with 0.
    pub fn end_dry_run(self, plan: &Plan) -> Result<()> {
        if !self.detailed_exit_code || plan.changes_nothing {
            return Ok(());
        }
        Err(if plan.is_harmful() { Foreseen::Harm } else { Foreseen::Change }.into())
    }

    /// Shows the plan, and returns whether to apply it. Fails if the user declines it, or if a script lacks consent.
    pub async fn review(self, plan: &Plan) -> Result<bool> {
        ensure!(
            self.dry_run || !self.detailed_exit_code,
            "--detailed-exit-code needs --dry-run; nothing was changed"
        );
        if self.dry_run {
            output::print(&if self.prints_json {
                serde_json::to_string_pretty(plan)?
            } else {
                dry_run_text(plan)
            })?;
            return self.end_dry_run(plan).map(|()| false);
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

fn dry_run_text(plan: &Plan) -> String {
    let mut lines = lines(plan);
    if !plan.is_harmful() {
        lines.push(
            "The change deletes no unread message, and does not keep the cluster from writing.".to_owned(),
        );
    }
    lines.push("This was a dry run, so nothing was changed.".to_owned());
    lines.join("\n")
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
