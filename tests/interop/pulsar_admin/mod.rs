//! Tests Apache's pulsar-admin against a real standalone with a sample of `verbs.txt`, and checks that the
//! table covers every command. `whole.rs` runs the whole table.
//!
//! `tests/run` builds the Java program that calls the tool, and sets up the Python client that observes the
//! effects of policies. Without them, the tests print the reason and are skipped.

use anyhow::{Result, ensure};
use magnetar_tests::java;
use magnetar_tests::process::Standalone;
use magnetar_tests::verbs::{Brokers, Expected, Run, Selection, Table};
use std::collections::BTreeSet;
use std::fs;

#[test]
fn the_table_has_every_command_and_a_sample_of_it_holds() -> Result<()> {
    let (java, python) = match (java::built(), std::env::var_os("MAGNETAR_PYTHON")) {
        (Ok(java), Some(python)) => (java, python),
        (java, _) => {
            let reason = java.err().unwrap_or_else(|| "MAGNETAR_PYTHON is not set (run tests/run)".into());
            println!("SKIPPED interop java/pulsar-admin: {reason}");
            return Ok(());
        }
    };
    let dir = tempfile::tempdir()?;
    let process = Standalone::start(dir.path())?;
    let brokers =
        Brokers { service_url: process.service_url(), http_url: process.http_url(), are_ours: true };
    let table = Table::load()?;
    let mut run = Run::start(&java, &python, &brokers)?;
    let missing = run.missing(&table)?;
    ensure!(missing.is_empty(), "commands without a row in verbs.txt: {missing:#?}");
    let mut failed = Vec::new();
    run.table(&table, &Selection::Sample, |outcomes| {
        failed.extend(
            outcomes
                .iter()
                .filter(|outcome| outcome.problem.is_some())
                .map(|outcome| format!("{outcome:#?}")),
        );
    })?;
    ensure!(failed.is_empty(), "{}", failed.join("\n"));
    println!("RAN interop java/pulsar-admin");
    Ok(())
}

#[test]
fn every_effect_in_the_table_is_tested_by_a_function_of_that_name() -> Result<()> {
    let mut functions = BTreeSet::new();
    for file in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/interop/python"))? {
        let path = file?.path();
        if path.extension().is_some_and(|extension| extension == "py") {
            let text = fs::read_to_string(path)?;
            let names =
                text.lines().filter_map(|line| line.trim_start().strip_prefix("def ")?.split('(').next());
            functions.extend(names.map(str::to_owned));
        }
    }
    for row in Table::load()?.groups.iter().flat_map(|group| &group.rows) {
        if let Expected::Seen(effect) = &row.expected {
            let name = effect.replace(' ', "_");
            ensure!(functions.contains(&name), "no function {name} for: {}", row.text);
        }
    }
    Ok(())
}
