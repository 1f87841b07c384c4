//! Tests what operators do by hand: finding a message, running `topics why`, making mistakes and using the
//! console. Each test runs one Python suite next to this file, which starts its own processes and sets up its
//! cases with the official client.

use anyhow::Result;
use magnetar_tests::etcd;
use magnetar_tests::python::{run_suite, variable};

fn run(suite: &str, needs: Result<(), String>) -> Result<()> {
    run_suite("journeys", suite, needs)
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
fn lists_doctor_bundle_and_contexts_report_the_actual_state() -> Result<()> {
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
