//! Prints the soak's report: a block every minute, and the growth of each quantity at the end.
//!
//! The soak's main loop uses this module. It must not depend on how a quantity is measured.

use super::faults::Outcome;
use super::processes::{Figure, Process, Samples};
use super::slope::Slope;
use super::world::World;
use magnetar_common::clock::Clock;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The counters at the time of the previous report.
#[derive(Default)]
pub(super) struct Report {
    at: Duration,
    acknowledged: u64,
    delivered: u64,
}

impl Report {
    /// Prints the throughput since the previous report and the latest sample of each process.
    pub(super) fn print(&mut self, world: &World, processes: &[Process], samples: &Samples, stored_mb: f64) {
        let of = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let now = world.clock.now();
        let counts = &world.counts;
        let acknowledged = of(&counts.acknowledged);
        let delivered = of(&counts.delivered);
        let seconds = (now - self.at).as_secs_f64().max(0.001);
        println!(
            "\n{:.1} min: {:.0} msg/s published, {:.0} delivered ({} duplicates so far); {:.1} MB stored; \
             {} client sessions, {} topics and {} namespaces deleted",
            now.as_secs_f64() / 60.0,
            (acknowledged - self.acknowledged) as f64 / seconds,
            (delivered - self.delivered) as f64 / seconds,
            of(&counts.repeated),
            stored_mb,
            of(&counts.sessions),
            of(&counts.topics_deleted),
            of(&counts.namespaces_deleted),
        );
        self.at = now;
        self.acknowledged = acknowledged;
        self.delivered = delivered;
        let names = Figure::ALL.map(|figure| format!("{:>10}", figure.name()));
        println!("{:<10}{}", "", names.concat());
        for (place, process) in processes.iter().enumerate() {
            let cells = Figure::ALL.map(|figure| {
                let last = samples.get(&(place, figure)).and_then(|series| series.last());
                last.map_or_else(|| format!("{:>10}", "-"), |(_, value)| format!("{value:>10.1}"))
            });
            println!("{:<10}{}", process.name, cells.concat());
        }
    }
}

/// Prints the number of injected faults, and the kinds of etcd keys whose count has grown.
pub(super) fn print_faults(outcome: &Outcome) {
    println!("\n{} restarts and etcd compactions", outcome.number);
    for (key, more) in &outcome.more_keys {
        println!("{more:>8} more keys {key}");
    }
}

/// Prints how each quantity changed during the run, and returns a message for each one that grew too much.
pub(super) fn judge(processes: &[Process], samples: &Samples, span: &Range<Duration>) -> Vec<String> {
    println!("\nmedian of the second quarter → minimum of the last quarter:");
    let names = Figure::ALL.map(|figure| format!("{:>18}", figure.name()));
    println!("{:<10}{}", "", names.concat());
    let mut violations = Vec::new();
    for (place, process) in processes.iter().enumerate() {
        let mut line = format!("{:<10}", process.name);
        for figure in Figure::ALL {
            let series = samples.get(&(place, figure));
            let series = series.filter(|_| figure != Figure::MemoryMb || !process.was_restarted());
            let slope = series.and_then(|series| Slope::of(series, span));
            let cell = slope.map_or_else(
                || "-".to_owned(),
                |Slope { before, after }| format!("{before:.1} → {after:.1}"),
            );
            line.push_str(&format!("{cell:>18}"));
            if let Some(slope) = slope.filter(|slope| slope.exceeds(figure.allowance())) {
                violations.push(format!("{}: {} grows: {slope:?}", process.name, figure.name()));
            }
        }
        println!("{line}");
    }
    violations
}

/// Returns a message for each quantity that exceeded its absolute ceiling.
pub(super) fn above_ceilings(processes: &[Process], samples: &Samples) -> Vec<String> {
    let mut violations = Vec::new();
    for (place, process) in processes.iter().enumerate() {
        for figure in Figure::ALL {
            let series = samples.get(&(place, figure)).into_iter().flatten();
            let highest = series.map(|(_, value)| *value).fold(0.0, f64::max);
            if highest > figure.ceiling() {
                let name = figure.name();
                let bound = figure.ceiling();
                violations.push(format!("{}: {name} {highest:.1}, more than {bound}", process.name));
            }
        }
    }
    violations
}

/// Prints a summary of the errors in a process's log, and returns the first panic, if any.
pub(super) fn log_errors(process: &Process) -> Option<String> {
    let log_errors = process.log_errors();
    if let Some(last) = log_errors.last() {
        println!("{}: {} errors in its log, the last: {last}", process.name, log_errors.len());
    }
    let panic = log_errors.iter().find(|line| line.contains("panicked at"));
    panic.map(|line| format!("{}: {line}", process.name))
}
