//! Tests what operators do by hand, with one folder for each subject. Each test runs one Python suite, which starts
//! its own processes and sets up its cases with the official clients. The helpers that they share are in `tests/support/python`.

mod access;
mod console;
mod messages;
mod monitoring;
mod network;
mod releases;
mod replication;
mod storage;
mod tools;

use anyhow::Result;
use magnetar_tests::python::run_suite;

fn run(suite: &str, needs: Result<(), String>) -> Result<()> {
    run_suite("system/journeys", suite, needs)
}
