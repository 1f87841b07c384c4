//! Runs a client's tests, each in its own process, so that a hang or panic does not affect other tests.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, Result};
use magnetar_tests::wait;
use rustix::process::{Pid, Signal, kill_process};

use super::known::{Kind, KnownFailures};

/// The outcome of each test, by name.
pub(crate) type Outcomes = BTreeMap<String, Outcome>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    Passed,
    /// The test skipped itself.
    Skipped,
    Failed,
}

/// A function that returns the command-line arguments for a test or test class.
type Arguments = dyn Fn(&str) -> Vec<String> + Sync;

/// The built tests of a client.
pub(crate) struct Suite {
    pub(crate) program: PathBuf,
    /// The working directory of the test program. Tests read files next to their sources.
    pub(crate) folder: PathBuf,
    /// The names of the tests or test classes. Each gets its own process.
    pub(crate) tests: Vec<String>,
    /// Returns the arguments that run one element of `tests`.
    pub(crate) arguments: Box<Arguments>,
    pub(crate) at_a_time: usize,
    /// Timeout for one process.
    pub(crate) limit: Duration,
}

impl Suite {
    /// Runs all tests and saves each process's output in `logs`. A process with an unexpected failure is
    /// retried once on its own, because many tests are timing-sensitive.
    pub(crate) fn run(&self, known: &KnownFailures, logs: &Path) -> Result<Outcomes> {
        let is_alone = |test: &&String| known.kind(test) == Some(Kind::Alone);
        let (mut alone, together): (Vec<_>, Vec<_>) = self.tests.iter().partition(is_alone);
        let mut outcomes = self.run_some(&together, self.at_a_time, logs)?;
        let is_new =
            |(test, outcome): (&String, &Outcome)| *outcome == Outcome::Failed && known.kind(test).is_none();
        alone.extend(together.into_iter().filter(|test| outcomes[*test].iter().any(is_new)));
        outcomes.extend(self.run_some(&alone, 1, logs)?);
        Ok(outcomes.into_values().flatten().collect())
    }

    fn run_some(
        &self,
        tests: &[&String],
        at_a_time: usize,
        logs: &Path,
    ) -> Result<BTreeMap<String, Outcomes>> {
        let left = Mutex::new(tests.iter());
        let next = || left.lock().expect("no thread panics while it holds the lock").next();
        let work = || {
            let mut done = Vec::new();
            while let Some(test) = next() {
                let outcomes = self.run_one(test, logs).with_context(|| format!("run {test}"))?;
                for (test, outcome) in &outcomes {
                    println!("{outcome:?} {test}");
                }
                done.push(((*test).clone(), outcomes));
            }
            Ok(done)
        };
        std::thread::scope(|scope| {
            let workers: Vec<_> = (0..at_a_time).map(|_| scope.spawn(work)).collect();
            let mut outcomes = BTreeMap::new();
            for worker in workers {
                let done: Result<Vec<_>> = worker.join().ok().context("a worker panicked")?;
                outcomes.extend(done?);
            }
            Ok(outcomes)
        })
    }

    fn run_one(&self, test: &str, logs: &Path) -> Result<Outcomes> {
        let path = logs.join(format!("{}.log", test.replace("::", ".")));
        let log = File::create(&path)?;
        let mut child = Command::new(&self.program)
            .args((self.arguments)(test))
            .current_dir(&self.folder)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        if !wait::holds_within(self.limit, || !matches!(child.try_wait(), Ok(None))) {
            kill_process(Pid::from_child(&child), Signal::TERM)?;
        }
        let success = child.wait()?.success();
        let log = fs::read(path)?;
        let log = String::from_utf8_lossy(&log);
        let mut outcomes = Outcomes::new();
        for (outcome, test) in log.lines().filter_map(parse_outcome) {
            // A parameterised test reports one outcome per parameter, and fails if any of them does.
            let all = outcomes.entry(test.to_owned()).or_insert(outcome);
            *all = if *all == Outcome::Failed { Outcome::Failed } else { outcome };
        }
        let outcome = match success {
            true if log.contains("--- SKIP: ") || log.contains("\n1 skipped") => Outcome::Skipped,
            true => Outcome::Passed,
            false => Outcome::Failed,
        };
        if outcomes.is_empty() || (!success && !outcomes.values().any(|outcome| *outcome == Outcome::Failed))
        {
            outcomes.insert(test.to_owned(), outcome);
        }
        Ok(outcomes)
    }
}

/// Parses an `outcome …` line, with which a process reports the result of one test.
fn parse_outcome(line: &str) -> Option<(Outcome, &str)> {
    let mut words = line.strip_prefix("outcome ")?.split(' ');
    let outcome = match words.next()? {
        "Passed" => Outcome::Passed,
        "Skipped" => Outcome::Skipped,
        "Failed" => Outcome::Failed,
        _ => return None,
    };
    Some((outcome, words.next()?))
}
