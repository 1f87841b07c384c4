//! What people do by hand: look for a message, ask why, make mistakes, use the console. One test for each Python suite beside
//! this file, which starts its own processes and stages its cases with the official client.

use std::process::Command;

use anyhow::{Result, ensure};
use magnetar_tests::{etcd, process};

fn run(suite: &str, needs: Result<(), String>) -> Result<()> {
    let python = match needs.and(variable("MAGNETAR_PYTHON")) {
        Ok(python) => python,
        Err(reason) => {
            println!("SKIPPED journeys {suite}: {reason}");
            return Ok(());
        }
    };
    let output = Command::new(python)
        .args(["-B", "-m", "unittest", &format!("test_{suite}")])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/journeys"))
        .env("MAGNETAR_BIN", process::binary())
        .envs(etcd::program().map(|program| ("MAGNETAR_ETCD", program)))
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    println!("RAN journeys {suite}");
    Ok(())
}

fn variable(name: &str) -> Result<String, String> {
    std::env::var(name).map_err(|_| format!("{name} is not set (run tests/run)"))
}

#[test]
fn messages_are_found_and_decoded_without_a_trace() -> Result<()> {
    run("browse", Ok(()))
}

#[test]
fn messages_are_edited_and_dead_letters_replayed() -> Result<()> {
    run("edit", Ok(()))
}

#[test]
fn why_names_the_cause_that_was_staged() -> Result<()> {
    run("why", Ok(()))
}

#[test]
fn mistakes_are_answered_with_the_next_step() -> Result<()> {
    run("mistakes", Ok(()))
}

#[test]
fn lists_doctor_bundle_and_contexts_tell_what_is() -> Result<()> {
    run("tools", Ok(()))
}

#[test]
fn a_role_sees_no_more_than_it_may() -> Result<()> {
    run("rights", Ok(()))
}

#[test]
fn any_broker_answers_for_the_whole_cluster() -> Result<()> {
    run("cluster", etcd::program().map(drop))
}

#[test]
fn the_console_works_in_a_browser() -> Result<()> {
    run("console", variable("MAGNETAR_CHROMIUM").map(drop))
}
