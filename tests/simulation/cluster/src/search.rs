//! Runs many seeds, each in a process of its own, and shrinks those that fail.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::ops::Range;
use std::process::{Command, ExitCode, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use clap::ValueEnum;
use magnetar_broker_topic::dispatch::guards::{HUNG_CONSUMER_IS_PASSED, SUCCESSOR_WAITS_FOR_HANDOVER};
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_common::guards::{Guard, REMOVED_GUARD};
use parking_lot::Mutex;

use crate::aimed::{self, Case};
use crate::plan::{Action, Plan, Step, StepId};
use crate::probes;
use crate::run::{FAILED, PASSED};
use crate::sizing::guards::BACKEND_STOPS_THE_NAMED_SERVER;

/// The real time after which a run counts as hung. A run usually takes about a second, apart from its idle time.
const HANG_TIMEOUT: Duration = Duration::from_secs(180);
/// The least factor by which idle time passes faster than real time.
const IDLE_SPEED_MIN: u32 = 100;

/// The figures that a run reports if it passes.
const FIGURES: [&str; 7] = ["seconds", "suspended", "messages", "commits", "operations", "events", "faults"];

/// The commands of which many seeds can be searched.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Scenario {
    Run,
    Progress,
    Damage,
    Lifecycle,
    Retention,
    Queues,
    Failover,
    Hang,
    BookiePools,
    Sizing,
    Access,
    Reload,
    Quiet,
    Fanout,
    Aim,
}

impl Scenario {
    /// The length of the rotation has no factor in common with the number of lasting faults or of cases, so each of
    /// those occurs.
    fn of_seed(seed: u64) -> Self {
        use Scenario::{
            Access, Aim, BookiePools, Damage, Failover, Fanout, Hang, Lifecycle, Progress, Queues, Quiet,
            Reload, Retention, Run, Sizing,
        };
        let turns = [
            Run,
            Progress,
            Damage,
            Aim,
            Run,
            Lifecycle,
            Progress,
            Aim,
            Run,
            Access,
            Progress,
            Aim,
            Run,
            Reload,
            Retention,
            Queues,
            Aim,
            Failover,
            Hang,
            Run,
            BookiePools,
            Progress,
            Sizing,
            Quiet,
            Fanout,
        ];
        turns[(seed % turns.len() as u64) as usize]
    }

    /// Returns the scenario that must reach a guard, and must fail without it.
    fn of_guard(guard: Guard) -> Self {
        match guard {
            SUCCESSOR_WAITS_FOR_HANDOVER => Scenario::Failover,
            HUNG_CONSUMER_IS_PASSED => Scenario::Hang,
            BACKEND_STOPS_THE_NAMED_SERVER => Scenario::Sizing,
            _ => Scenario::Aim,
        }
    }

    fn command(self) -> String {
        self.to_possible_value().expect("no scenario is hidden").get_name().to_owned()
    }
}

/// The output of one run.
struct Report(String);

impl Report {
    fn of(seed: u64, left_out: &BTreeSet<StepId>) -> Self {
        Self::of_command(seed, arguments(seed, left_out), None)
    }

    fn of_command(seed: u64, arguments: Vec<String>, removed: Option<Guard>) -> Self {
        let mut child = Command::new(std::env::current_exe().expect("this program has a path"))
            .args(arguments)
            .envs(removed.map(|guard| (REMOVED_GUARD, guard.0)))
            .stdout(Stdio::piped())
            .spawn()
            .expect("this program can start itself");
        let mut stdout = child.stdout.take().expect("the output is piped");
        let (sender, receiver) = mpsc::channel();
        std::thread::spawn(move || {
            let mut output = String::new();
            drop(stdout.read_to_string(&mut output));
            drop(sender.send(output));
        });
        let idle_time =
            |step: &Step| if let Action::Idle(time) = step.action { time } else { Duration::ZERO };
        let timeout = HANG_TIMEOUT
            + Plan::generate(seed).steps.iter().map(idle_time).sum::<Duration>() / IDLE_SPEED_MIN;
        let output = receiver.recv_timeout(timeout);
        drop(child.kill());
        drop(child.wait());
        Self(output.unwrap_or_else(|_| format!("{FAILED} Hang: the run did not end within {timeout:?}")))
    }

    fn last_line(&self) -> &str {
        self.0.lines().last().unwrap_or_default()
    }

