//! Runs the Python suites that start their own processes.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::{etcd, process};

/// A test whose reason for skipping names this command is left to the long run on purpose.
const LONG_RUN: &str = "tests/run full";
const RUNNER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/support/python/timed_unittest.py");

/// Runs `test_SUITE.py` in a folder below `tests/`. A suite in a subfolder is named `SUBFOLDER/SUITE`. Prints the
/// reason and skips the suite if `needs` is an error or Python is not set up.
pub fn run_suite(folder: &str, suite: &str, needs: Result<(), String>) -> Result<()> {
    let python = match needs.and(variable("MAGNETAR_PYTHON")) {
        Ok(python) => python,
        Err(reason) if reason.contains(LONG_RUN) => {
            println!("LEFT OUT {folder} {suite}: {reason}");
            return Ok(());
        }
        Err(reason) => {
            println!("SKIPPED {folder} {suite}: {reason}");
            return Ok(());
        }
    };
    let module = match suite.split_once('/') {
        Some((subfolder, name)) => format!("{subfolder}.test_{name}"),
        None => format!("test_{suite}"),
    };
    let output = Command::new(python)
        .args(["-B", RUNNER, &module])
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(folder))
        .env("MAGNETAR_BIN", process::binary())
        .envs(etcd::program().map(|program| ("MAGNETAR_ETCD", program)))
        .output()?;
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        if line.starts_with("TOOK ") {
            println!("{line}");
        }
    }
    let report = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{report}");
    for line in report.lines() {
        if line.contains(" ... skipped ") {
            let verdict = if line.contains(LONG_RUN) { "LEFT OUT" } else { "SKIPPED" };
            println!("{verdict} {folder} {suite}: {line}");
        }
    }
    println!("RAN {folder} {suite}");
    Ok(())
}

/// Returns an environment variable that `tests/run` sets.
pub fn variable(name: &str) -> Result<String, String> {
    std::env::var(name).map_err(|_| format!("{name} is not set (run tests/run)"))
}
