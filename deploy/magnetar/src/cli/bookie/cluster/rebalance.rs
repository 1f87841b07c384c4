//! Implements `magnetar bookie rebalance`, which evens out the stored data of the bookies.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};
use magnetar_common::Environment;
use magnetar_common::text::{age, size};
use magnetar_ledger::replication::rebalance::{self, Progress, Settings, Usage};
use magnetar_tools::plan::{Plan, PlanFlags};
use magnetar_tools::units;

use super::{BookieTls, check_tls, print_line};

/// Minimum interval between two lines of progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Flags of `magnetar bookie rebalance`.
#[derive(Debug, clap::Args)]
pub(in crate::cli::bookie) struct Args {
    #[command(flatten)]
    metadata: super::Store,
    /// Maximum bytes per second to copy (KiB, MiB, GiB); 0 means no limit
    #[arg(long, default_value = "16MiB", value_parser = units::bytes, value_name = "SIZE")]
    rate: u64,
    /// Percentage by which a bookie may store more or less than its share, 1 to 100
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..=100), value_name = "PERCENT")]
    tolerance: u8,
    #[command(flatten)]
    plan: PlanFlags,
    #[command(flatten)]
    tls: BookieTls,
}

pub(in crate::cli::bookie) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    let client = args.tls.connect(args.metadata).await?;
    check_tls(&client).await?;
    let env = Environment::system();
    let tolerance = f64::from(args.tolerance) / 100.0;
    let approval = args.plan.approval();
    let settings = Settings { bytes_per_second: args.rate, tolerance, is_dry_run: approval.dry_run };
    if !approval.dry_run {
        approval.review(&Plan::default()).await?;
    } else if approval.prints_json {
        let progress = rebalance::run(&client, settings, |_| {}).await?;
        return approval.review(&plan_of(&progress)).await.map(|_| ExitCode::SUCCESS);
    }

    let started = env.clock.now();
    let mut reported = env.clock.now();
    let report = |progress: &Progress| {
        let now = env.clock.now();
        if progress.moves == 0 {
            print_usage(&progress.usage);
        } else if now >= reported + REPORT_INTERVAL && !approval.dry_run {
            reported = now;
            print_line(&progress_line(progress, now - started));
        }
    };
    let progress = rebalance::run(&client, settings, report).await;
    let progress = progress.context("the rebalance has stopped; run the command again to resume it")?;
    if progress.misplaced.found > 0 {
        let found = progress.misplaced.found;
        let moved = progress.misplaced.moved;
        print_line(&format!("{found} ledgers were in too few racks; {moved} of them were moved"));
    }
    if progress.moves > 0 {
        let verb = if approval.dry_run { "would move" } else { "moved" };
        print_line(&format!("{verb} {} in {} ledger replicas", size(progress.moved_bytes), progress.moves));
        print_usage(&progress.usage);
    }
    let unavailable = Vec::from_iter(progress.unavailable.iter().map(ToString::to_string)).join(", ");
    ensure!(
        unavailable.is_empty(),
        "the ledgers of bookies that are not running were not moved ({unavailable}); run the command again when they are back, or when their ledgers are re-replicated"
    );
    if progress.failures == 0 {
        print_line(&verdict(&progress, args.tolerance));
    }
    for bookie in &progress.slow_to_drop {
        print_line(&format!(
            "bookie {bookie} did not drop its moved ledgers; it frees their space within two days"
        ));
    }
    match progress.last_failure.as_ref().filter(|_| progress.failures > 0) {
        Some(failure) => {
            anyhow::bail!("{} moves failed, and their ledgers are unchanged; {failure}", progress.failures)
        }
        None => approval.end_dry_run(&plan_of(&progress)).map(|()| ExitCode::SUCCESS),
    }
}

fn plan_of(progress: &Progress) -> Plan {
    let effect =
        format!("The rebalance moves {} in {} ledger replicas.", size(progress.moved_bytes), progress.moves);
    let unavailable =
        |bookie| format!("The ledgers of bookie {bookie} cannot be moved, because it is not running.");
    let warnings = Vec::from_iter(progress.unavailable.iter().map(unavailable));
    Plan {
        changes_nothing: progress.moves == 0 && warnings.is_empty(),
        warnings,
        ..Plan::with_effect(effect)
    }
}

fn print_usage(usage: &Usage) {
    let width = usage.rows().map(|(id, ..)| id.as_str().len()).max().unwrap_or(0).max("BOOKIE".len());
    print_line(&format!("{:width$}  {:>10}  {:>10}", "BOOKIE", "STORED", "SHARE"));
    for (id, stored, share) in usage.rows() {
        print_line(&format!("{:width$}  {:>10}  {:>10}", id.as_str(), size(stored), size(share)));
    }
}

fn progress_line(progress: &Progress, elapsed: Duration) -> String {
    let left = progress.usage.excess_bytes();
    let seconds_left = elapsed.as_secs_f64() * left as f64 / progress.moved_bytes.max(1) as f64;
    format!(
        "moved {}; at most {} and {} are left",
        size(progress.moved_bytes),
        size(left),
        age(seconds_left as u64)
    )
}

fn verdict(progress: &Progress, tolerance: u8) -> String {
    let percent = (progress.usage.deviation() * 100.0).ceil();
    if percent <= f64::from(tolerance) {
        return format!("every bookie is within {tolerance} % of its share");
    }
    format!(
        "a bookie still differs from its share by {percent} %, and no further move helps: a ledger moves only as a \
         whole, keeps its racks and isolation groups, and must be closed ({} are in open ledgers)",
        size(progress.open_bytes)
    )
}
