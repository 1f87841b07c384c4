//! Runs the benchmarks that are written in Python. Each has its options in the `main.py` of its folder.

use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::server;

/// Runs `bench NAME` with these arguments.
pub(super) fn run(name: &str, arguments: &[String]) -> Result<()> {
    let python = magnetar_tests::python::variable("MAGNETAR_PYTHON").map_err(anyhow::Error::msg)?;
    let mut script = Command::new(python);
    script.arg(format!("{}/bench/{name}/main.py", env!("CARGO_MANIFEST_DIR"))).args(arguments);
    if !arguments.iter().any(|argument| argument == "--help") {
        script.env("MAGNETAR_BIN", server::build()?);
    }
    let status = script.status().context("start Python")?;
    ensure!(status.success(), "the benchmark ended with {status}");
    Ok(())
}
