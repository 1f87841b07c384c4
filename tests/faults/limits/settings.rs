//! Tests environment variables as real deployments set them: empty, injected by Kubernetes, invalid, or
//! naming another cluster.

use std::io::Read;
use std::process::Stdio;

use anyhow::{Result, ensure};
use magnetar_tests::http;
use rustix::process::Signal;
use serde_json::json;

use super::custom_standalone::{CustomStandalone, standalone};

#[test]
fn variables_that_are_empty_or_injected_by_kubernetes_are_ignored() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut command = standalone("", dir.path());
    command.stderr(Stdio::piped());
    for name in ["ADVERTISE", "CLUSTER", "BIND", "CONFIG", "BOOKIES"] {
        command.env(format!("MAGNETAR_STANDALONE_{name}"), "");
    }
    command.env("MAGNETAR_STANDALONE_BROKER_PORT", "tcp://10.96.0.7:6650");
    let mut broker = CustomStandalone::start(command)?;
    broker.check_serving()?;
    broker.signal(Signal::TERM)?;
    ensure!(broker.ended().success(), "the shutdown was not clean");
    let mut log = String::new();
    broker.stderr()?.read_to_string(&mut log)?;
    let is_logged = log
        .lines()
        .any(|line| line.contains("ignoring MAGNETAR_STANDALONE_BROKER_PORT=tcp://10.96.0.7:6650"));
    ensure!(is_logged, "{log}");
    Ok(())
}

#[test]
fn a_standalone_keeps_the_name_of_the_cluster_that_its_first_start_gave_it() -> Result<()> {
    let dir = tempfile::tempdir()?;
    for name in ["green", "", "blue"] {
        let mut command = standalone("", dir.path());
        command.env("MAGNETAR_STANDALONE_CLUSTER", name);
        let mut broker = CustomStandalone::start(command)?;
        let clusters = http::get(&format!("{}/admin/v2/clusters", broker.http()))?.json()?;
        ensure!(clusters == json!(["green"]), "started as {name:?}: {clusters}");
        broker.signal(Signal::TERM)?;
        ensure!(broker.ended().success(), "the shutdown was not clean");
    }
    Ok(())
}

#[test]
fn the_error_for_an_invalid_variable_names_it() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut command = standalone("", dir.path());
    let output = command.env("MAGNETAR_STANDALONE_BIND", "everywhere").output()?;
    let printed = String::from_utf8_lossy(&output.stderr);
    let names_it =
        printed.starts_with("magnetar: MAGNETAR_STANDALONE_BIND: ") && printed.contains("'everywhere'");
    ensure!(output.status.code() == Some(2) && names_it && printed.lines().count() == 1, "{output:?}");
    Ok(())
}
