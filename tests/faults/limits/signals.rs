//! Tests signals as service managers, terminals and users really send them: several at once, or other signals
//! than SIGTERM.

use std::io::Read;
use std::process::Stdio;

use anyhow::{Result, ensure};
use rustix::process::Signal;

use super::custom_standalone::{CustomStandalone, standalone};

#[test]
fn simultaneous_signals_stop_the_process_gracefully() -> Result<()> {
    let dir = tempfile::tempdir()?;
    // `timeout` signals the process and then its process group. A closing terminal sends SIGHUP.
    for signals in [[Signal::TERM, Signal::TERM, Signal::INT], [Signal::QUIT, Signal::HUP, Signal::TERM]] {
        let mut command = standalone("", dir.path());
        command.stderr(Stdio::piped());
        let mut broker = CustomStandalone::start(command)?;
        broker.check_serving()?;
        signals.into_iter().try_for_each(|signal| broker.signal(signal))?;
        let status = broker.ended();
        let mut log = String::new();
        broker.stderr()?.read_to_string(&mut log)?;
        ensure!(status.success() && log.contains("stopping"), "{signals:?}: {status}: {log}");
    }
    Ok(())
}

#[test]
fn a_process_started_with_sighup_ignored_survives_it() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut broker = CustomStandalone::start(standalone("trap '' HUP", dir.path()))?;
    broker.signal(Signal::HUP)?;
    broker.check_serving()?;
    broker.signal(Signal::TERM)?;
    ensure!(broker.ended().success(), "the shutdown was not clean");
    Ok(())
}