    /// Returns the name of the violated rule, or `None` if the run passed.
    fn violated_rule(&self) -> Option<&str> {
        let line = self.last_line();
        let rule = line.strip_prefix(FAILED).and_then(|rest| rest.split(':').next());
        (!line.starts_with(PASSED)).then(|| rule.unwrap_or("Crash").trim())
    }

    fn figure(&self, name: &str) -> u64 {
        let mut values =
            self.last_line().split(' ').filter_map(|word| word.strip_prefix(name)?.strip_prefix('='));
        values.next().and_then(|value| value.parse().ok()).unwrap_or(0)
    }
}

fn arguments(seed: u64, left_out: &BTreeSet<StepId>) -> Vec<String> {
    let steps: Vec<String> = left_out.iter().map(StepId::to_string).collect();
    let without = (!steps.is_empty()).then(|| format!("--without={}", steps.join(",")));
    ["run".into(), seed.to_string()].into_iter().chain(without).collect()
}

#[derive(Default)]
struct Totals {
    runs: u64,
    /// The sums of the [`FIGURES`].
    figures: [u64; FIGURES.len()],
    failed_seeds: BTreeSet<u64>,
    /// The names of the guards that have stopped something.
    guards: BTreeSet<String>,
    /// The number of seeds that have taken each rare path.
    paths: BTreeMap<String, u64>,
}

/// Runs `seeds` until they or the time are used up. Without `keep_going`, stops at the first failure and shrinks it.
pub(crate) fn search(
    scenario: Option<Scenario>,
    seeds: Range<u64>,
    time_limit: Duration,
    jobs: usize,
    keep_going: bool,
) -> ExitCode {
    let clock = SystemClock::default();
    let seeds = Mutex::new(seeds);
    let totals = Mutex::new(Totals::default());
    let next_seed = || {
        let may_continue = clock.now() < time_limit && (keep_going || totals.lock().failed_seeds.is_empty());
        if may_continue { seeds.lock().next() } else { None }
    };
    let scenario_of = |seed| scenario.unwrap_or_else(|| Scenario::of_seed(seed));
    let work = || {
        while let Some(seed) = next_seed() {
            let command = scenario_of(seed).command();
            let report = Report::of_command(seed, vec![command.clone(), seed.to_string()], None);
            let mut totals = totals.lock();
            totals.guards.extend(probes::reached_in(&report.0).map(str::to_owned));
            for path in probes::paths_in(&report.0) {
                *totals.paths.entry(path.to_owned()).or_default() += 1;
            }
            totals.runs += 1;
            for (sum, name) in totals.figures.iter_mut().zip(FIGURES) {
                *sum += report.figure(name);
            }
            if report.violated_rule().is_some() {
                println!("{command} {seed} {}", report.last_line());
                totals.failed_seeds.insert(seed);
            }
        }
    };
    std::thread::scope(|threads| {
        for _ in 0..jobs {
            threads.spawn(work);
        }
    });

    let Totals { runs, figures, failed_seeds, guards, paths } = totals.into_inner();
    let [seconds, suspended, messages, commits, operations, events, faults] = figures;
    println!(
        "{} of {runs} seeds failed in {:.0?}; the others covered {:.1} simulated hours and {} days of suspension, \
         {messages} messages, {commits} committed transactions, {operations} admin operations, \
         {faults} faults and {events} events",
        failed_seeds.len(),
        clock.now(),
        seconds as f64 / 3600.0,
        suspended / 86_400,
    );
    let counts = Vec::from_iter(paths.iter().map(|(path, seeds)| format!("{path}={seeds}")));
    println!("seeds that have taken each rare path: {}", counts.join(" "));
    let is_expected = |guard: &Guard| scenario.is_none_or(|scenario| scenario == Scenario::of_guard(*guard));
    let expected = aimed::guards().into_iter().filter(is_expected).map(|guard| guard.0);
    let unreached = Vec::from_iter(expected.filter(|name| !guards.contains(*name)));
    if !unreached.is_empty() {
        println!("no seed has reached these guards: {}", unreached.join(", "));
    }
    match failed_seeds.first() {
        None => ExitCode::SUCCESS,
        Some(seed) if keep_going || scenario_of(*seed) != Scenario::Run => ExitCode::FAILURE,
        Some(seed) => shrink(*seed),
    }
}

