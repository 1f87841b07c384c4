//! Collects the measurements of the perf workers, and prints one line per second and a final summary.
//!
//! Producers and consumers share this module, so it does not depend on the kind of worker.

use std::time::Duration;

use magnetar_common::clock::SharedClock;
use magnetar_common::telemetry;
use magnetar_tools::output;
use magnetar_tools::signals::StopSignals;
use tokio::task::JoinSet;

use super::stats::{Figures, Recorder, Shared};
use super::{Limits, Target};

const INTERVAL: Duration = Duration::from_secs(1);

/// Runs `workers` until they finish, the time limit is reached or a stop signal arrives. Returns the results
/// recorded after the warm-up. The first worker error aborts all workers.
pub(super) async fn run(
    mut workers: JoinSet<anyhow::Result<()>>,
    recorders: &[Shared],
    clock: &SharedClock,
    target: &Target,
    limits: Limits,
) -> anyhow::Result<Figures> {
    let mut total = Recorder::new();
    let mut warm = limits.warmup.is_zero();
    let mut measured_from = clock.now();
    let started = measured_from;
    let mut line_from = measured_from;
    let mut signals = StopSignals::install()?;
    let mut running = true;
    while running {
        let now = clock.now();
        let mut next = line_from + INTERVAL;
        if !warm {
            next = next.min(started + limits.warmup);
        } else if let Some(duration) = limits.duration {
            next = next.min(measured_from + duration);
        }
        tokio::select! {
            () = clock.sleep(next.saturating_sub(now)) => {}
            done = workers.join_next() => match done {
                None => running = false,
                Some(outcome) => {
                    outcome??;
                    // The run continues until the last worker finishes.
                    running = !workers.is_empty();
                }
            },
            () = signals.received() => running = false,
        }
        let now = clock.now();
        let ends_warmup = !warm && now >= started + limits.warmup;
        if warm && limits.duration.is_some_and(|duration| now >= measured_from + duration) {
            running = false;
        }
        if running && !ends_warmup && now < line_from + INTERVAL {
            continue;
        }
        let mut span = Recorder::new();
        for recorder in recorders {
            recorder.drain_into(&mut span);
        }
        if running {
            print_line(target, &span.figures(now - line_from), warm)?;
        }
        line_from = now;
        if warm {
            total.merge(&span);
        } else if ends_warmup {
            warm = true;
            measured_from = now;
        }
    }
    Ok(total.figures(clock.now() - measured_from))
}

fn print_line(target: &Target, figures: &Figures, warm: bool) -> anyhow::Result<()> {
    let note = if warm { "" } else { " (warm-up)" };
    if target.json {
        telemetry::say(&format!("{figures}{note}"));
        Ok(())
    } else {
        output::print(&format!("{figures}{note}"))
    }
}

/// Prints the final summary of a run, as text or JSON.
pub(super) fn print_summary(target: &Target, what: &str, figures: &Figures) -> anyhow::Result<()> {
    if target.json {
        let mut summary = serde_json::to_value(figures)?;
        summary["command"] = what.into();
        output::print(&summary.to_string())
    } else {
        output::print(&format!("total {what}: {figures}"))
    }
}
