//! Implements `magnetar bookie readmit`, which allows a bookie that lost its disk to rejoin the cluster.

use std::process::ExitCode;

use magnetar_ledger::replication::drain::{self, ForgetError};
use magnetar_ledger::replication::readmission::{self, LedgersAtRisk};
use magnetar_proto_bookkeeper::BookieId;
use magnetar_tools::plan::{Plan, PlanFlags};

use super::{connect, print_line};

/// Maximum number of ledger ids listed in the warning about possible data loss.
const EXAMPLES: usize = 10;

/// Flags of `magnetar bookie readmit`.
#[derive(Debug, clap::Args)]
pub(in crate::cli::bookie) struct Args {
    /// Id of the bookie
    bookie: BookieId,
    #[command(flatten)]
    metadata: super::Store,
    #[command(flatten)]
    plan: PlanFlags,
}

pub(in crate::cli::bookie) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    let (store, env) = connect(args.metadata).await?;
    let bookie = args.bookie;
    match drain::check_stopped(&store, &bookie).await {
        Err(ForgetError::Registered(bookie)) => {
            return Err(readmission::ReadmitError::Registered(bookie).into());
        }
        checked => checked?,
    }
    let at_stake = readmission::at_stake(&store, &env.clock, &[bookie.clone()].into()).await?;
    let mut plan = Plan::with_effect(format!("Bookie {bookie} may start with empty directories."));
    if !at_stake.is_nothing() {
        plan.warnings.push(format!("{}.", warning(&at_stake)));
    }
    if !args.plan.approval().review(&plan).await? {
        return Ok(ExitCode::SUCCESS);
    }
    readmission::allow(&store, &bookie).await?;
    print_line(&format!(
        "bookie {bookie} may rejoin with empty directories; start it, and follow its re-replication with \
         `magnetar admin bookies replicas`"
    ));
    // Scripts read the warning from standard output.
    if !at_stake.is_nothing() {
        print_line(&warning(&at_stake));
    }
    Ok(ExitCode::SUCCESS)
}

fn warning(at_stake: &LedgersAtRisk) -> String {
    let examples: Vec<String> = at_stake.ledgers.iter().take(EXAMPLES).map(ToString::to_string).collect();
    let mut line = format!(
        "{} ledgers may have had entries only on this bookie; those entries are lost unless its data is \
         restored: {}",
        at_stake.ledgers.len(),
        examples.join(", ")
    );
    if at_stake.unreadable > 0 {
        line.push_str(&format!("; the metadata of {} ledgers cannot be parsed", at_stake.unreadable));
    }
    line
}

#[cfg(test)]
mod tests {
    use magnetar_proto_base::ids::LedgerId;

    use super::*;

    #[test]
    fn the_data_loss_warning_lists_a_few_ledgers() {
        let at_stake = LedgersAtRisk { ledgers: (0..12).map(LedgerId).collect(), unreadable: 2 };
        let line = warning(&at_stake);
        assert!(
            line.starts_with("12 ledgers") && line.contains(": 0, 1, 2") && !line.contains("10,"),
            "{line}"
        );
        assert!(line.ends_with("the metadata of 2 ledgers cannot be parsed"), "{line}");
    }
}