/// Removes each guard in turn, or only the named ones, and reports the first seed of its scenario that then fails. Of the
/// aimed cases, only those that reach the guard are run.
pub(crate) fn remove_guards(names: &[String], time_limit: Duration) -> ExitCode {
    let mut guards = aimed::guards();
    if let Some(unknown) = names.iter().find(|name| guards.iter().all(|guard| guard.0 != name.as_str())) {
        eprintln!("there is no guard {unknown}; the files named guards.rs list them");
        return ExitCode::FAILURE;
    }
    guards.retain(|guard| names.is_empty() || names.iter().any(|name| name.as_str() == guard.0));
    let run = |scenario: Scenario, seed: u64, removed: Option<Guard>| {
        Report::of_command(seed, vec![scenario.command(), seed.to_string()], removed)
    };
    let cases = Case::all().len() as u64;
    let needs_cases = guards.iter().any(|guard| Scenario::of_guard(*guard) == Scenario::Aim);
    let intact = if needs_cases {
        Vec::from_iter((0..cases).map(|seed| run(Scenario::Aim, seed, None)))
    } else {
        Vec::new()
    };
    let mut found = 0;
    for guard in &guards {
        let scenario = Scenario::of_guard(*guard);
        let reaches = |seed: &u64| {
            scenario != Scenario::Aim
                || probes::reached_in(&intact[(seed % cases) as usize].0).any(|name| name == guard.0)
        };
        let clock = SystemClock::default();
        let seeds = (0..).take_while(|_| clock.now() < time_limit).filter(reaches);
        let mut reports = seeds.map(|seed| (seed, run(scenario, seed, Some(*guard))));
        // A seed that also fails with the guard says nothing about it.
        match reports.find(|(seed, report)| {
            report.violated_rule().is_some() && run(scenario, *seed, None).violated_rule().is_none()
        }) {
            Some((seed, report)) => {
                found += 1;
                let command = scenario.command();
                println!("{} after {:.0?}: {command} {seed} {}", guard.0, clock.now(), report.last_line());
            }
            None => println!("{}: its removal was not found", guard.0),
        }
    }
    println!("{found} of {} removals were found", guards.len());
    if found == guards.len() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Leaves out as many steps as possible while the seed still violates the same rule, and prints that run.
pub(crate) fn shrink(seed: u64) -> ExitCode {
    let mut smallest = Report::of(seed, &BTreeSet::new());
    let Some(rule) = smallest.violated_rule().map(str::to_owned) else {
        println!("seed {seed} passes");
        return ExitCode::SUCCESS;
    };
    let steps: Vec<StepId> = Plan::generate(seed).steps.iter().map(|step| step.id).collect();
    // Each attempt to shrink a hang would take the whole timeout.
    let steps = if rule == "Hang" { &[] } else { &steps[..] };
    let left_out = removable_steps(steps, |left_out| {
        let report = Report::of(seed, left_out);
        let still_fails = report.violated_rule() == Some(&rule);
        if still_fails {
            smallest = report;
        }
        still_fails
    });
    println!("{}", smallest.0.trim_end());
    println!(
        "replay: cargo run -p magnetar-test-cluster-simulation -- {}",
        arguments(seed, &left_out).join(" ")
    );
    ExitCode::FAILURE
}

/// Returns a set of steps without which the run still fails, and to which no single step can be added.
fn removable_steps(
    steps: &[StepId],
    mut still_fails: impl FnMut(&BTreeSet<StepId>) -> bool,
) -> BTreeSet<StepId> {
    let mut left_out = BTreeSet::new();
    let mut group_size = steps.len().div_ceil(2).max(1);
    loop {
        let remaining: Vec<StepId> = steps.iter().copied().filter(|step| !left_out.contains(step)).collect();
        let before = left_out.len();
        for group in remaining.chunks(group_size) {
            let candidate: BTreeSet<StepId> = left_out.iter().chain(group).copied().collect();
            if still_fails(&candidate) {
                left_out = candidate;
            }
        }
        if group_size == 1 && left_out.len() == before {
            return left_out;
        }
        group_size = group_size.div_ceil(2);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shrinking_keeps_exactly_the_steps_that_the_failure_needs() {
        let steps: Vec<StepId> = (0..20).collect();
        let needed = BTreeSet::from([3, 4, 17]);
        let left_out = removable_steps(&steps, |left_out| left_out.is_disjoint(&needed));
        let kept: BTreeSet<StepId> = steps.into_iter().filter(|step| !left_out.contains(step)).collect();
        assert_eq!(kept, needed);
    }
}
