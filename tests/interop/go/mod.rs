//! Tests the official Go client against a real standalone. Each test case is a function of the Go program
//! next to this file.
//!
//! `tests/run` builds the program and sets MAGNETAR_GO. Without it, the suite prints the reason and is
//! skipped.

use anyhow::{Context, Result};
use magnetar_tests::driver;
use magnetar_tests::process::Standalone;
use std::process::Command;

#[test]
fn subscriptions_positions_redelivery_and_churn() -> Result<()> {
    let Some(program) = std::env::var_os("MAGNETAR_GO") else {
        println!("SKIPPED interop go: MAGNETAR_GO is not set (run tests/run)");
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    let mut standalone = Standalone::start(dir.path())?;
    let mut program = Command::new(program);
    program.args([standalone.service_url(), standalone.http_url()]);
    program.args([
        "subscriptions",
        "delivery",
        "positions",
        "schemas",
        "failover",
        "churn",
        "deduplication",
        "transactions",
    ]);
    driver::run(&mut program, &mut standalone).context("go")?;
    println!(
        "RAN interop go: subscriptions delivery positions schemas failover churn deduplication transactions"
    );
    Ok(())
}
