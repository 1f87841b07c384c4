//! Settings as surroundings really set them: empty, foreign, of another cluster.

use std::io::Read;
use std::process::Stdio;

use anyhow::{Result, ensure};
use magnetar_tests::http;
use rustix::process::Signal;
use serde_json::json;

use super::surrounded::{Surrounded, standalone};

#[test]
fn variables_that_are_empty_or_made_by_kubernetes_are_passed_over() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut command = standalone("", dir.path());
    command.stderr(Stdio::piped());
    for name in ["ADVERTISE", "CLUSTER", "BIND", "CONFIG", "BOOKIES"] {
        command.env(format!("MAGNETAR_STANDALONE_{name}"), "");
    }
    command.env("MAGNETAR_STANDALONE_BROKER_PORT", "tcp://10.96.0.7:6650");
    let mut broker = Surrounded::start(command)?;
    broker.serves()?;
    broker.signal(Signal::TERM)?;
    ensure!(broker.ended().success(), "no end in order");
    let mut log = String::new();
    broker.stderr()?.read_to_string(&mut log)?;
    let told = log
        .lines()
        .any(|line| line.contains("MAGNETAR_STANDALONE_BROKER_PORT=tcp://10.96.0.7:6650 is passed over"));
    ensure!(told, "{log}");
    Ok(())
}

#[test]
fn a_standalone_keeps_the_name_of_the_cluster_that_its_first_start_gave_it() -> Result<()> {
    let dir = tempfile::tempdir()?;
    for name in ["green", "", "blue"] {
        let mut command = standalone("", dir.path());
        command.env("MAGNETAR_STANDALONE_CLUSTER", name);
        let mut broker = Surrounded::start(command)?;
        let clusters = http::get(&format!("{}/admin/v2/clusters", broker.http()))?.json()?;
        ensure!(clusters == json!(["green"]), "started as {name:?}: {clusters}");
        broker.signal(Signal::TERM)?;
        ensure!(broker.ended().success(), "no end in order");
    }
    Ok(())
}

#[test]
fn a_variable_of_a_foreign_form_is_named() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut command = standalone("", dir.path());
    let output = command.env("MAGNETAR_STANDALONE_BIND", "everywhere").output()?;
    let said = String::from_utf8_lossy(&output.stderr);
    let names_it = said.starts_with("magnetar: MAGNETAR_STANDALONE_BIND: ") && said.contains("'everywhere'");
    ensure!(output.status.code() == Some(2) && names_it && said.lines().count() == 1, "{output:?}");
    Ok(())
}
